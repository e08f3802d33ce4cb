{{- $secret := .Values.backup.secret | default .Values.tls.secret }}
{{- range $name, $schedule := .Values.backup.schedules }}
{{- if and $schedule $.Values.backup.claim }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup-{{ $name }}
  labels: {{- include "balsa.labels" (list $) | nindent 4 }}
spec:
  schedule: {{ quote $schedule }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels: {{- include "balsa.labels" (list $) | nindent 12 }}
        spec:
          {{- include "balsa.pod" $ | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "balsa.container" $ | nindent 14 }}
              command: [kvctl, snapshot, save, /backups/{{ $name }}.db]
              env:
                - name: KVCTL_ENDPOINTS
                  value: {{ include "balsa.scheme" $ }}://{{ $.Release.Name }}.{{ $.Release.Namespace }}.svc:2379
                {{- if $secret }}
                {{- include "balsa.kvctlTls" $ | nindent 16 }}
                {{- end }}
              resources: {{ toJson $.Values.backup.resources }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                {{- if $secret }}
                - {name: tls, mountPath: /tls, readOnly: true}
                {{- end }}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ $.Values.backup.claim }}}}
            {{- with $secret }}
            - {name: tls, secret: {secretName: {{ . }}, defaultMode: 0440}}
            {{- end }}
{{- end }}
{{- end }}
