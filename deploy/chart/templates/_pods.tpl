{{/*
The pod template of all workloads. Takes a dictionary:

  root       the root context
  component  the label app.kubernetes.io/component
  parts      a list of YAML texts with what the workload adds: fields of the pod under `pod`, fields
             of its container under `container`, and the pod's `labels` and `annotations`

The parts are combined with `balsa.basePod`. Lists are concatenated, and empty fields are left out.
*/}}
{{- define "balsa.podTemplate" -}}
{{- $values := .root.Values }}
{{- $result := dict "pod" dict "container" dict "labels" dict "annotations" dict }}
{{- range prepend .parts (include "balsa.basePod" .) }}
{{- $part := fromYaml . }}
{{- with $part.Error }}{{ fail . }}{{ end }}
{{- range $section, $fields := $part }}
{{- $target := get $result $section }}
{{- range $field, $value := $fields }}
{{- if kindIs "slice" $value }}
{{- $value = concat (get $target $field | default list) $value }}
{{- end }}
{{- if or $value (kindIs "bool" $value) }}
{{- $_ := set $target $field $value }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if has .component (list "member" "read-replica") }}
{{- include "balsa.addUserSettings" (list .root $result.container) }}
{{- end }}
{{- $containers := prepend ($result.pod.containers | default list) $result.container -}}
metadata:
  labels: {{- include "balsa.labels" (list .root (dict "app.kubernetes.io/component" .component) $result.labels $values.podLabels) | nindent 4 }}
  {{- with merge $result.annotations (include "balsa.expand" (list .root ($values.podAnnotations | default dict)) | fromJson) }}
  annotations: {{ toJson . }}
  {{- end }}
spec: {{- set $result.pod "containers" $containers | toYaml | nindent 2 }}
{{- end }}

{{/*
Adds `flags` and `extraEnv` to a server's container. Takes a list of the root context and the
container, which it changes. A variable of the user's replaces the chart's variable of that name, and
also the chart's flag, which would override it.
*/}}
{{- define "balsa.addUserSettings" -}}
{{- $container := last . }}
{{- $env := include "balsa.expand" (list (first .) ((first .).Values.extraEnv | default list)) | fromJsonArray }}
{{- $flags := include "balsa.expand" (list (first .) ((first .).Values.flags | default dict)) | fromJson }}
{{- include "balsa.checkUserSettings" (list (first .) $flags $env) }}
{{- $names := list }}
{{- range $env }}{{ $names = append $names .name }}{{ end }}
{{- $args := list }}
{{- range $container.args }}
{{- if not (has (trimPrefix "--" . | splitList "=" | first | include "balsa.variable") $names) }}
{{- $args = append $args . }}
{{- end }}
{{- end }}
{{- $kept := list }}
{{- range $container.env }}
{{- if not (has .name $names) }}{{ $kept = append $kept . }}{{ end }}
{{- end }}
{{- $_ := set $container "args" (include "balsa.flags" $flags | fromYamlArray | concat $args) }}
{{- $_ := set $container "env" (concat $kept $env) }}
{{- end }}

{{/* Rejects settings that would not do what they say. Takes a list of the root context, `flags` and `extraEnv`. */}}
{{- define "balsa.checkUserSettings" -}}
{{- $settings := dict }}
{{- range last . }}{{ $_ := set $settings .name (.value | default "" | toString) }}{{ end }}
{{- if or (hasKey $settings "ETCD_DATA_DIR") (hasKey $settings "ETCD_NAME") }}
{{- fail "remove ETCD_DATA_DIR and ETCD_NAME from extraEnv: with other values, a member would not find its data" }}
{{- end }}
{{- range include "balsa.flags" (index . 1) | fromYamlArray }}
{{- $flag := trimPrefix "--" . | splitn "=" 2 }}
{{- $name := include "balsa.variable" $flag._0 }}
{{- if and (hasKey $settings $name) (ne (get $settings $name) $flag._1) }}
{{- fail (printf "flags.%s would override %s in extraEnv: remove one. If the flag is an old default of the chart, upgrade with --reset-then-reuse-values" $flag._0 $name) }}
{{- end }}
{{- $_ := set $settings $name $flag._1 }}
{{- end }}
{{- if hasKey $settings "ETCD_CONFIG_FILE" }}
{{- fail "a configuration file would replace all of the chart's settings: move its keys to flags" }}
{{- end }}
{{- if and (eq (get $settings "ETCD_AUTO_COMPACTION_MODE") "revision") (not (or (hasKey $settings "ETCD_AUTO_COMPACTION_RETENTION") (first .).Values.extraEnvFrom)) }}
{{- fail "the compaction mode `revision` needs a number of revisions in flags.auto-compaction-retention" }}
{{- end }}
{{- end }}

