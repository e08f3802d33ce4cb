{{- $name := .Release.Name }}
{{- $scheme := include "balsa.scheme" . }}
{{- $domain := include "balsa.domain" . }}
{{- $url := printf "%s://$(POD).%s" $scheme $domain }}
{{- $members := int .Values.members }}
{{- $peers := list }}
{{- range until $members }}
{{- $peers = append $peers (printf "%s://%s-%d.%s:2380" $scheme $name . $domain) }}
{{- end }}

{{- with lookup "v1" "ConfigMap" .Release.Namespace $name }}
{{- $before := splitList "," .data.ETCD_JOIN }}
{{- if lt $members (sub (len $before) 1) }}
{{- fail (printf "the cluster has %d members: remove one at a time, as docs/deploy.md says" (len $before)) }}
{{- end }}
{{- if ne (first $before) (first $peers) }}
{{- fail "the members know each other by their URLs: to switch TLS or change clusterDomain, restore a backup into a new installation" }}
{{- end }}
{{- end }}
{{- if and .Values.restore (not .Values.backup.claim) }}
{{- fail "restore needs backup.claim" }}
{{- end }}
{{- if and .Values.recorder.rebuild (not (and .Values.recorder.enabled .Values.recorder.bucket)) }}
{{- fail "recorder.rebuild needs recorder.enabled and recorder.bucket" }}
{{- end }}
{{- $rebuilds := and .Values.recorder.rebuild (not .Values.restore) }}
# A pod with an empty volume joins the others. The first pod bootstraps the cluster only if all pods
# report an empty volume. These settings are outside the StatefulSet, so that scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
data:
  ETCD_JOIN: {{ join "," $peers }}
  ETCD_BOOTSTRAP_MEMBER: {{ $name }}-0
  # Keeps out the pods of other installations.
  ETCD_INITIAL_CLUSTER_TOKEN: {{ .Release.Namespace }}/{{ $name }}
  {{- if and $rebuilds .Values.recorder.firstInstallation }}
  ETCD_FIRST_INSTALLATION: "true"
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "balsa.memberSelector" . | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
spec:
  replicas: {{ $members }}
  serviceName: {{ $name }}-members
  # No member is ready until a majority is running. Updates still roll one member at a time.
  podManagementPolicy: Parallel
  # A new pod has a new address, which the others must resolve before the next pod stops. Cluster
  # DNS caches the old address for up to 30 seconds.
  minReadySeconds: 30
  selector:
    matchLabels: {{- include "balsa.memberSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "balsa.labels" (list . (include "balsa.memberSelector" . | fromYaml) .Values.podLabels) | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "balsa.pod" . | nindent 6 }}
      priorityClassName: {{ quote .Values.priorityClassName }}
      affinity: {{ toJson .Values.affinity }}
      # Members share a node only if there are too few nodes.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {{- include "balsa.memberSelector" . | nindent 14 }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "balsa.memberSelector" . | nindent 14 }}
      containers:
        - name: balsa
          {{- include "balsa.container" . | nindent 10 }}
          args:
            {{- include "balsa.serverFlags" (list . $url) | nindent 12 }}
            {{- with .Values.restore }}
            # Only the pod that bootstraps the cluster reads the file.
            - {{ printf "--restore-from=/backups/%s" . | quote }}
            # Clients may have seen later revisions. This forces them to list everything again.
            - --bump-revision=1000000000
            - --mark-compacted
            {{- end }}
            {{- if $rebuilds }}
            - {{ printf "--restore-from=%s" .Values.recorder.bucket | quote }}
            {{- end }}
            {{- include "balsa.flags" .Values.flags | trim | nindent 12 }}
          envFrom:
            - configMapRef: {name: {{ $name }}}
            {{- if and $rebuilds .Values.recorder.bucketSecret }}
            - secretRef: {name: {{ quote .Values.recorder.bucketSecret }}}
            {{- end }}
            {{- range .Values.extraEnvFrom }}
            - {{ toJson . }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # For `kubectl exec POD -- kvctl`.
            - {name: KVCTL_ENDPOINTS, value: "{{ $url }}:2379"}
            {{- if .Values.tls.secret }}
            {{- include "balsa.kvctlTls" . | nindent 12 }}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- include "balsa.portsAndProbes" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/balsa}
            {{- if .Values.tls.secret }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
            {{- if .Values.restore }}
            - {name: backups, mountPath: /backups, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      {{- if or .Values.tls.secret .Values.restore .Values.extraVolumes }}
      volumes:
        {{- with .Values.tls.secret }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
        {{- if .Values.restore }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ .Values.backup.claim }}, readOnly: true}}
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
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
