{{- if .Values.recorder.enabled }}
{{- $selector := include "balsa.selector" (list . "recorder") }}
{{- $metadata := include "balsa.metadata" (list . "-recorder" (fromYaml $selector)) }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- $metadata | nindent 2 }}
spec:
  # Only one recorder may write to an archive, so an update stops the old pod first.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  {{- $parts := list (include "balsa.recorderPod" .) }}
  template: {{- include "balsa.podTemplate" (dict "root" . "component" "recorder" "parts" $parts) | nindent 4 }}
---
# This Service lets Prometheus find the recorder, even while the recorder is not ready.
apiVersion: v1
kind: Service
metadata: {{- $metadata | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- $selector | nindent 4 }}
  ports:
    - {name: metrics, port: 2381}
{{- end }}

{{- define "balsa.recorderPod" }}
{{- $claim := .Values.recorder.claim | default .Values.backup.claim }}
{{- if not (or .Values.recorder.bucket $claim) }}
{{- fail "the recorder needs recorder.bucket, recorder.claim or backup.claim" }}
{{- end }}
pod:
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- with $claim }}
    - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
    {{- end }}
container:
  name: recorder
  command: [kvctl, backup, record]
  args:
    - {{ .Values.recorder.bucket | default "/backups/archive" | quote }}
    - --listen-metrics=0.0.0.0:2381
    {{- include "balsa.flags" .Values.recorder.flags | nindent 4 }}
  {{- with .Values.recorder.bucketSecret }}
  envFrom:
    - secretRef: {name: {{ tpl . $ | quote }}}
  {{- end }}
  env:
    # List the members instead of the Service, because the recorder's watch and its snapshot must
    # come from the same member.
    - {name: KVCTL_ENDPOINTS, value: {{ include "balsa.memberUrls" (list . 2379) | quote }}}
  ports:
    - {name: metrics, containerPort: 2381}
  readinessProbe:
    httpGet: {path: /readyz, port: metrics}
    periodSeconds: 3
    timeoutSeconds: 3
  resources: {{ include "balsa.resources" (list .Values.recorder.resources "100m" "256Mi") }}
  volumeMounts:
    # `kvctl backup verify` replays a snapshot here.
    - {name: tmp, mountPath: /tmp}
    {{- if $claim }}
    - {name: backups, mountPath: /backups}
    {{- end }}
{{- end }}
