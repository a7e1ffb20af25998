image:
  # Required: your build of the Dockerfile.
  repository: ""
  # A quoted string. Defaults to the chart's version.
  tag: ""
  pullPolicy: IfNotPresent
  # Such as [{ name: registry }].
  pullSecrets: []

# The number of nodes in each zone. To lower it, also name the nodes in `drain`.
nodesPerZone: 1
# The nodes that an upgrade may take out of the cluster, such as [ringkv-a-1, ringkv-b-1, ringkv-c-1].
drain: []

# Each of the three zones is a StatefulSet. `topologyZone` is your provider's name for it, and `nodes` overrides `nodesPerZone`.
# Without `topologyZone`, the scheduler chooses, and never lets two of these zones share one of the provider's.
zones:
  a: { topologyZone: "" }
  b: { topologyZone: "" }
  c: { topologyZone: "" }
# The label that holds a machine's zone.
topologyKey: topology.kubernetes.io/zone

# The keys of a `kvctl apply` file, such as replication_factor, planned_nodes and planned_data_size.
cluster: {}
# Create the cluster closed to clients, until `kvctl restore` or `kvctl mirror` has filled it. An existing cluster is not changed.
filling: false
# The cluster's settings, such as repair_after or grace. A setting that you omit keeps its current value.
settings: {}
# Weights by node name. A node that you omit keeps its current weight.
weights: {}
# The nodes' settings, such as log_format or value_bytes_max.
config: {}

persistence:
  size: 100Gi
  storageClass: ""

# A node sizes its caches from the memory limit, and its threads from the CPU request.
resources:
  requests: { cpu: "1", memory: 2Gi }
  limits: { memory: 2Gi }

nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

podSecurityContext:
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
# Omit those IDs, because the platform assigns them. This is detected on OpenShift.
assignedUserIds: false

clusterDomain: cluster.local
# Further names that clients use, such as a load balancer's.
hostNames: []

service:
  type: ClusterIP
  annotations: {}

redis:
  enabled: false
  port: 6379

# Without cert-manager, the chart's Jobs create the CA, and issue and renew the certificates.
certManager:
  enabled: false
  # An issuer whose CA serves only this cluster. By default, the chart creates one.
  issuerRef: {}
  duration: 2160h

# These two need the Prometheus Operator.
podMonitor:
  enabled: false
  labels: {}
alerts:
  enabled: false
  labels: {}

backup:
  enabled: false
  schedule: "17 2 * * *"
  # s3://BUCKET/PREFIX, or /backups together with `claimName`.
  target: ""
  # A PersistentVolumeClaim to mount at /backups.
  claimName: ""
  # A Secret with the variables AWS_*.
  envSecret: ""
  # A Secret whose key `backup.key` encrypts the backups.
  keySecret: ""
  # A Secret whose key `token` may read all keys. By default, the admin token is used.
  tokenSecret: ""
  # The flags of `kvctl backup prune`. Without any, all backups are kept.
  keep: [--keep-last=3, --keep-daily=7, --keep-weekly=4]
  # A backup takes up to about 512Mi for each CPU.
  resources:
    requests: { cpu: 500m, memory: 2Gi }
    limits: { cpu: "2", memory: 2Gi }

jobs:
  resources:
    requests: { cpu: 50m, memory: 64Mi }
    limits: { memory: 512Mi }
