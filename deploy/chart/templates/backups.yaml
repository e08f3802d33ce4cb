{{- range $name, $schedule := .Values.backup.schedules }}
{{- if and $schedule $.Values.backup.claim }}
---
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "balsa.metadata" (list $ (print "-backup-" $name)) | nindent 2 }}
spec:
  schedule: {{ quote $schedule }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      activeDeadlineSeconds: 3600
      {{- $parts := list (include "balsa.backupPod" (list $ $name)) }}
      template: {{- include "balsa.podTemplate" (dict "root" $ "component" "backup" "parts" $parts) | nindent 8 }}
{{- end }}
{{- end }}

{{- define "balsa.backupPod" }}
{{- $root := first . }}
pod:
  restartPolicy: Never
  volumes:
    - {name: backups, persistentVolumeClaim: {claimName: {{ quote $root.Values.backup.claim }}}}
container:
  name: backup
  command: [kvctl, snapshot, save, --keep-other-history, /backups/{{ last . }}.db]
  env:
    - name: KVCTL_ENDPOINTS
      value: {{ include "balsa.scheme" $root }}://{{ include "balsa.host" (list $root "") }}:2379
  resources: {{ include "balsa.resources" (list $root.Values.backup.resources "50m" "64Mi") }}
  volumeMounts:
    - {name: backups, mountPath: /backups}
{{- end }}
