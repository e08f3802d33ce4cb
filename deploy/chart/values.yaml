# See docs/deploy.md before you change any of these on a running cluster.

image:
  repository: ghcr.io/balsa-kv/balsa
  # Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# New pods join by themselves. To scale down, remove the last member with kvctl first.
members: 3

# Pods that serve clients at the service RELEASE-replicas, but do not vote. They share the members'
# other values, such as flags and tls.
readReplicas:
  # Change it at any time. A replica's volume is deleted when it is scaled away.
  count: 0
  service:
    type: ClusterIP
    annotations: {}
  affinity: {}
  # These default to the members' values. Each replica stores all data.
  resources: {}
  storage:
    size: ""
    className: ""

# Flags for balsa, without "--".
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
  # A PersistentVolumeClaim for backups; without it, none are taken. All members mount it while
  # `restore` is set, so it needs the access mode ReadWriteMany.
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

# Continuous backup, by one pod that runs `kvctl backup record`. It uses backup.secret too.
recorder:
  enabled: false
  # A PersistentVolumeClaim, which is mounted at /backups. Defaults to backup.claim.
  claim: ""
  # s3://BUCKET/PREFIX. Without it, the archive is the directory /backups/archive.
  bucket: ""
  # A Secret with the bucket's variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and,
  # except for Amazon S3, AWS_ENDPOINT.
  bucketSecret: ""
  # Members that have all lost their volumes wait until `kvctl backup rebuild` lets them rebuild the cluster
  # from the bucket. Without this, they begin an empty cluster.
  rebuild: false
  # With rebuild: begin without data if the bucket has no archive. Set it only for the first install.
  firstInstallation: false
  # Flags for `kvctl backup record`, without "--", such as `retention: 168h`.
  flags: {}
  resources:
    requests: {cpu: 100m, memory: 256Mi}
# A file in backup.claim to restore a new installation from. It has no effect while any member has data.
# It takes precedence over recorder.rebuild.
restore: ""

# Restricts who may connect. Only members and read replicas may use the peer port. It needs a
# network plugin that enforces policies.
networkPolicy:
  enabled: false
  # Who may use the client port, besides members and backups, as in a policy's `from`. By default,
  # all pods of this namespace. Clients behind a load balancer need an ipBlock.
  clients:
    - podSelector: {}
  # The same for the metrics port. By default, all pods.
  metrics:
    - namespaceSelector: {}
  # What the pods may connect to besides each other, as in a policy's `egress`. By default,
  # anything. They need at least DNS, and the recorder's bucket.
  egress:
    - {}

# These two need the Prometheus Operator. Set the labels that your Prometheus selects them by.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
prometheusRule:
  enabled: false
  labels: {}

# For all objects and pods.
commonLabels: {}

# For all pods, and for all containers. Set a field to null to remove it, such as the three ids on
# OpenShift.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

# Added to the members' env, envFrom, volumes and volumeMounts.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# A member sizes its caches and queues from limits.memory, if that is set (docs/operations/limits.md).
resources:
  requests: {cpu: 200m, memory: 512Mi}
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# For the members. To keep only them apart, select app.kubernetes.io/component: member.
affinity: {}
clusterDomain: cluster.local
