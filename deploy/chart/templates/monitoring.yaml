{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "balsa.metadata" (list . "" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  # This selects the headless Service, which also lists the members that are not ready.
  selector:
    matchLabels: {{- include "balsa.selector" (list . "member") | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "balsa.job" . }}}
        # Use the pod's name as the instance, because its address changes with each restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if .Values.readReplicas.count }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "balsa.metadata" (list . "-replicas" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "balsa.selector" (list . "read-replica") | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "balsa.job" . }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        # This label tells the alerts not to count read replicas towards the quorum.
        - {action: replace, targetLabel: component, replacement: read-replica}
{{- end }}
{{- if .Values.recorder.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata: {{- include "balsa.metadata" (list . "-recorder" .Values.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "balsa.selector" (list . "recorder") | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ .Values.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ include "balsa.recorderJob" . }}}
{{- end }}
{{- end }}
{{- if .Values.prometheusRule.enabled }}
{{- $rules := .Files.Get "alerts.yaml" }}
{{- /* Limit the rules to this release's jobs, or each release would alert about all clusters. */}}
{{- if .Values.serviceMonitor.enabled }}
{{- $rules = replace `job=~".*balsa.*"` (printf "job=%q" (include "balsa.job" .)) $rules }}
{{- $rules = replace `job=~"balsa-recorder.*"` (printf "job=%q" (include "balsa.recorderJob" .)) $rules }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "balsa.metadata" (list . "" .Values.prometheusRule.labels) | nindent 2 }}
spec:
  groups: {{- (fromYaml $rules).groups | required "alerts.yaml has no rules" | toYaml | nindent 4 }}
{{- end }}
