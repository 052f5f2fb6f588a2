# Scrape configuration for compose/observability.yaml. The labels role and gid identify each Raft group; the dashboard
# and the alerts rely on them.
global:
  scrape_interval: 10s
  scrape_timeout: 5s
  evaluation_interval: 10s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: raftkv
    static_configs:
      - targets: ["controller-0:9000", "controller-1:9000", "controller-2:9000"]
        labels: {role: controller, gid: "0"}
      - targets: ["shardkv1-0:9000", "shardkv1-1:9000", "shardkv1-2:9000"]
        labels: {role: shardkv, gid: "1"}
      - targets: ["shardkv2-0:9000", "shardkv2-1:9000", "shardkv2-2:9000"]
        labels: {role: shardkv, gid: "2"}
      - targets: ["coordinator-0:9000", "coordinator-1:9000", "coordinator-2:9000"]
        labels: {role: coordinator, gid: "1"}
    # The optional third group (scale.yaml). Until its host names resolve, it has no targets, so none is reported as down.
    dns_sd_configs:
      - names: [shardkv3-0, shardkv3-1, shardkv3-2]
        type: A
        port: 9000
    relabel_configs:
      - source_labels: [__meta_dns_name]
        regex: (shardkv(\d+)-\d+)\.?
        target_label: instance
        replacement: $1:9000
      - source_labels: [__meta_dns_name]
        regex: shardkv(\d+)-\d+\.?
        target_label: gid
      - source_labels: [__meta_dns_name]
        regex: shardkv\d+-\d+\.?
        target_label: role
        replacement: shardkv
