# What a parent chart in the style of Milvus' sets, with the names of docs/deploy/bitnami.md.
nameOverride: etcd
storage: {size: 10Gi, className: ""}
flags: {auto-compaction-mode: revision, auto-compaction-retention: "1000"}
extraEnv:
  - {name: ETCD_QUOTA_BACKEND_BYTES, value: "4294967296"}
  - {name: ETCD_HEARTBEAT_INTERVAL, value: "500"}
  - {name: ETCD_ELECTION_TIMEOUT, value: "2500"}
livenessProbe: {enabled: true, timeoutSeconds: 10}
readinessProbe: {enabled: true, periodSeconds: 20, timeoutSeconds: 10}
