{{- if .Values.serviceAccount.create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "balsa.serviceAccount" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "balsa.labels" (list .) | nindent 4 }}
  annotations: {{ include "balsa.expand" (list . .Values.serviceAccount.annotations) }}
automountServiceAccountToken: false
{{- end }}
