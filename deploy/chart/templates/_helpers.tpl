{{/* Selects the members, the backup pods and the recorder. */}}
{{- define "balsa.selector" -}}
app.kubernetes.io/name: balsa
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Backup pods must not match this. */}}
{{- define "balsa.memberSelector" -}}
{{ include "balsa.selector" . }}
app.kubernetes.io/component: member
{{- end }}

{{- define "balsa.recorderSelector" -}}
{{ include "balsa.selector" . }}
app.kubernetes.io/component: recorder
{{- end }}

{{/*
An object's labels. Takes a list of the root context and any further maps of labels. The user's
labels cannot replace those that selectors rely on, and are in no selector, which is immutable.
*/}}
{{- define "balsa.labels" -}}
{{- $root := first . }}
{{- $labels := include "balsa.selector" $root | fromYaml }}
{{- range append (rest .) $root.Values.commonLabels }}
{{- $labels = merge $labels (. | default dict) }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{/* The label `job` of the members' metrics. Alerts and dashboard need one for each cluster. */}}
{{- define "balsa.job" -}}
balsa/{{ .Release.Namespace }}/{{ .Release.Name }}
{{- end }}

{{/* The same for the recorder. The prefix tells the alerts that it is not a member. */}}
{{- define "balsa.recorderJob" -}}
balsa-recorder/{{ .Release.Namespace }}/{{ .Release.Name }}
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
securityContext: {{ toJson .Values.podSecurityContext }}
imagePullSecrets: {{ toJson .Values.image.pullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{/* What all containers have in common. */}}
{{- define "balsa.container" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{ toJson .Values.securityContext }}
{{- end }}

{{/* Turns a map of flags into items of `args`. */}}
{{- define "balsa.flags" -}}
{{- range $flag, $value := . }}
{{- /* Helm reads the numbers in files and earlier releases as floats, and prints 1e+06. */}}
{{- if kindIs "float64" $value }}
- {{ printf "--%s=%.0f" $flag $value | quote }}
{{- else if not (kindIs "invalid" $value) }}
- {{ printf "--%s=%v" $flag $value | quote }}
{{- end }}
{{- end }}
{{- end }}

{{- define "balsa.kvctlTls" -}}
- {name: KVCTL_CACERT, value: /tls/ca.crt}
- {name: KVCTL_CERT, value: /tls/tls.crt}
- {name: KVCTL_KEY, value: /tls/tls.key}
{{- end }}
