# Scrapes a cluster that uses TLS and API keys (docs/guides/monitoring.md). Paths are relative to
# this file. Put the cluster's ca.pem here, and an API key with the role `read` in prometheus.key.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # One job per cluster. The alerts and the dashboard expect its name to start with "timeball".
  - job_name: timeball
    scheme: https
    tls_config:
      ca_file: ca.pem
    authorization:
      credentials_file: prometheus.key
    # Every node, by an address in its certificate; not a load balancer.
    static_configs:
      - targets: ["10.0.0.1:7001", "10.0.0.2:7001", "10.0.0.3:7001"]

  # Workers that run with `--health :9400`. The alerts would take a job named "timeball…" for nodes.
  - job_name: workers
    static_configs:
      - targets: ["10.0.1.1:9400", "10.0.1.2:9400"]
    # In Docker Compose or Kubernetes, find every replica by its service's name instead:
    # dns_sd_configs:
    #   - {names: [timeball-workers], type: A, port: 9400}
