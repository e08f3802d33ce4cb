{{- $replicas := .Values.readReplicas }}
{{- if $replicas.count }}
{{- $name := .Release.Name }}
{{- $selector := include "balsa.replicaSelector" . }}
{{- $url := printf "%s://$(POD).%s-replica-pods.%s.svc.%s" (include "balsa.scheme" .) $name .Release.Namespace .Values.clusterDomain }}
{{- if and (ne $replicas.service.type "ClusterIP") (not .Values.tls.secret) }}
{{- fail "a service that is open to the outside needs tls.secret" }}
{{- end }}
# For clients. Routes to the read replicas that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replicas
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
  annotations: {{ toJson $replicas.service.annotations }}
spec:
  type: {{ $replicas.service.type }}
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
# Gives each read replica a host name, which the leader needs before the replica can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-replica-pods
  labels: {{- include "balsa.labels" (list . (fromYaml $selector)) | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-replica
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
spec:
  replicas: {{ int $replicas.count }}
  serviceName: {{ $name }}-replica-pods
  podManagementPolicy: Parallel
  # A restore begins with an uninstall, and a replica may then have the last copy of some writes.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Retain}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- include "balsa.labels" (list . (fromYaml $selector) .Values.podLabels) | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "balsa.pod" . | nindent 6 }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      affinity: {{ toJson $replicas.affinity }}
      containers:
        - name: balsa
          {{- include "balsa.container" . | nindent 10 }}
          args:
            - --read-replica
            {{- include "balsa.serverFlags" (list . $url) | nindent 12 }}
            {{- include "balsa.flags" .Values.flags | trim | nindent 12 }}
          envFrom: {{ toJson .Values.extraEnvFrom }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # The other settings in the ConfigMap are for bootstrapping.
            {{- range list "ETCD_JOIN" "ETCD_INITIAL_CLUSTER_TOKEN" }}
            - {name: {{ . }}, valueFrom: {configMapKeyRef: {name: {{ $name }}, key: {{ . }}}}}
            {{- end }}
            - {name: KVCTL_ENDPOINTS, value: "{{ $url }}:2379"}
            {{- if .Values.tls.secret }}
            {{- include "balsa.kvctlTls" . | nindent 12 }}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- include "balsa.portsAndProbes" . | nindent 10 }}
          resources: {{ $replicas.resources | default .Values.resources | toJson }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/balsa}
            {{- if .Values.tls.secret }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      {{- if or .Values.tls.secret .Values.extraVolumes }}
      volumes:
        {{- with .Values.tls.secret }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $replicas.storage.className | default .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ $replicas.storage.size | default .Values.storage.size }}}
{{- end }}
