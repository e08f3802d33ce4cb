# What a parent chart in the style of Mayastor's sets, with the names of docs/deploy/bitnami.md.
nameOverride: etcd
storage: {size: 2Gi, className: mayastor-etcd-localpv}
podLabels: {app: etcd, openebs.io/logging: "true"}
priorityClassName: ""
nodeSelector: {}
tolerations: []
extraEnv:
  - {name: ETCD_AUTO_COMPACTION_MODE, value: revision}
  - {name: ETCD_AUTO_COMPACTION_RETENTION, value: "100"}
  - {name: ETCD_QUOTA_BACKEND_BYTES, value: "8589934592"}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {app.kubernetes.io/instance: "{{ .Release.Name }}", app.kubernetes.io/component: member}
