# Three nodes and a proxy on one host, without TLS. See "Compose" in docs/ops/deploy.md.
name: lockstep

x-container: &container
  image: ${LOCKSTEP_IMAGE:-lockstep}
  # The default is a local build, which must not be confused with a public image of the same name.
  pull_policy: never
  read_only: true
  cap_drop: [ALL]
  security_opt: [no-new-privileges]
  environment:
    LOCKSTEP_ENDPOINTS: node1:7400,node2:7400,node3:7400

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  tmpfs: [/tmp]

services:
  node1:
    <<: *node
    hostname: node1
    volumes: ["node1:/var/lib/lockstep", "./lockstep.toml:/etc/lockstep.toml:ro"]
    # The dashboard.
    ports: ["127.0.0.1:7402:7402"]
  node2:
    <<: *node
    hostname: node2
    volumes: ["node2:/var/lib/lockstep", "./lockstep.toml:/etc/lockstep.toml:ro"]
  node3:
    <<: *node
    hostname: node3
    volumes: ["node3:/var/lib/lockstep", "./lockstep.toml:/etc/lockstep.toml:ro"]

  proxy:
    <<: *container
    command: [proxy, --listen=0.0.0.0:7410, --hosts=proxy, --insecure]
    restart: unless-stopped
    ports: ["127.0.0.1:7410:7410"]

  # The profile keeps this out of `up`. After the loss of all volumes, it would grant locks that are still held.
  init:
    <<: *container
    command: [init, --timeout=2m]
    profiles: [init]

volumes:
  node1:
  node2:
  node3:
