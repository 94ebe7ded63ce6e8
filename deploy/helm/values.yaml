# The number of nodes: 1, or at least 3. Lower it by one at a time, and change nothing else in that upgrade.
nodes: 3

image:
  repository: localhost/thrifty
  # Empty stands for the chart's version. To upgrade from 0.8.0 or older, stop all pods first:
  # see docs/operate/upgrades.md.
  tag: ""
  # Names of secrets for a private registry.
  pullSecrets: []

tls:
  # Without TLS, every pod that can reach the ring can read and change all keys.
  enabled: true
  # accept, prefer or require. A running ring takes them in this order, one for each upgrade, and in reverse to disable
  # TLS. The first two still serve clients without TLS. Move the clients while the mode is prefer.
  mode: require
  # The secret with the directory `node` of `storectl tls init`. Empty stands for the StatefulSet's name and `-node`.
  secret: ""

zones:
  # Spreads the pods over the zones, and tells each node its zone. The storage class needs `WaitForFirstConsumer`.
  # Kubernetes 1.35 and later copy the label topology.kubernetes.io/zone from the machine to the pod, unless the feature
  # gate PodTopologyLabelsAdmission is off. A pod without that label doesn't start: "missing value for THRIFTY_ZONE".
  enabled: false
  # Volumes can't change their zone. If they are spread unevenly, as they may be in an existing ring or after a shrink,
  # a restarted pod stays pending unless this is ScheduleAnyway.
  whenUnsatisfiable: DoNotSchedule

# The volume of each node. Kubernetes refuses to change these later.
storage:
  size: 10Gi
  # Empty stands for the cluster's default.
  className: ""

# A CronJob that runs `storectl backup --one-moment`.
backup:
  # When it runs, as in "0 3 * * *". Empty stands for never.
  schedule: ""
  # The schedule's time zone, as in Europe/Berlin. Empty stands for that of the cluster's controller.
  timeZone: ""
  # A backup that is pending or runs for longer fails, so that the next one can start.
  deadlineSeconds: 43200
  # The name of a PersistentVolumeClaim of yours. It needs room for two backups.
  claim: ""
  # The directory there. Each ring needs its own, also one that was restored from these backups.
  folder: backup
  # With TLS: the secret with the directory `admin` of `storectl tls init`. Empty stands for the nodes' own secret.
  secret: ""
  # These go into the backup's pod. It shares only `nodeSelector` and `tolerations` with the nodes.
  resources: {}
  affinity: {}
  podAnnotations: {}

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
