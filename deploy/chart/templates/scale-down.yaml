{{- if .Values.scaleDownHook.enabled }}
# This hook removes the members whose pods are about to be deleted, and keeps such pods from joining
# (docs/adr/0028-chart.md). It also runs after an upgrade or an installation, which may have found the
# volumes of a larger cluster. Argo CD runs it as PreSync and PostSync.
apiVersion: batch/v1
kind: Job
metadata: {{- include "balsa.metadata" (list . "-scale-down") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback,post-upgrade,post-rollback,post-install
    # Run after the hooks of a parent chart, so that the upgrade follows at once.
    helm.sh/hook-weight: "1000"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 2
  # This is less than Helm's default timeout, so that the Job removes no member after Helm has given
  # up.
  activeDeadlineSeconds: 240
  # Helm does not delete a failed hook when the release is uninstalled.
  ttlSecondsAfterFinished: 86400
  {{- $parts := list (include "balsa.scaleDownPod" .) }}
  template: {{- include "balsa.podTemplate" (dict "root" . "component" "scale-down" "parts" $parts) | nindent 4 }}
{{- end }}

{{- define "balsa.scaleDownPod" }}
{{- $name := include "balsa.fullname" . }}
labels: {{ include "balsa.expand" (list . .Values.scaleDownHook.podLabels) }}
annotations: {{ include "balsa.expand" (list . .Values.scaleDownHook.podAnnotations) }}
pod:
  restartPolicy: Never
container:
  name: scale-down
  command: [kvctl, member, scale-down, {{ quote $name }}, --to={{ int .Values.members }}]
  env:
    - {name: KVCTL_ENDPOINTS, value: {{ include "balsa.memberUrls" (list . 2379) | quote }}}
    # The old number of members, which the ConfigMap still has before the upgrade. The ConfigMap
    # does not exist before Argo CD's first sync.
    - {name: KVCTL_SCALE_FROM, valueFrom: {configMapKeyRef: {name: {{ $name }}, key: MEMBERS, optional: true}}}
  resources: {{ include "balsa.resources" (list .Values.scaleDownHook.resources "10m" "32Mi") }}
{{- end }}
