# See docs/ops/kubernetes.md. Set `image.repository`, and either `tls` and `admins`, or `insecure`.

image:
  repository: lockstep
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The Kubernetes cluster's DNS domain. It is part of the nodes' addresses, so it cannot change later.
clusterDomain: cluster.local
# Listen on IPv6 instead of IPv4. Set this only if IPv6 is the primary address family of your pods and Services.
ipv6: false

# For every pod and container, including those of Jobs. Your keys are merged with these, and null removes a key.
podSecurityContext:
  runAsNonRoot: true
  # On OpenShift, set these three to null. Elsewhere, the pods need an fsGroup to use their volumes and TLS keys.
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  # `node.seccompProfile` overrides this for the nodes and their checks.
  seccompProfile: {type: RuntimeDefault}
containerSecurityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

tls:
  # Names of Secrets with the keys ca.crt, tls.crt and tls.key. The pods reload them without a restart.
  nodeSecret: ""
  proxySecret: ""
  # Alternatively, let cert-manager create the Secrets.
  certManager:
    # Such as {kind: Issuer, name: lockstep}. It must allow URI names, and fill in ca.crt.
    issuerRef: {}
    # The cluster's name in all certificates, including those of clients.
    cluster: ""
    # More names for the proxies, such as that of a load balancer.
    proxyHosts: []
  # The name of your ConfigMap with the key `denied`, which may be empty. TLS needs it, also with cert-manager.
  # All nodes share one key, and so do all proxies, so follow "Deny a certificate" in the guide.
  denyListConfigMap: ""
# Run without TLS. Every pod that can reach the nodes then controls the cluster.
insecure: false
# Principals that are always cluster admins, such as "cert:ops". TLS needs at least one.
admins: []

networkPolicy:
  # Admit only the nodes to the peer port, and only this release and `clients` to the other ports.
  # Like the nodes that it protects, the policy stays until you delete it with kubectl, even if you disable this again.
  enabled: false
  # NetworkPolicy peers, such as {namespaceSelector: {matchLabels: {team: shop}}}. Include Prometheus.
  clients: []

backup:
  # An existing ReadWriteMany claim, which every node mounts at /backups.
  claim: ""
  # Alternatively, s3://BUCKET/PREFIX/.
  url: ""
  interval: 1h
  keep: 24

# Run `lockstep init` in a Job. This needs a backup location that outlives the namespace: after the loss of all volumes,
# only its backups keep the Job from creating a second cluster, which would grant locks that are still held.
initJob: false

# The Jobs that check a new image and configuration, and then replace the outdated nodes.
roll:
  # With false, a node gets a change only when its pod is deleted, and without a check.
  enabled: true
  # For all nodes together. Allow a minute for each, and give Helm a longer --timeout.
  timeoutSeconds: 900
  # Needs a POSIX shell and utilities, curl, and a kubectl within one minor version of your cluster.
  image: docker.io/alpine/kubectl:1.34.2
  resources:
    requests: {cpu: 100m, memory: 64Mi}
  # A check takes the following from its group instead.
  podLabels: {}
  podAnnotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

# Objects for the Prometheus Operator.
monitoring:
  podMonitor: false
  # A Secret with the key `token`. Scrapes need it for the metrics of namespaces, unless `insecure` is set.
  tokenSecret: ""
  # The rules cover every cluster that a Prometheus scrapes, so enable them in only one release.
  rules: false
  # The labels by which your Prometheus selects these objects.
  labels: {}
  # The URL of your copy of the repository, ending in a slash.
  runbookPrefix: ""

# The cell count can never change.
cells: 8
# Each cell's quota for sessions, locks and values. With 0, it follows from `node.resources`.
cellMemoryMib: 0

# Each group is a StatefulSet. A name has up to 12 lower-case letters and digits. An entry can override any key of `node`.
groups:
  - name: a
# The group on which the cluster was created or restored. Keep this value after you remove that group.
initialGroup: a

# The defaults for all groups. A change restarts the nodes, one at a time.
node:
  # Kubernetes refuses to change this for an existing group. See "Resize a group" in the guide.
  replicas: 3
  # Threads per node, at most one per cell. Request a CPU for each. A change applies only to new volumes.
  # With null, a node chooses by its host's cores, which suits only dedicated hosts.
  shards: 1
  # Fixed for the life of a group.
  storage:
    size: 10Gi
    # Defaults to the default StorageClass.
    className: ""
  # The path of server/deploy/seccomp.json on the hosts, relative to the kubelet's seccomp directory.
  # It allows io_uring. Without it, the nodes use the runtime's default profile and epoll.
  seccompProfile: ""
  # TOML to append to the configuration, such as a [timing] table. Extend tls, listen, backup and cluster with dotted keys.
  config: ""
  # Sources of environment variables, such as a Secret with the AWS credentials for backups.
  envFrom: []
  serviceAccountName: ""
  # The memory request sets the cells' quota. A CPU limit adds latency and slows handshakes.
  resources:
    requests: {cpu: 500m, memory: 2Gi}
  # DoNotSchedule requires three zones, or a host for each node of a group. ScheduleAnyway only prefers a spread.
  spread: {zones: ScheduleAnyway, hosts: DoNotSchedule}
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

proxy:
  # 0 removes the gRPC and HTTP API.
  replicas: 2
  # The id of this release's cluster, once it is initialized. The proxies then skip a pod of another cluster that has
  # taken over a node's address.
  clusterId: ""
  # More arguments for `lockstep proxy`.
  args: []
  # The memory budget is two thirds of the request.
  resources:
    requests: {cpu: 100m, memory: 768Mi}
  # DoNotSchedule requires two zones or hosts.
  spread: {zones: ScheduleAnyway, hosts: ScheduleAnyway}
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
