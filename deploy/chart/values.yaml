# Read docs/deploy/kubernetes.md before you change any of these values on a running cluster.
#
# Labels, annotations, affinities, node selectors, tolerations, the rules of the network policy, `flags`
# and the values that begin with `extra` may contain templates, such as "{{ .Release.Name }}".

# A parent chart can name this value in the `condition` of its dependency, to turn Balsa off.
enabled: true

# By default, the objects are named RELEASE-NAME, where NAME is the chart's name or its alias. If
# the release's name already contains NAME, they are named RELEASE. nameOverride replaces NAME, and
# fullnameOverride the whole name. Do not change either after the installation: pods with new names
# get new volumes, and would start an empty cluster.
nameOverride: ""
fullnameOverride: ""

# A parent chart sets these for all its dependencies.
global:
  # Replaces image.registry.
  imageRegistry: ""
  # These Secrets are added to image.pullSecrets.
  imagePullSecrets: []
  # The default for storage.className. You can also set global.storageClass.
  defaultStorageClass: ""

image:
  registry: ghcr.io
  repository: balsa-kv/balsa
  # Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  # The names of Secrets for pulling the image. Under Argo CD, create them before the first sync,
  # because the scale-down hook runs before anything else is created.
  pullSecrets: []

# The number of voters. You can change it at any time. New pods join the cluster by themselves, and
# the scale-down hook removes surplus members before their pods are deleted.
members: 3
scaleDownHook:
  # If you disable the hook, you must remove the surplus members yourself before you lower
  # `members`.
  enabled: true
  # The default requests are 10m and 32Mi; see `resources`.
  resources: {}
  # Labels and annotations for the hook's pod. If a service mesh injects a sidecar that keeps the
  # hook's Job from finishing, use these to turn the injection off.
  podLabels: {}
  podAnnotations: {}

# The password of the user root. A cluster that is installed with it has authentication enabled. New
# members, backups, the recorder, the scale-down hook and `kubectl exec POD -- kvctl` use it.
rootPassword:
  # The name of an existing Secret. The name may be a template such as "{{ .Release.Name }}-root".
  # So may the names of the Secrets under tls, backup and recorder.
  secret: ""
  key: password

# Read replicas serve clients at the Service RELEASE-NAME-replicas, but do not vote. Values that are
# not listed here, such as flags and tls, are the same as for the members.
readReplicas:
  # You can change the number at any time. Lowering it deletes the volumes of the surplus replicas.
  count: 0
  service:
    type: ClusterIP
    annotations: {}
    loadBalancerSourceRanges: []
  affinity: {}
  # resources and storage default to the members' values. Each replica stores a full copy of the
  # data.
  resources: {}
  storage:
    size: ""
    className: ""

# Flags for balsa, without the leading "--". The chart's defaults are auto-compaction-retention=1h and
# metrics=extensive. A flag or a variable of yours overrides them.
flags: {}

storage:
  # Kubernetes does not allow changing the values under storage after the installation.
  size: 10Gi
  # The storage class. "-" selects volumes that have no class.
  className: ""
  # The prefix of each claim's name. The pod's name follows, as in data-balsa-0.
  name: data

tls:
  # A Secret with ca.crt, tls.crt and tls.key. Setting it enables TLS on the client and peer ports.
  secret: ""
  # The common name in tls.crt. The peer port accepts only certificates with this name.
  commonName: member
  # Whether clients must present a certificate from the CA in ca.crt. Members always present one to
  # each other.
  clientCertificates: true

service:
  # NodePort and LoadBalancer need tls.secret, and either client certificates or a root password.
  type: ClusterIP
  annotations: {}
  # The networks that may connect to a LoadBalancer, such as 10.0.0.0/8. An empty list allows all.
  loadBalancerSourceRanges: []

# The pods' service account, which needs no permissions in Kubernetes. The scale-down hook can run
# before the chart has created the account, so the hook uses it only if `create` is false.
serviceAccount:
  create: true
  # Defaults to RELEASE-NAME. If `create` is false, it defaults to the namespace's default account.
  name: ""
  annotations: {}

