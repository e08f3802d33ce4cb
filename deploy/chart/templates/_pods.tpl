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
{{- $containers := prepend ($result.pod.containers | default list) $result.container -}}
metadata:
  labels: {{- include "balsa.labels" (list .root (dict "app.kubernetes.io/component" .component) $result.labels $values.podLabels) | nindent 4 }}
  {{- with merge $result.annotations ($values.podAnnotations | default dict) }}
  annotations: {{ toJson . }}
  {{- end }}
spec: {{- set $result.pod "containers" $containers | toYaml | nindent 2 }}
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
  securityContext: {{ toJson $values.podSecurityContext }}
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
    - name: {{ quote . }}
    {{- end }}
  {{- if not $isHook }}
  priorityClassName: {{ quote $values.priorityClassName }}
  {{- end }}
  nodeSelector: {{ toJson $values.nodeSelector }}
  tolerations: {{ toJson $values.tolerations }}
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
  securityContext: {{ toJson $values.securityContext }}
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
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary (include "balsa.fullname" .) "") }}
{{- end }}

{{/*
The part that members and read replicas share. It comes last, so that the user's flags and variables
take precedence. Takes a list of the root context and the suffix of the pods' headless Service.
*/}}
{{- define "balsa.serverPod" -}}
{{- $values := (first .).Values }}
{{- $scheme := include "balsa.scheme" (first .) }}
{{- $url := printf "%s://$(POD).%s" $scheme (include "balsa.host" .) }}
pod:
  containers: {{ toJson $values.extraContainers }}
  initContainers: {{ toJson $values.extraInitContainers }}
  volumes: {{ toJson $values.extraVolumes }}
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
    {{- include "balsa.flags" $values.flags | nindent 4 }}
  envFrom: {{ toJson $values.extraEnvFrom }}
  env:
    - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    # This lets `kubectl exec POD -- kvctl` reach the pod's own node.
    - {name: KVCTL_ENDPOINTS, value: "{{ $url }}:2379"}
    {{- range $values.extraEnv }}
    - {{ toJson . }}
    {{- end }}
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
    {{- range $values.extraVolumeMounts }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
