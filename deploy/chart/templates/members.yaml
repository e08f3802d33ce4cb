{{- $name := include "balsa.fullname" . }}
{{- $selector := include "balsa.selector" (list . "member") }}
{{- $peers := include "balsa.memberUrls" (list . 2380) }}

{{- /* Rejects a change of the members' URLs. `helm template` and Argo CD skip this check, because `lookup` finds nothing there. */}}
{{- with lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "ETCD_JOIN" "" }}
{{- if ne (splitList "," . | first) (splitList "," $peers | first) }}
{{- fail "the members know each other by their URLs: to switch TLS or change clusterDomain, restore a backup into a new installation" }}
{{- end }}
{{- end }}
{{- if not .Values.enabled }}
{{- fail (printf "enabled=false needs `condition: %s.enabled` in the dependencies of the parent chart" .Chart.Name) }}
{{- end }}
{{- if and .Values.restore .Values.restoreFromUpload }}
{{- fail "set either restore or restoreFromUpload" }}
{{- end }}
{{- if and .Values.restore (not .Values.backup.claim) }}
{{- fail "restore needs backup.claim. Without a shared volume, use restoreFromUpload" }}
{{- end }}
{{- if and .Values.recorder.rebuild (not (and .Values.recorder.enabled .Values.recorder.bucket)) }}
{{- fail "recorder.rebuild needs recorder.enabled and recorder.bucket" }}
{{- end }}
# A pod with an empty volume joins the others. The first pod bootstraps the cluster only if all pods
# report an empty volume. These settings are outside the StatefulSet, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "balsa.metadata" (list . "") | nindent 2 }}
data:
  # Tells the hook of the next upgrade how many pods there are.
  MEMBERS: {{ int .Values.members | quote }}
  ETCD_JOIN: {{ $peers }}
  ETCD_BOOTSTRAP_MEMBER: {{ $name }}-0
  # The token keeps pods of other installations from joining this cluster.
  ETCD_INITIAL_CLUSTER_TOKEN: {{ .Release.Namespace }}/{{ $name }}
  {{- if and .Values.recorder.rebuild .Values.recorder.firstInstallation (not (include "balsa.restoreFile" .)) }}
  ETCD_FIRST_INSTALLATION: "true"
  {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "balsa.metadata" (list . "-defaults") | nindent 2 }}
data: {{- include "balsa.defaults" (list . "member" .Values.resources) | nindent 2 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "balsa.metadata" (list . "") | nindent 2 }}
spec:
  # Two members have no quorum without either. A single member must be evictable, or its node could
  # never be drained.
  maxUnavailable: {{ eq (int .Values.members) 2 | ternary 0 1 }}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "balsa.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ int .Values.members }}
  serviceName: {{ include "balsa.objectName" (list . "-members") }}
  # No member is ready until a majority is running. Updates still roll one member at a time, and a
  # new pod is ready only once it has reached all others, however long DNS keeps their old addresses.
  podManagementPolicy: Parallel
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  {{- $parts := list (include "balsa.memberPod" .) (include "balsa.serverPod" (list . "-members")) }}
  template: {{- include "balsa.podTemplate" (dict "root" . "component" "member" "parts" $parts) | nindent 4 }}
  volumeClaimTemplates: {{- include "balsa.claim" (list . .Values.storage) | nindent 4 }}

{{- define "balsa.restoreFile" -}}
{{ if .Values.restoreFromUpload }}/upload/snapshot.db{{ else if .Values.restore }}/backups/{{ .Values.restore }}{{ end }}
{{- end }}

{{- define "balsa.memberPod" }}
{{- $name := include "balsa.fullname" . }}
{{- $selector := include "balsa.selector" (list . "member") }}
{{- $file := include "balsa.restoreFile" . }}
{{- $rebuilds := and .Values.recorder.rebuild (not $file) }}
annotations:
  # A change of the defaults restarts the pods.
  checksum/defaults: {{ include "balsa.defaults" (list . "member" .Values.resources) | sha256sum | quote }}
pod:
  affinity: {{ include "balsa.expand" (list . .Values.affinity) }}
  # Members share a node only if there are too few nodes.
  topologySpreadConstraints:
    - topologyKey: kubernetes.io/hostname
      maxSkew: 1
      whenUnsatisfiable: DoNotSchedule
      nodeTaintsPolicy: Honor
      labelSelector:
        matchLabels: {{- $selector | nindent 10 }}
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- $selector | nindent 10 }}
  volumes:
    {{- if .Values.restoreFromUpload }}
    - {name: upload, emptyDir: {}}
    {{- else if .Values.restore }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ quote .Values.backup.claim }}, readOnly: true}}
    {{- end }}
container:
  args:
    {{- with $file }}
    # Only the pod that bootstraps the cluster reads the file.
    - {{ printf "--restore-from=%s" . | quote }}
    - --wait-for-backup
    {{- end }}
    {{- if $rebuilds }}
    - {{ printf "--restore-from=%s" .Values.recorder.bucket | quote }}
    {{- end }}
  envFrom:
    - configMapRef: {name: {{ include "balsa.objectName" (list . "-defaults") }}}
    - configMapRef: {name: {{ $name }}}
    # An operator creates this ConfigMap to force a new cluster. The setting is not a Helm value,
    # because a rollback could then force the cluster again.
    - configMapRef: {name: {{ $name }}-recovery, optional: true}
    {{- if and $rebuilds .Values.recorder.bucketSecret }}
    - secretRef: {name: {{ tpl .Values.recorder.bucketSecret . | quote }}}
    {{- end }}
  env:
    # A removed member may join again only under a new instance id. With the pod's UID as that id, a
    # new pod joins, but a restarted container stays out.
    - {name: ETCD_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
  resources: {{ include "balsa.serverResources" .Values.resources }}
  volumeMounts:
    {{- if .Values.restoreFromUpload }}
    - {name: upload, mountPath: /upload}
    {{- else if .Values.restore }}
    - {name: backups, mountPath: /backups, readOnly: true}
    {{- end }}
{{- end }}
