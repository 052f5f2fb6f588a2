# For `promtool test rules`: the alerts that wait for hours. Evaluating a day in steps of 10 s would take most of a minute.
rule_files: [../../compose/alerts.yml]
evaluation_interval: 5m
tests:
  - interval: 4m
    name: no backup for a day
    input_series:
      - series: raftkv_backup_age_seconds{role="controller", instance="controller-0:9000"}
        values: -1x400
    alert_rule_test:
      - {eval_time: 25h, alertname: RaftKVNoBackup}
      - eval_time: 26h10m
        alertname: RaftKVNoBackup
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the cluster has never been backed up"
              action: "Schedule a nightly raftkv-ctl backup"

  - interval: 30s
    name: repair stays off
    input_series:
      - {series: 'raftkv_repair_enabled{instance="a"}', values: 1x19 0x800}
    alert_rule_test:
      - {eval_time: 6h5m, alertname: RaftKVRepairOff}
      - eval_time: 6h15m
        alertname: RaftKVRepairOff
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "repair has been off for 6 hours"
              action: "Run raftkv-ctl repair on when the maintenance is over"
