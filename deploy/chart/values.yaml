# See docs/deploy.md before you change any of these on a running cluster.

image:
  repository: ghcr.io/balsa-kv/balsa
  # Defaults to the chart's version.
  tag: ""
  pullSecrets: []

# New pods join by themselves. To scale down, remove the last member with kvctl first.
members: 3

# Flags for balsa, without "--". Quote large numbers.
flags:
  auto-compaction-retention: 1h
  metrics: extensive

storage:
  # Kubernetes does not allow changing these two later.
  size: 10Gi
  className: ""

tls:
  # A Secret with ca.crt, tls.crt and tls.key. Enables mutual TLS for clients and members.
  secret: ""
  # The common name in that certificate. Only its holders may use the peer port.
  commonName: member

service:
  # NodePort and LoadBalancer need tls.secret.
  type: ClusterIP
  annotations: {}

backup:
  # A PersistentVolumeClaim for backups; without it, none are taken. All members read it during a
  # restore, so it needs the access mode ReadWriteMany.
  claim: ""
  # Each schedule overwrites its own file, NAME.db. Set a schedule to null to disable it.
  schedules:
    monday: 0 3 * * 1
    tuesday: 0 3 * * 2
    wednesday: 0 3 * * 3
    thursday: 0 3 * * 4
    friday: 0 3 * * 5
    saturday: 0 3 * * 6
    sunday: 0 3 * * 0
  # A Secret in the format of tls.secret, which is the default. With authentication, its certificate
  # must name a user with the root role.
  secret: ""
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# A file in backup.claim to restore a new installation from.
restore: ""

# A member sizes its caches and queues from limits.memory, if that is set (docs/operations/limits.md).
resources:
  requests: {cpu: 200m, memory: 512Mi}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
clusterDomain: cluster.local
