# Prometheus alerting rules for RaftKV.
groups:
  - name: raftkv
    rules:
      - alert: RaftKVNoLeader
        # Also fires if all daemons of a group are down, or if a group in the shard map has no scrape targets.
        expr: >-
          max by (role, gid) (
            raftkv_raft_is_leader
            or 0 * up{job="raftkv"}
            or 0 * label_replace(label_replace(raftkv_controller_shards, "gid", "$1", "group", "(.+)"), "role", "shardkv", "", "")
          ) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.role }} group {{ $labels.gid }} has no leader and is unavailable"
          action: "Run raftkv-ctl status to see which replicas are down or partitioned"

      - alert: RaftKVMemberDown
        expr: up{job="raftkv"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.role }}, group {{ $labels.gid }}) is not responding"
          action: "The group stays available while a majority is up. Check the daemon's log, then restart it with the same data directory"

      - alert: RaftKVNotReady
        expr: raftkv_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.role }}, group {{ $labels.gid }}) is not ready"
          action: "Request /readyz?verbose from the daemon to see which check fails"

      - alert: RaftKVReplicaDamaged
        expr: raftkv_storage_damaged == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has a damaged file"
          action: "Run raftkv-ctl verify to check the other replicas, then replace this one, preferably on another disk"

      - alert: RaftKVScrubOverdue
        expr: raftkv_scrub_age_seconds > 7 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not completed a scrub for a week"
          action: "Search the daemon's log for 'scrub', or raise --scrub-bytes-per-s"

      - alert: RaftKVCertificateExpiring
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the TLS certificate of {{ $labels.instance }}, or its CA, has {{ $value | humanizeDuration }} left"
          action: "Run raftkv-ctl status to see which file expires. Renew the certificate, and restart any daemon that doesn't reload it"

      - alert: RaftKVFailedLogins
        expr: rate(raftkv_auth_failed_logins_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "logins keep failing at {{ $labels.instance }}"
          action: "Find the user and the address in the audit log. A client may still use a replaced secret"

      - alert: RaftKVAuditRecordsLost
        expr: increase(raftkv_audit_records_lost_total[15m]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped audit records"
          action: "Check the disk or the reader of the --audit-log file"

      - alert: RaftKVFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, role, gid, le) (rate(raftkv_wal_fsync_duration_seconds_bucket[5m])))
          > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "p99 WAL fsync latency is {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          action: "Every write waits for an fsync. Check for other I/O on the disk"

      - alert: RaftKVDiskLow
        expr: >-
          raftkv_disk_free_bytes < 2 ^ 30 + clamp_max(raftkv_engine_table_bytes, 2 ^ 31) + raftkv_engine_table_bytes / 10
          or raftkv_node_free_bytes < 2 ^ 30
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "the disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B free"
          action: "Delete keys or other files, enlarge the disk, or add a group on other machines"

      - alert: RaftKVDiskFilling
        expr: predict_linear(raftkv_disk_free_bytes[1h], 12 * 3600) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "at the present rate, the disk of {{ $labels.instance }} is full within 12 hours"
          action: "Find out what is growing. Delete keys or other files, enlarge the disk, or add a group on other machines"

      - alert: RaftKVMigrationStuck
        expr: max by (gid) (raftkv_migrations_waiting) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "shard migration to group {{ $labels.gid }} is stuck"
          action: "Run raftkv-ctl status to see what the migration is waiting for"

      - alert: RaftKVJobsRequeued
        expr: sum by (gid) (increase(raftkv_requeued_elements_total{cause="unacknowledged"}[15m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "group {{ $labels.gid }} has requeued jobs that may have been delivered, so they may run twice"
          action: "Search the group's logs for 'requeued' to see the keys"

      - alert: RaftKVJobsDropped
        expr: sum by (gid) (increase(raftkv_dropped_elements_total[15m])) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "group {{ $labels.gid }} has dropped jobs that it could not requeue"
          action: "Search the group's logs for 'dropped' to see the keys, and find the client that overwrote them"

      - alert: RaftKVOversizedCommands
        # One refusal leaves the window before the alert fires. A stuck scheduler keeps retrying.
        expr: sum(increase(raftkv_redis_oversized_commands_total[15m])) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: "Redis commands keep being refused for their size, so a job scheduler may be stuck"
          action: "Search the logs for 'oversized' to see the client, and shrink its backlog as in raftkv manual collections#backlogs"

      - alert: RaftKVBackupTooOld
        # Ignore controllers that are not ready: a partitioned or lagging controller reports a stale age.
        expr: max(raftkv_backup_age_seconds unless on (instance) raftkv_ready == 0) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last backup is {{ $value | humanizeDuration }} old"
          action: "Check the last line of the backup job's output, or run raftkv-ctl backup"

      - alert: RaftKVNoBackup
        expr: max(raftkv_backup_age_seconds) < 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "the cluster has never been backed up"
          action: "Schedule a nightly raftkv-ctl backup"

      - alert: RaftKVContinuousBackupBehind
        expr: >-
          max(raftkv_continuous_backup_lag_seconds unless on (instance) raftkv_ready == 0
          unless on (instance) (raftkv_continuous_backup_live == 1 and raftkv_continuous_backup_latest_timestamp_seconds == 0)) > 300
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "the continuous backup lacks the writes of the last {{ $value | humanizeDuration }}"
          action: "Start the follower, raftkv-ctl backup PLACE --follow, or read its log if it is running. To end the continuous backup, run raftkv-ctl backup --unfollow"

      - alert: RaftKVContinuousBackupIncomplete
        expr: >-
          max((raftkv_continuous_backup_lag_seconds unless on (instance) raftkv_ready == 0)
          and on (instance) (raftkv_continuous_backup_live == 1 and raftkv_continuous_backup_latest_timestamp_seconds == 0)) > 300
        for: 0s
        labels: {severity: warning}
        annotations:
          summary: "the continuous backup began {{ $value | humanizeDuration }} ago, but its first full backup isn't complete yet"
          action: "Wait for the full backup, unless the follower's log shows an error"

      # The remaining alerts are for clusters of nodes. Only the controllers' leader exports the cluster-wide metrics.
      - alert: RaftKVNodeSilent
        expr: max(sum by (instance) (raftkv_nodes{state=~"silent|dead"})) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} node(s) have stopped reporting to the controllers"
          action: "Run raftkv-ctl nodes to see which. Restart each one, or decommission it if it is lost"

      - alert: RaftKVNodeNotReady
        expr: raftkv_node_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "the node at {{ $labels.instance }} is not ready"
          action: "Run raftkv-ctl nodes, or request /readyz?verbose from the node, to see the cause"

      - alert: RaftKVDaemonRestarting
        expr: increase(raftkv_node_daemon_restarts_total[1h]) >= 3
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "the {{ $labels.role }} daemon of group {{ $labels.gid }} keeps crashing or hanging on {{ $labels.instance }}"
          action: "Search the node's log for 'will be restarted' to see the cause"

      - alert: RaftKVGroupDegraded
        # The range bridges the gap in the series when the controllers change their leader.
        expr: max by (group) (max_over_time(raftkv_group_missing_replicas[1m])) > 0
        for: 2m
        labels: {severity: info}
        annotations:
          summary: "group {{ $labels.group }} lacks {{ $value }} healthy replica(s)"
          action: "Run raftkv-ctl nodes to follow the repair"

      - alert: RaftKVRepairOverdue
        # ALERTS_FOR_STATE is the time since which the group has been degraded. The 15 minutes are for copying a replica.
        expr: >-
          time() - max by (group) (ALERTS_FOR_STATE{alertname="RaftKVGroupDegraded"})
          > scalar(max(max_over_time(raftkv_repair_delay_seconds[1m]))) + 15 * 60
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "group {{ $labels.group }} is still degraded 15 minutes after the repair delay"
          action: "Run raftkv-ctl nodes to see what blocks the repair. It may need another node, or more free space"

      - alert: RaftKVRepairPaused
        expr: max(raftkv_repair_paused) == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "repair is paused because too many nodes are silent"
          action: "Check the network and the silent nodes. Decommission those that are lost"

      - alert: RaftKVRepairOff
        expr: max(max_over_time(raftkv_repair_enabled[1m])) == 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "repair has been off for 6 hours"
          action: "Run raftkv-ctl repair on when the maintenance is over"
