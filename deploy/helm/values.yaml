# The number of nodes: 1, or at least 3. Lower it by one at a time, and change nothing else in that upgrade.
nodes: 3

image:
  repository: localhost/thrifty
  # Empty stands for the chart's version.
  tag: ""
  # Names of secrets for a private registry.
  pullSecrets: []

tls:
  # Without TLS, every pod that can reach the ring can read and change all keys.
  enabled: true
  # The secret with the folder `node` of `storectl tls init`. Empty stands for the StatefulSet's name and `-node`.
  secret: ""

# The volume of each node. Kubernetes refuses to change these later.
storage:
  size: 10Gi
  # Empty stands for the cluster's default.
  className: ""

# A CronJob that runs `storectl backup --one-moment`.
backup:
  # When it runs, as in "0 3 * * *". Empty stands for never.
  schedule: ""
  # The name of a PersistentVolumeClaim of yours. It needs room for two backups.
  claim: ""
  # The folder there. Each ring needs its own, also one that was restored from these backups.
  folder: backup
  # With TLS: the secret with the folder `admin` of `storectl tls init`. Empty stands for the nodes' own secret.
  secret: ""

# How long a node may take to open its data, before Kubernetes restarts it.
startupSeconds: 3600
# How long a stopping node keeps serving, so that its clients can move to the others.
drainSeconds: 5

# Further host names at which HTTP clients call the ring, such as that of an ingress.
allowHosts: []
clusterDomain: cluster.local

# Further variables of `storeserver --help`, as in `THRIFTY_REMOVE_AFTER: 30m`.
env: {}

# These go into the pods as they are.
resources: {}
nodeSelector: {}
tolerations: []
affinity: {}
podAnnotations: {}
