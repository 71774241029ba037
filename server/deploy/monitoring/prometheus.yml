# An example configuration. Without TLS, remove `scheme`, `tls_config` and `authorization`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: lockstep
    scheme: https
    tls_config: {ca_file: /etc/lockstep/ca.crt}
    # For the metrics of namespaces. See docs/ops/monitoring.md.
    authorization: {credentials_file: /etc/lockstep/prometheus.token}
    static_configs:
      - targets: ["db1.example.com:7402", "db2.example.com:7402", "db3.example.com:7402"]
        labels: {cluster: prod}
  - job_name: lockstep-proxy
    scheme: https
    tls_config: {ca_file: /etc/lockstep/ca.crt}
    static_configs:
      - targets: ["edge1.example.com:7410"]
        labels: {cluster: prod}
