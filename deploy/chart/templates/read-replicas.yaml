{{- /* Kubernetes deletes the replicas' volumes only if their StatefulSet is scaled down, so it stays for one more upgrade. */}}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "balsa.objectName" (list . "-replica")) }}
{{- if or .Values.readReplicas.count (dig "spec" "replicas" 0 $old) }}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "balsa.metadata" (list . "-replica-defaults") | nindent 2 }}
data: {{- include "balsa.replicaDefaults" . | nindent 2 }}
  ETCD_JOIN: {{ include "balsa.memberUrls" (list . 2380) }}
  ETCD_INITIAL_CLUSTER_TOKEN: {{ .Release.Namespace }}/{{ include "balsa.fullname" . }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "balsa.metadata" (list . "-replica") | nindent 2 }}
spec:
  replicas: {{ int .Values.readReplicas.count }}
  serviceName: {{ include "balsa.objectName" (list . "-replica-pods") }}
  podManagementPolicy: Parallel
  # Keep the volumes when the chart is uninstalled. A restore begins with an uninstall, and a
  # replica may then have the last copy of some writes.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
  selector:
    matchLabels: {{- include "balsa.selector" (list . "read-replica") | nindent 6 }}
  {{- $parts := list (include "balsa.replicaPod" .) (include "balsa.serverPod" (list . "-replica-pods")) }}
  template: {{- include "balsa.podTemplate" (dict "root" . "component" "read-replica" "parts" $parts) | nindent 4 }}
  volumeClaimTemplates: {{- include "balsa.claim" (list . .Values.readReplicas.storage) | nindent 4 }}
{{- end }}

{{- define "balsa.replicaDefaults" -}}
{{ include "balsa.defaults" (list . "read-replica" (.Values.readReplicas.resources | default .Values.resources)) }}
{{- end }}

{{- define "balsa.replicaPod" }}
annotations:
  checksum/defaults: {{ include "balsa.replicaDefaults" . | sha256sum | quote }}
pod:
  affinity: {{ include "balsa.expand" (list . .Values.readReplicas.affinity) }}
container:
  args: [--read-replica]
  envFrom:
    - configMapRef: {name: {{ include "balsa.objectName" (list . "-replica-defaults") }}}
  resources: {{ .Values.readReplicas.resources | default .Values.resources | include "balsa.serverResources" }}
{{- end }}
