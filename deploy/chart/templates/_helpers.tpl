{{/* Selects the members, the read replicas, the backup pods and the recorder. */}}
{{- define "balsa.selector" -}}
app.kubernetes.io/name: balsa
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Read replicas and backup pods must not match this. */}}
{{- define "balsa.memberSelector" -}}
{{ include "balsa.selector" . }}
app.kubernetes.io/component: member
{{- end }}

{{- define "balsa.replicaSelector" -}}
{{ include "balsa.selector" . }}
app.kubernetes.io/component: read-replica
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

{{/* The flags of members and read replicas. Takes a list of the root context and the pod's URL. */}}
{{- define "balsa.serverFlags" -}}
{{- $tls := (first .).Values.tls }}
{{- $scheme := include "balsa.scheme" (first .) }}
{{- $url := last . -}}
- --data-dir=/var/lib/balsa/data
- --name=$(POD)
- --listen-client-urls={{ $scheme }}://0.0.0.0:2379
- --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
- --listen-metrics-urls=http://0.0.0.0:2381
- --advertise-client-urls={{ $url }}:2379
- --initial-advertise-peer-urls={{ $url }}:2380
{{- if $tls.secret }}
- --trusted-ca-file=/tls/ca.crt
- --cert-file=/tls/tls.crt
- --key-file=/tls/tls.key
- --client-cert-auth
- --peer-trusted-ca-file=/tls/ca.crt
- --peer-cert-file=/tls/tls.crt
- --peer-key-file=/tls/tls.key
- --peer-cert-allowed-cn={{ $tls.commonName }}
# The certificate cannot list pod addresses, because they change.
- --peer-skip-client-san-verification
{{- end }}
{{- end }}

{{/* For members and read replicas. */}}
{{- define "balsa.portsAndProbes" -}}
ports:
  - {name: client, containerPort: 2379}
  - {name: peer, containerPort: 2380}
  - {name: metrics, containerPort: 2381}
# /livez does not need a majority, so a lost quorum restarts no member.
startupProbe:
  httpGet: {path: /livez, port: metrics}
  periodSeconds: 2
  failureThreshold: 900
livenessProbe:
  httpGet: {path: /livez, port: metrics}
  timeoutSeconds: 10
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 3
  timeoutSeconds: 3
{{- end }}
