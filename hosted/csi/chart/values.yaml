# The shared disk, by a path that is the same on every node. Required.
device: ""
# Format the disk, once, if it is blank. The path must be below /dev/disk/by-id.
format: false
# Use the existing volume with this UUID. It needs the feature `quotas`.
uuid: ""
# The most mounts of a new volume: one or two for each node. It cannot be raised later.
clients: 256
# Further arguments of `outrider mkfs`, such as --lease-ms=2000.
mkfsOptions: []
# Fence dead nodes with SCSI-3 or NVMe persistent reservations. `false` does not turn them off.
reservations: false
# Servers whose node is off for good, as slot: "ID". An event of the slot's new pod has the ID.
fenced: {}

# The labels of the nodes that have the disk. A claim keeps those that it was created with.
nodeSelector: {}
kubeletDir: /var/lib/kubelet
# Each node keeps the mount and its program below this directory, which must not be `noexec`.
# Do not change it while mounts run.
stateDir: /var/lib/outrider

# Default: localhost/outrider:VERSION, the name in the OCI archive.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

server:
  # Each needs a node of its own, and one is enough to serve. With 0, servers run outside the
  # cluster, and `uuid` is required.
  replicas: 2
  # A multiple of 10. Server N listens on this port of its node, plus N.
  port: 7000
  # Further arguments of `outrider server`.
  options: []
  tolerations: []
  # Servers and mounts take no limits: throttling costs leases, and a mount container that is
  # killed for its memory breaks the claims of its node.
  requests: {cpu: 100m, memory: 64Mi}

# A change here reaches a node when its mount pod is replaced.
mount:
  # Further mount options.
  options: []
  # Allow pods with user namespaces. Needs Linux 6.12.
  idmap: false
  # The SELinux label of all claims, such as system_u:object_r:container_file_t:s0.
  seLinuxContext: ""
  requests: {cpu: 100m, memory: 256Mi}

node:
  # Let kubelet give all files of a claim to a pod's fsGroup, and not only the top directory.
  # The pods of a node whose mount container has died must then be deleted.
  recursiveFsGroup: false
  requests: {cpu: 10m, memory: 32Mi}

controller:
  # How long a deleted claim stays in the trash.
  trashTime: 24h
  # With less free space on the volume, the oldest entries expire early. 0 turns that off.
  trashMinFreePercent: 10
  tolerations: []
  requests: {cpu: 10m, memory: 32Mi}

# The controller verifies the volume every 30 days, and adds missing checksums.
scrub:
  enabled: true
  # Further arguments of `outrider scrub`, such as --rate=100M.
  options: []

# The controller runs `outrider snapshot auto`. The volume needs the feature `snapshots`.
autoSnapshots:
  enabled: false
  # Its arguments, such as --hourly=48. They change the schedule that is stored on the volume. An
  # omitted one never shortens the history. Only with --public can pods read the snapshots.
  options: []

# VolumeSnapshots, and claims that are cloned from them or from other claims.
snapshots:
  # Gives the volume the feature `snapshots`, which cannot be undone. Each VolumeSnapshot, and each
  # clone of a claim, briefly pauses the writers of all claims. VolumeSnapshots also need their
  # CRDs and the snapshot controller, which the chart does not install.
  enabled: false
  # Create a VolumeSnapshotClass with the name of the StorageClass, and with Velero's label.
  class: false
  # The most snapshots that a namespace can have of one claim. Each can come to hold as much space
  # as the claim's size.
  perClaim: 64
  # A VolumeSnapshot or a clone of a claim fails if it is not finished in this time.
  deadline: 4h

storageClass:
  create: true
  # Default: the release's name.
  name: ""
  default: false
  reclaimPolicy: Delete
  # Strings: `mode` of a new claim (default "0777"), `bytesPerInode` (default "16384"),
  # `trashTime` (default: the controller's), and `enforceReadWriteOnce` (default "true").
  parameters: {}
  # `ro`. Also `noexec`, `nodev`, `nosuid` and `noatime`, which a container runtime may clear.
  mountOptions: []

metrics:
  # Serve Prometheus metrics, without authentication. Servers and mounts use ports of the node.
  enabled: false
  # Listen on [::] instead of 0.0.0.0.
  ipv6: false
  serverPort: 9476
  mountPort: 9477
  driverPort: 9478
  # Objects for the Prometheus Operator, and the labels by which it selects them.
  podMonitor: false
  prometheusRule: false
  labels: {}
