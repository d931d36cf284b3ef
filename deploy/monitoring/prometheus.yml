# Written by `python -m tools.monitoring_files`; do not edit by hand.
rule_files: [alerts.yml]
scrape_configs:
  - job_name: streambus
    metrics_path: /metrics
    scrape_interval: 15s
    static_configs: [{targets: ["127.0.0.1:9192"]}]
  - job_name: streambus-groups
    metrics_path: /metrics/kafka
    scrape_interval: 15s
    static_configs: [{targets: ["127.0.0.1:9192"]}]
  - job_name: streambus-connect
    scrape_interval: 15s
    static_configs: [{targets: []}]  # each `streambus connect run --http` address