backup:
  # The PersistentVolumeClaim to which nightly backups are written. If this is empty, there are no
  # nightly backups. The claim needs the access mode ReadWriteMany if `restore` or the recorder also
  # uses it.
  claim: ""
  # Each schedule overwrites its own file, such as monday.db, unless the cluster has lost the data in
  # that file. Set a schedule to null to disable it.
  schedules:
    monday: 0 3 * * 1
    tuesday: 0 3 * * 2
    wednesday: 0 3 * * 3
    thursday: 0 3 * * 4
    friday: 0 3 * * 5
    saturday: 0 3 * * 6
    sunday: 0 3 * * 0
  # A Secret with the client certificate for backups, the recorder and the scale-down hook. It has
  # the same files as tls.secret, and defaults to tls.secret. If authentication is enabled and
  # rootPassword is not set, the certificate must name a user with the root role.
  secret: ""
  # An existing Secret with a key file from `age-keygen`, and the file's name in that Secret. The
  # nightly backups and the recorder's archive are encrypted with it, and the members use it for
  # `restore`, `restoreFromUpload` and `recorder.rebuild`.
  encryption:
    secret: ""
    key: backup.key
  # The default requests are 50m and 64Mi; see `resources`.
  resources: {}

# The recorder is a pod that keeps a continuous backup with `kvctl backup record`. It connects with
# the certificate in backup.secret.
recorder:
  enabled: false
  # A PersistentVolumeClaim, which is mounted at /backups. Defaults to backup.claim.
  claim: ""
  # Set this to s3://BUCKET/PREFIX to keep the archive in a bucket. By default, the archive is the
  # directory /backups/archive.
  bucket: ""
  # A Secret with the bucket's variables: AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and,
  # except for Amazon S3, AWS_ENDPOINT.
  bucketSecret: ""
  # Decides what happens if all members lose their volumes. If true, they wait until you approve a
  # rebuild from the bucket with `kvctl backup rebuild`. If false, they start an empty cluster.
  rebuild: false
  # If rebuild is true, this lets a new cluster start empty while the bucket has no archive yet. Set
  # it only for the first installation.
  firstInstallation: false
  # Flags for `kvctl backup record`, without the leading "--", such as `retention: 168h`.
  flags: {}
  # The default requests are 100m and 256Mi; see `resources`.
  resources: {}
# The name of a backup file on the volume backup.claim, from which a new installation is restored.
# The file is ignored if any member has data. Otherwise the first pod waits until you run
# `balsa approve-restore` in it. While this is set, recorder.rebuild has no effect.
restore: ""
# If true, a new installation waits until you upload a snapshot, and is restored from it. Unlike
# `restore`, this needs no shared volume.
restoreFromUpload: false

# A NetworkPolicy that restricts who may connect. It opens the peer port only to members and read
# replicas. Your cluster needs a network plugin that enforces policies.
networkPolicy:
  # With rootPassword and without TLS, you must set this to true or false, because a password does
  # not close the peer port. Otherwise null means false.
  enabled: null
  # Who may connect to the client port besides the chart's own pods, in the format of a policy's
  # `from`. The default allows all pods in this namespace. Clients that connect through a load
  # balancer need an ipBlock.
  clients:
    - podSelector: {}
  # Who may connect to the metrics port, in the same format. The default allows all pods.
  metrics:
    - namespaceSelector: {}
  # What the pods may connect to besides each other, in the format of a policy's `egress`. The
  # default allows everything. If you restrict it, allow at least DNS and the recorder's bucket.
  egress:
    - {}

# serviceMonitor and prometheusRule need the Prometheus Operator. Set `labels` to the labels by
# which your Prometheus selects such objects.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s
prometheusRule:
  enabled: false
  labels: {}

# Labels that are added to all objects and pods.
commonLabels: {}

# The security contexts of all pods and of their containers. Set a field to null to remove it. On
# OpenShift, remove runAsUser, runAsGroup and fsGroup.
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

# These are added to the pods of members and read replicas.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []
extraContainers: []
extraInitContainers: []

# The probes of members and read replicas. Each accepts Kubernetes' fields for timing and
# thresholds.
startupProbe: {enabled: true, periodSeconds: 2, failureThreshold: 900}
livenessProbe: {enabled: true, timeoutSeconds: 10, failureThreshold: 6}
readinessProbe: {enabled: true, periodSeconds: 3, timeoutSeconds: 3}

# A member sizes its caches and queues from limits.memory, or else from requests.memory, and needs
# at least 128Mi (docs/operations/limits.md).
# For a resource that has neither a request nor a limit, the chart
# requests 200m of CPU or 512Mi of memory.
resources: {}

# These settings apply to all pods, except that the scale-down hook ignores priorityClassName.
podLabels: {}
podAnnotations: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
# The affinity of the members' pods. In an anti-affinity rule, select the label
# `app.kubernetes.io/component: member`, so that the rule does not also match the chart's other
# pods.
affinity: {}
clusterDomain: cluster.local
