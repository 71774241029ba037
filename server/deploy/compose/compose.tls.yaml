# Adds TLS to compose.yaml, with the certificates in ./certs. See "Compose" in docs/ops/deploy.md.
x-node: &node
  environment:
    LOCKSTEP_TLS_CA: /etc/lockstep/ca.crt
    LOCKSTEP_TLS_CERT: /etc/lockstep/node.crt
    LOCKSTEP_TLS_KEY: /etc/lockstep/node.key
  volumes: ["./lockstep.tls.toml:/etc/lockstep.toml:ro", "./certs/node:/etc/lockstep:ro"]

services:
  node1: *node
  node2: *node
  node3: *node
  init: *node
  proxy:
    command: [proxy, --listen=0.0.0.0:7410, --tls-deny-list=/etc/lockstep/denied]
    environment:
      LOCKSTEP_TLS_CA: /etc/lockstep/ca.crt
      LOCKSTEP_TLS_CERT: /etc/lockstep/proxy.crt
      LOCKSTEP_TLS_KEY: /etc/lockstep/proxy.key
    volumes: ["./certs/proxy:/etc/lockstep:ro"]