{{/*
The defaults of a server, as the data of a ConfigMap. A flag or a variable from any other source
overrides them. Takes a list of the root context, the component, and the server's resources.
*/}}
{{- define "balsa.defaults" -}}
{{- $resources := include "balsa.serverResources" (last .) | fromJson }}
{{- $defaults := dict "auto-compaction-retention" "1h" "metrics" "extensive" }}
{{- /* Without a limit, a server would plan for all of its node's memory. It needs at least 128 MiB. */}}
{{- if and $resources.requests.memory (not (get ($resources.limits | default dict) "memory")) }}
{{- $_ := set $defaults "memory-limit" (include "balsa.bytes" $resources.requests.memory | int64 | max 134217728) }}
{{- end }}
{{- if include "balsa.restoreFile" (first .) | and (eq (index . 1) "member") }}
{{- /* Clients may have seen revisions that the backup lacks. These force them to list everything again. */}}
{{- $_ := set $defaults "bump-revision" 1000000000 }}
{{- $_ := set $defaults "mark-compacted" true }}
{{- end -}}
# The image sets these three, and the chart's flags replace them.
ETCD_DATA_DIR: ""
ETCD_LISTEN_CLIENT_URLS: ""
ETCD_ADVERTISE_CLIENT_URLS: ""
{{- range $flag, $value := $defaults }}
{{- /* A flag that is null removes its default. */}}
{{- if not (hasKey ((first $).Values.flags | default dict) $flag) }}
{{ include "balsa.variable" $flag }}: {{ quote $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "balsa.serverResources" -}}
{{ include "balsa.resources" (list . "200m" "512Mi") }}
{{- end }}

{{/*
What all pods have in common, including the settings with which kvctl connects and logs in.

Argo CD runs the hook before its first sync has created anything. So the hook's pod must start without
the chart's service account, and without the Secrets and the priority class that a parent may create.
*/}}
{{- define "balsa.basePod" -}}
{{- $values := .root.Values }}
{{- $isHook := eq .component "scale-down" }}
{{- $isServer := has .component (list "member" "read-replica") }}
{{- $tlsSecret := $isServer | ternary "" $values.backup.secret | default $values.tls.secret }}
{{- $encryption := $values.backup.encryption | default dict }}
{{- $hasBackupKey := and $encryption.secret (has .component (list "member" "backup" "recorder")) }}
{{- $registry := $values.global.imageRegistry | default $values.image.registry }}
{{- if and (regexMatch "^[^/]*[.:][^/]*/" $values.image.repository) (eq $registry "ghcr.io") }}
{{- fail "image.repository begins with a host: put that in image.registry" }}
{{- end }}
pod:
  {{- if not (and $isHook $values.serviceAccount.create) }}
  serviceAccountName: {{ include "balsa.serviceAccount" .root | quote }}
  {{- end }}
  automountServiceAccountToken: false
  # Otherwise a Service named etcd or kvctl would make Kubernetes set ETCD_* or KVCTL_* variables,
  # which the binaries read as settings.
  enableServiceLinks: false
  securityContext: {{ include "balsa.securityContext" $values.podSecurityContext }}
  imagePullSecrets:
    {{- $names := list }}
    {{- range concat ($values.global.imagePullSecrets | default list) ($values.image.pullSecrets | default list) }}
    {{- if kindIs "map" . }}
    {{- $names = append $names .name }}
    {{- else }}
    {{- $names = append $names . }}
    {{- end }}
    {{- end }}
    {{- range uniq $names }}
    - name: {{ tpl . $.root | quote }}
    {{- end }}
  {{- if not $isHook }}
  priorityClassName: {{ quote $values.priorityClassName }}
  {{- end }}
  nodeSelector: {{ include "balsa.expand" (list .root $values.nodeSelector) }}
  tolerations: {{ include "balsa.expand" (list .root $values.tolerations) }}
  volumes:
    {{- if $values.tls.secret }}
    - name: tls
      secret:
        secretName: {{ tpl $tlsSecret .root | quote }}
        defaultMode: 0440
        optional: {{ $isHook }}
        {{- if not (or $isServer $values.tls.clientCertificates) }}
        items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
    {{- end }}
    {{- with $values.rootPassword.secret }}
    # The password is mounted as a file, because a file is updated when its Secret changes. An
    # environment variable is not.
    - name: root-password
      secret:
        secretName: {{ tpl . $.root | quote }}
        defaultMode: 0440
        optional: {{ $isHook }}
        items: [{key: {{ quote $values.rootPassword.key }}, path: password}]
    {{- end }}
    {{- if $hasBackupKey }}
    # A member needs the key only for a restore, so it starts even if the Secret is missing.
    - name: backup-key
      secret:
        secretName: {{ tpl $encryption.secret .root | quote }}
        defaultMode: 0440
        optional: {{ $isServer }}
        items: [{key: {{ $encryption.key | default "backup.key" | quote }}, path: key}]
    {{- end }}
