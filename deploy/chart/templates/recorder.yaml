{{- if .Values.recorder.enabled }}
{{- $name := printf "%s-recorder" .Release.Name }}
{{- $labels := include "balsa.labels" (list . (include "balsa.recorderSelector" . | fromYaml)) }}
{{- $secret := .Values.backup.secret | default .Values.tls.secret }}
{{- $claim := .Values.recorder.claim | default .Values.backup.claim }}
{{- if not (or .Values.recorder.bucket $claim) }}
{{- fail "the recorder needs recorder.bucket, recorder.claim or backup.claim" }}
{{- end }}
{{- /* Not the service: the recorder's watch and its snapshot must come from the same member. */}}
{{- $endpoints := list }}
{{- range until (int .Values.members) }}
{{- $endpoints = append $endpoints (printf "%s://%s-%d.%s:2379" (include "balsa.scheme" $) $.Release.Name . (include "balsa.domain" $)) }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # An archive has only one recorder, also during an update.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "balsa.recorderSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "balsa.pod" . | nindent 6 }}
      containers:
        - name: recorder
          {{- include "balsa.container" . | nindent 10 }}
          command: [kvctl, backup, record]
          args:
            - {{ .Values.recorder.bucket | default "/backups/archive" | quote }}
            - --listen-metrics=0.0.0.0:2381
            {{- include "balsa.flags" .Values.recorder.flags | trim | nindent 12 }}
          {{- with .Values.recorder.bucketSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - {name: KVCTL_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
            {{- if $secret }}
            {{- include "balsa.kvctlTls" . | nindent 12 }}
            {{- end }}
          ports:
            - {name: metrics, containerPort: 2381}
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 3
          resources: {{ toJson .Values.recorder.resources }}
          volumeMounts:
            # `kvctl backup verify` replays a snapshot here.
            - {name: tmp, mountPath: /tmp}
            {{- if $claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if $secret }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- with $claim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with $secret }}
        - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
        {{- end }}
---
# For Prometheus, which must also find a recorder that is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "balsa.recorderSelector" . | nindent 4 }}
  ports:
    - {name: metrics, port: 2381}
{{- end }}
