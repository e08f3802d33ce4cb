# A template in each value in which Bitnami's chart expands one.
commonLabels: {app: "{{ .Release.Name }}"}
podLabels: {chart: "{{ .Chart.Name }}"}
podAnnotations: {release: "{{ .Release.Name }}"}
image: {pullSecrets: ["{{ .Release.Name }}-registry"]}
service: {annotations: {release: "{{ .Release.Name }}"}}
flags: {cors: "https://{{ .Release.Name }}:443"}
serviceAccount: {name: "{{ .Release.Name }}-account", annotations: {release: "{{ .Release.Name }}"}}
nodeSelector: {pool: "{{ .Release.Namespace }}"}
tolerations: |
  - key: {{ .Release.Name }}
    operator: Exists
extraEnv:
  - {name: ETCD_LOG_LEVEL, value: '{{ "WARN" | lower }}'}
  - {name: KVCTL_ENDPOINTS, value: "{{ .Release.Name }}:2379"}
extraEnvFrom: [{configMapRef: {name: "{{ .Release.Name }}-settings"}}]
extraVolumes: [{name: "{{ .Release.Name }}", emptyDir: {}}]
extraVolumeMounts: [{name: "{{ .Release.Name }}", mountPath: /extra}]
extraContainers: [{name: "{{ .Release.Name }}-sidecar", image: sidecar}]
extraInitContainers: [{name: "{{ .Release.Name }}-init", image: init}]
networkPolicy:
  enabled: true
  clients: [{podSelector: {matchLabels: {app: "{{ .Release.Name }}"}}}]
readReplicas: {count: 1}
backup: {claim: backups}
recorder: {enabled: true}
