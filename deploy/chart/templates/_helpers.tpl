{{/* The chart's name, which is its alias if a parent chart gives it one. */}}
{{- define "balsa.name" -}}
{{ .Values.nameOverride | default .Chart.Name | lower }}
{{- end }}

{{/* The name of the clients' Service and of the members' StatefulSet. */}}
{{- define "balsa.fullname" -}}
{{ include "balsa.objectName" (list . "") }}
{{- end }}

{{/*
The name of an object. Takes a list of the root context and a suffix. The name of a StatefulSet or a
CronJob is limited to 52 characters, so a longer one is shortened, with a hash that keeps it unique.
*/}}
{{- define "balsa.objectName" -}}
{{- $root := first . }}
{{- $chart := include "balsa.name" $root }}
{{- $release := $root.Release.Name }}
{{- $default := contains $chart $release | ternary $release (printf "%s-%s" $release $chart) }}
{{- $name := print ($root.Values.fullnameOverride | default $default) (last .) }}
{{- if gt (len $name) 52 }}
{{- $name = printf "%s-%s" (trunc 43 $name) (sha256sum $name | trunc 8) }}
{{- end }}
{{- $name }}
{{- end }}

{{/*
Selects pods. Takes a list of the root context and a component: member, read-replica, backup, recorder
or scale-down. Without a component, it selects all of the chart's pods.
*/}}
{{- define "balsa.selector" -}}
app.kubernetes.io/name: {{ include "balsa.name" (first .) | quote }}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
{{- range rest . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/*
Expands the templates in a map or a list of the user's, and returns it as JSON. Takes a list of the
root context and the value. As in Bitnami's charts, the value may also be a text with YAML.
*/}}
{{- define "balsa.expand" -}}
{{- $text := last . }}
{{- if not (kindIs "string" $text) }}
{{- $text = toYaml $text }}
{{- end }}
{{- $parsed := tpl $text (first .) | nindent 2 | print "value:" | fromYaml }}
{{- with $parsed.Error }}{{ fail (printf "%s in %s" . $text) }}{{ end }}
{{- toJson $parsed.value }}
{{- end }}

{{/* Like balsa.expand, for items that go into a longer list. Returns them as lines of YAML. */}}
{{- define "balsa.items" -}}
{{- range include "balsa.expand" . | fromJsonArray }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/*
A container's resources. Takes a list of the user's resources, and the default requests of CPU and
memory. A default applies only if the user has set no limit, since it could exceed that limit.
*/}}
{{- define "balsa.resources" -}}
{{- $resources := first . | default dict | deepCopy }}
{{- $requests := $resources.requests | default dict }}
{{- /* Kubernetes would read a limit that is null as 0. */}}
{{- range $name, $limit := $resources.limits }}
{{- if kindIs "invalid" $limit }}{{ $_ := unset $resources.limits $name }}{{ end }}
{{- end }}
{{- range $name, $default := dict "cpu" (index . 1) "memory" (index . 2) }}
{{- if not (or (hasKey $requests $name) (get ($resources.limits | default dict) $name)) }}
{{- $_ := set $requests $name $default }}
{{- else if kindIs "invalid" (get $requests $name) }}
{{- $_ := unset $requests $name }}
{{- end }}
{{- end }}
{{- set $resources "requests" $requests | toJson }}
{{- end }}

{{/* The number of bytes in one of Kubernetes' quantities, such as 1.5Gi. */}}
{{- define "balsa.bytes" -}}
{{- $text := toString . }}
{{- $unit := regexFind "[a-zA-Z]*$" $text }}
{{- $factors := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 }}
{{- if not (hasKey $factors $unit) }}{{ fail (printf "%s is not a size such as 512Mi" $text) }}{{ end }}
{{- mulf (trimSuffix $unit $text) (get $factors $unit) | printf "%.0f" }}
{{- end }}

{{/* A security context as JSON. Bitnami's field `enabled` switches all other fields on or off. */}}
{{- define "balsa.securityContext" -}}
{{- $context := . | default dict }}
{{- dig "enabled" true $context | ternary (omit $context "enabled") dict | toJson }}
{{- end }}

{{/* The variable that stands for one of balsa's flags. */}}
{{- define "balsa.variable" -}}
ETCD_{{ . | upper | replace "-" "_" }}
{{- end }}

{{/*
An object's labels. Takes a list of the root context and any further maps of labels, whose templates
it expands. The user's
labels cannot replace those that selectors rely on. They are left out of selectors, because a
selector cannot be changed later.
*/}}
{{- define "balsa.labels" -}}
{{- $root := first . }}
{{- $labels := include "balsa.selector" (list $root) | fromYaml }}
{{- range append (rest .) $root.Values.commonLabels }}
{{- $labels = merge $labels (include "balsa.expand" (list $root (. | default dict)) | fromJson) }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{/* An object's metadata. Takes a list of the root context, a suffix, and any further maps of labels. */}}
{{- define "balsa.metadata" -}}
name: {{ include "balsa.objectName" (slice . 0 2) }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "balsa.labels" (prepend (slice . 2) (first .)) | nindent 2 }}
{{- end }}

{{/* The label `job` of the members' metrics. The alerts and the dashboard need one job per cluster. */}}
{{- define "balsa.job" -}}
balsa/{{ .Release.Namespace }}/{{ include "balsa.fullname" . }}
{{- end }}

{{/* The label `job` of the recorder's metrics. Its prefix tells the alerts that this is not a member. */}}
{{- define "balsa.recorderJob" -}}
balsa-recorder/{{ .Release.Namespace }}/{{ include "balsa.fullname" . }}
{{- end }}

{{- define "balsa.scheme" -}}
{{ if .Values.tls.secret }}https{{ else }}http{{ end }}
{{- end }}

{{/* The full host name of a Service. Takes a list of the root context and the Service's suffix. */}}
{{- define "balsa.host" -}}
{{ include "balsa.objectName" . }}.{{ (first .).Release.Namespace }}.svc.{{ (first .).Values.clusterDomain }}
{{- end }}

{{/* The URLs of all members, separated by commas. Takes a list of the root context and a port. */}}
{{- define "balsa.memberUrls" -}}
{{- $root := first . }}
{{- $domain := include "balsa.host" (list $root "-members") }}
{{- $urls := list }}
{{- range until (int $root.Values.members) }}
{{- $urls = append $urls (printf "%s://%s-%d.%s:%d" (include "balsa.scheme" $root) (include "balsa.fullname" $root) . $domain (last $)) }}
{{- end }}
{{- join "," $urls }}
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

{{/* A template for the claims of a StatefulSet. Takes a list of the root context and its `storage`. */}}
{{- define "balsa.claim" -}}
{{- $values := (first .).Values }}
{{- $storage := last . -}}
- metadata:
    name: {{ $values.storage.name }}
  spec:
    accessModes: [ReadWriteOnce]
    {{- with coalesce $storage.className $values.storage.className $values.global.storageClass $values.global.defaultStorageClass }}
    storageClassName: {{ eq . "-" | ternary "" . | quote }}
    {{- end }}
    resources:
      requests: {storage: {{ $storage.size | default $values.storage.size }}}
{{- end }}
