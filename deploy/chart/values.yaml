# docs/deploy.md has the steps for all changes of a running cluster.

image:
  repository: ghcr.io/balsa-kv/balsa
  # By default the version of the chart.
  tag: ""
  pullSecrets: []

# In a running cluster, add or remove the member with kvctl first, and change this by one.
members: 3

# What a member with an empty volume does: "new" founds the cluster, "existing" joins it.
# Set it to "existing" once the cluster runs. Then lost volumes never result in an empty store.
clusterState: new

# Flags of balsa, without "--". Write large numbers in quotes.
flags:
  auto-compaction-retention: 1h
  metrics: extensive

storage:
  # Kubernetes does not allow a change of these two later.
  size: 10Gi
  className: ""

tls:
  # A Secret with ca.crt, tls.crt and tls.key. With it, clients and members need certificates.
  secret: ""
  # The common name in that certificate. Only its holders may use the peer port.
  commonName: member

service:
  # NodePort and LoadBalancer need tls.secret.
  type: ClusterIP
  annotations: {}

backup:
  # A PersistentVolumeClaim for the backups. Without it there are none. All members read it
  # during a restore, so it needs the access mode ReadWriteMany.
  claim: ""
  # Each schedule has one file, NAME.db, which it replaces. Set a schedule to null to drop it.
  schedules:
    monday: 0 3 * * 1
    tuesday: 0 3 * * 2
    wednesday: 0 3 * * 3
    thursday: 0 3 * * 4
    friday: 0 3 * * 5
    saturday: 0 3 * * 6
    sunday: 0 3 * * 0
  # A Secret like tls.secret, which is the default. With users, its certificate must name one
  # that has the role root.
  secret: ""
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# A file in backup.claim, from which a new installation gets its data.
restore: ""

resources:
  requests: {cpu: 200m, memory: 512Mi}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
clusterDomain: cluster.local