container:
  image: {{ list $registry $values.image.repository | compact | join "/" }}:{{ $values.image.tag | default .root.Chart.AppVersion }}
  imagePullPolicy: {{ $values.image.pullPolicy }}
  terminationMessagePolicy: FallbackToLogsOnError
  securityContext: {{ include "balsa.securityContext" $values.securityContext }}
  env:
    {{- if $values.tls.secret }}
    - {name: KVCTL_CACERT, value: /tls/ca.crt}
    {{- if $values.tls.clientCertificates }}
    - {name: KVCTL_CERT, value: /tls/tls.crt}
    - {name: KVCTL_KEY, value: /tls/tls.key}
    {{- end }}
    {{- end }}
    {{- if $values.rootPassword.secret }}
    - {name: KVCTL_USER, value: root}
    - {name: KVCTL_PASSWORD_FILE, value: /root-password/password}
    {{- end }}
    {{- if $hasBackupKey }}
    - {name: KVCTL_BACKUP_KEY_FILE, value: /backup-key/key}
    {{- if $isServer }}
    - {name: ETCD_BACKUP_KEY_FILE, value: /backup-key/key}
    {{- end }}
    {{- end }}
  volumeMounts:
    {{- if $values.tls.secret }}
    - {name: tls, mountPath: /tls, readOnly: true}
    {{- end }}
    {{- if $values.rootPassword.secret }}
    - {name: root-password, mountPath: /root-password, readOnly: true}
    {{- end }}
    {{- if $hasBackupKey }}
    - {name: backup-key, mountPath: /backup-key, readOnly: true}
    {{- end }}
{{- end }}

{{- define "balsa.serviceAccount" -}}
{{ tpl .Values.serviceAccount.name . | default (.Values.serviceAccount.create | ternary (include "balsa.fullname" .) "") }}
{{- end }}

{{/*
The part that members and read replicas share. It comes last, so that `extraEnvFrom` takes
precedence. Takes a list of the root context and the suffix of the pods' headless Service.
*/}}
{{- define "balsa.serverPod" -}}
{{- $values := (first .).Values }}
{{- $scheme := include "balsa.scheme" (first .) }}
{{- $url := printf "%s://$(POD).%s" $scheme (include "balsa.host" .) }}
pod:
  containers: {{ include "balsa.expand" (list (first .) $values.extraContainers) }}
  initContainers: {{ include "balsa.expand" (list (first .) $values.extraInitContainers) }}
  volumes: {{ include "balsa.expand" (list (first .) $values.extraVolumes) }}
container:
  name: balsa
  args:
    - --data-dir=/var/lib/balsa/data
    - --name=$(POD)
    - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
    - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
    - --listen-metrics-urls=http://0.0.0.0:2381
    - --advertise-client-urls={{ $url }}:2379
    - --initial-advertise-peer-urls={{ $url }}:2380
    {{- if $values.tls.secret }}
    - --cert-file=/tls/tls.crt
    - --key-file=/tls/tls.key
    {{- if $values.tls.clientCertificates }}
    - --trusted-ca-file=/tls/ca.crt
    - --client-cert-auth
    {{- end }}
    - --peer-trusted-ca-file=/tls/ca.crt
    - --peer-cert-file=/tls/tls.crt
    - --peer-key-file=/tls/tls.key
    - --peer-cert-allowed-cn={{ $values.tls.commonName }}
    # The certificate cannot list pod addresses, because they change.
    - --peer-skip-client-san-verification
    {{- end }}
    {{- if $values.rootPassword.secret }}
    - --root-password-file=/root-password/password
    {{- end }}
  envFrom: {{ include "balsa.expand" (list (first .) $values.extraEnvFrom) }}
  env:
    - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    # This lets `kubectl exec POD -- kvctl` reach the pod's own node.
    - {name: KVCTL_ENDPOINTS, value: "{{ $url }}:2379"}
  ports:
    - {name: client, containerPort: 2379}
    - {name: peer, containerPort: 2380}
    - {name: metrics, containerPort: 2381}
  # /livez succeeds without a quorum, so Kubernetes does not restart members that have lost theirs.
  {{- range $probe, $path := dict "startupProbe" "/livez" "livenessProbe" "/livez" "readinessProbe" "/readyz" }}
  {{- $settings := get $values $probe | default dict }}
  {{- if $settings.enabled }}
  {{ $probe }}: {{ set (omit $settings "enabled") "httpGet" (dict "path" $path "port" "metrics") | toJson }}
  {{- end }}
  {{- end }}
  volumeMounts:
    - {name: {{ $values.storage.name }}, mountPath: /var/lib/balsa}
    {{- include "balsa.items" (list (first .) $values.extraVolumeMounts) | nindent 4 }}
{{- end }}
