# A minimal Prometheus configuration for sq. List the HTTP address of every broker.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: sq
    static_configs:
      - targets: ["127.0.0.1:9080"]
