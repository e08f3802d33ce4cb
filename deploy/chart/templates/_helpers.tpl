{{- define "balsa.labels" -}}
app.kubernetes.io/name: balsa
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Backup pods must not match this. */}}
{{- define "balsa.memberLabels" -}}
{{ include "balsa.labels" . }}
app.kubernetes.io/component: member
{{- end }}

{{- define "balsa.scheme" -}}
{{ if .Values.tls.secret }}https{{ else }}http{{ end }}
{{- end }}

{{/* The domain of the members: a member's host name is POD.DOMAIN. */}}
{{- define "balsa.domain" -}}
{{ .Release.Name }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* What all pods have in common. */}}
{{- define "balsa.pod" -}}
automountServiceAccountToken: false
# For a Service named etcd or kvctl, Kubernetes would set variables that the binaries read.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "balsa.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "balsa.kvctlTls" -}}
- {name: KVCTL_CACERT, value: /tls/ca.crt}
- {name: KVCTL_CERT, value: /tls/tls.crt}
- {name: KVCTL_KEY, value: /tls/tls.key}
{{- end }}
