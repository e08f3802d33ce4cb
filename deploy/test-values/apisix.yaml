# What a parent chart in the style of APISIX's sets, with the names of docs/deploy/bitnami.md.
nameOverride: etcd
members: 3
rootPassword: {secret: "{{ .Release.Name }}-etcd", key: etcd-root-password}
networkPolicy: {enabled: true}
securityContext: {enabled: false}
podSecurityContext: {enabled: true, fsGroup: 1001}
service: {annotations: {prometheus.io/scrape: "true"}}
