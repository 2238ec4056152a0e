# Number of brokers: 3 or more. Raise it at any time. Before you lower it, run `corelog cluster remove` for the highest numbers.
replicas: 3

image:
  # Build it from broker/deploy/Dockerfile, and push it to your registry.
  repository: corelog
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The Secret whose entry `cluster.key` is the file from `corelogd init`. Empty: RELEASE-key.
keySecret: ""
# 32 hexadecimal digits. Empty: derived from the namespace and the release. The volumes belong to this id, so change it
# only for a restore.
clusterId: ""

# Cores of each broker, and so its shards. They are also the container's CPU limit.
cores: 2
memory: 2Gi
# The pod's request for CPU. Empty: all its cores. A kubelet with `cpuManagerPolicy: static` then reserves them, and each
# shard is pinned to one. On other nodes, and with a lower request such as 500m, the shards are not pinned.
cpuRequest: ""
# Reserves some of those cores for the topics that name a pool, as in `fast: 1`. At least one core must be left.
pools: {}

ioUring:
  # false: the brokers use threads, which need no change on the nodes.
  # true: each node needs the profile below, and `LimitMEMLOCK=infinity` in the unit of its container runtime.
  enabled: false
  # Where broker/deploy/seccomp.json lies on the nodes, below /var/lib/kubelet/seccomp.
  seccompProfile: corelog.json

storage:
  size: 100Gi
  # It must provide ext4 or XFS. Empty: the default class.
  className: ""

bucket:
  # For tiered storage and backups, such as s3://company/corelog. The cluster attaches it automatically. Brokers that have
  # lost all their volumes then wait, instead of forming an empty cluster.
  url: ""
  # true: if all brokers are empty, restore the newest restore point. This happens once for each clusterId, so set a new one.
  restore: false
  # Credentials. One of the following two is enough.
  # A Secret whose entries become environment variables, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secret: ""
  # An existing service account for the pods, to which your provider has given a role.
  serviceAccount: ""

# Further settings, by the names of their environment variables: for example CORELOG_KAFKA_AUTO_CREATE_TOPICS: "false".
# Write each value as a string. A change restarts the brokers, one after the other.
env: {}

# A pod that is told to stop waits this long at most, while a quorum still needs its broker.
stopWaitSeconds: 900

# true: no two brokers run on one node. Set it to false only for a trial.
oneBrokerPerNode: true
nodeSelector: {}
tolerations: []
podAnnotations: {}
podLabels: {}
priorityClassName: ""

# Further volumes of the pods and their mounts in the broker's container, such as a shared file system for a file:// bucket.
extraVolumes: []
extraVolumeMounts: []

networkPolicy:
  # A second barrier beside the login: only pods of this namespace and of those below may connect.
  enabled: false
  namespaces: []

clusterDomain: cluster.local
