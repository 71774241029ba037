# See "Kubernetes" in docs/ops/deploy.md. Set `image.repository`, and either the TLS Secrets and `admins`, or `insecure`.

image:
  repository: lockstep
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The Kubernetes cluster's DNS domain. It is part of the nodes' addresses, so it cannot change later.
clusterDomain: cluster.local

tls:
  # Names of Secrets with the keys ca.crt, tls.crt and tls.key. The pods reload them without a restart.
  nodeSecret: ""
  proxySecret: ""
  # Fingerprints from `lockstep cert show --fingerprint`.
  denyList: []
# Run without TLS. Every pod that can reach the nodes then controls the cluster.
insecure: false
# Principals that are always cluster admins, such as "cert:ops". TLS needs at least one.
admins: []

networkPolicy:
  # Admit only the nodes to the peer port, and only this release and `clients` to the other ports.
  enabled: false
  # NetworkPolicy peers, such as {namespaceSelector: {matchLabels: {team: shop}}}. Include Prometheus.
  clients: []

init:
  # Create the cluster on `helm install`. Tools that use `helm template` treat every sync as an install,
  # so with those, disable this as soon as the cluster is up.
  enabled: true

node:
  # After the install, change this by one at a time, together with `lockstep members`.
  replicas: 3
  # The cell count can never change.
  cells: 8
  # Threads per node, at most one per cell. Request a CPU for each. A change applies only to new volumes.
  # With null, a node chooses by its host's cores, which suits only dedicated hosts.
  shards: 1
  storage:
    size: 10Gi
    # Defaults to the default StorageClass.
    className: ""
  # The path of tuning/deploy/seccomp.json on the hosts, relative to the kubelet's seccomp directory.
  # It allows io_uring. Without it, the nodes use the runtime's default profile and epoll.
  seccompProfile: ""
  # TOML to append to the configuration, such as a [backup] table. Extend tls, listen and cluster with dotted keys.
  config: ""
  # Sources of environment variables, such as a Secret with the AWS credentials for backups.
  envFrom: []
  serviceAccountName: ""
  # Avoid a CPU limit: throttling causes elections.
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # DoNotSchedule enforces the spread, and ScheduleAnyway only prefers it.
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
  # More arguments for `lockstep proxy`.
  args: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  spread: {zones: ScheduleAnyway, hosts: ScheduleAnyway}
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
