# For `promtool test rules`: what fires, and what doesn't.
rule_files: [../../compose/alerts.yml]
evaluation_interval: 10s
tests:
  - interval: 10s
    name: a group without a leader, while another has one
    input_series:
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="1", instance="shardkv1-0:9000"}
        values: 1x6 0x30
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="1", instance="shardkv1-1:9000"}
        values: 0x36
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="2", instance="shardkv2-0:9000"}
        values: 1x36
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftKVNoLeader}
      - eval_time: 3m
        alertname: RaftKVNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, role: shardkv, gid: "1"}
            exp_annotations:
              summary: "shardkv group 1 has no leader and is unavailable"
              action: "Run raftkv-ctl status to see which replicas are down or partitioned"

  - interval: 10s
    name: a group whose replicas are all down, and one of which a replica is
    input_series:
      - series: up{job="raftkv", role="shardkv", gid="1", instance="shardkv1-0:9000"}
        values: 1x6 0x30
      - series: up{job="raftkv", role="shardkv", gid="1", instance="shardkv1-1:9000"}
        values: 1x6 0x30
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="1", instance="shardkv1-0:9000"}
        values: 1x6 stale
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="1", instance="shardkv1-1:9000"}
        values: 0x6 stale
      - series: up{job="raftkv", role="shardkv", gid="2", instance="shardkv2-0:9000"}
        values: 0x36
      - series: up{job="raftkv", role="shardkv", gid="2", instance="shardkv2-1:9000"}
        values: 1x36
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="2", instance="shardkv2-1:9000"}
        values: 1x36
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftKVNoLeader}
      - eval_time: 3m
        alertname: RaftKVNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, role: shardkv, gid: "1"}
            exp_annotations:
              summary: "shardkv group 1 has no leader and is unavailable"
              action: "Run raftkv-ctl status to see which replicas are down or partitioned"

  - interval: 10s
    name: a group that has lost its targets, because the names of its containers are gone
    input_series:
      - series: raftkv_controller_shards{job="raftkv", role="controller", gid="0", instance="controller-0:9000", group="2"}
        values: 5x36
      - series: raftkv_controller_shards{job="raftkv", role="controller", gid="0", instance="controller-0:9000", group="3"}
        values: 5x36
      - series: raftkv_controller_shards{job="raftkv", role="controller", gid="0", instance="controller-1:9000", group="3"}
        values: 5x36
      - series: raftkv_raft_is_leader{job="raftkv", role="controller", gid="0", instance="controller-0:9000"}
        values: 1x36
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="2", instance="shardkv2-0:9000"}
        values: 1x36
      - series: raftkv_raft_is_leader{job="raftkv", role="shardkv", gid="3", instance="shardkv3-0:9000"}
        values: 1x6 stale
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftKVNoLeader}
      - eval_time: 3m
        alertname: RaftKVNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, role: shardkv, gid: "3"}
            exp_annotations:
              summary: "shardkv group 3 has no leader and is unavailable"
              action: "Run raftkv-ctl status to see which replicas are down or partitioned"

  - interval: 10s
    name: a member that is down, and one that isn't ready
    input_series:
      - series: up{job="raftkv", role="controller", gid="0", instance="controller-1:9000"}
        values: 1x6 0x40
      - series: raftkv_ready{job="raftkv", role="shardkv", gid="2", instance="shardkv2-1:9000"}
        values: 0x50
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftKVMemberDown}
      - {eval_time: 4m, alertname: RaftKVNotReady}
      - eval_time: 3m
        alertname: RaftKVMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: raftkv, role: controller, gid: "0", instance: "controller-1:9000"}
            exp_annotations:
              summary: "controller-1:9000 (controller, group 0) is not responding"
              action: "The group stays available while a majority is up. Check the daemon's log, then restart it with the same data directory"
      - eval_time: 6m
        alertname: RaftKVNotReady
        exp_alerts:
          - exp_labels: {severity: warning, job: raftkv, role: shardkv, gid: "2", instance: "shardkv2-1:9000"}
            exp_annotations:
              summary: "shardkv2-1:9000 (shardkv, group 2) is not ready"
              action: "Request /readyz?verbose from the daemon to see which check fails"

  - interval: 10s
    name: one disk is slow, another isn't
    input_series:
      - series: raftkv_wal_fsync_duration_seconds_bucket{role="shardkv", gid="1", instance="slow:9000", le="0.1"}
        values: 0+1x100
      - series: raftkv_wal_fsync_duration_seconds_bucket{role="shardkv", gid="1", instance="slow:9000", le="0.2"}
        values: 0+10x100
      - series: raftkv_wal_fsync_duration_seconds_bucket{role="shardkv", gid="1", instance="slow:9000", le="+Inf"}
        values: 0+10x100
      - series: raftkv_wal_fsync_duration_seconds_bucket{role="shardkv", gid="1", instance="fast:9000", le="0.1"}
        values: 0+1000x100
      - series: raftkv_wal_fsync_duration_seconds_bucket{role="shardkv", gid="1", instance="fast:9000", le="+Inf"}
        values: 0+1000x100
    alert_rule_test:
      - eval_time: 12m
        alertname: RaftKVFsyncSlow
        exp_alerts:
          - exp_labels: {severity: warning, role: shardkv, gid: "1", instance: "slow:9000"}
            exp_annotations:
              summary: "p99 WAL fsync latency is 198.9ms at slow:9000"
              action: "Every write waits for an fsync. Check for other I/O on the disk"

  - interval: 10s
    name: a move that can't go on
    input_series:
      - series: raftkv_migrations_waiting{role="shardkv", gid="2", instance="shardkv2-0:9000"}
        values: 1x60
      - series: raftkv_migrations_waiting{role="shardkv", gid="1", instance="shardkv1-0:9000"}
        values: 1x20 0x40
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftKVMigrationStuck}
      - eval_time: 8m
        alertname: RaftKVMigrationStuck
        exp_alerts:
          - exp_labels: {severity: warning, gid: "2"}
            exp_annotations:
              summary: "shard migration to group 2 is stuck"
              action: "Run raftkv-ctl status to see what the migration is waiting for"

  - interval: 1m
    name: a backup that grows old, beside a controller that hasn't heard of it
    input_series:
      - series: raftkv_backup_age_seconds{role="controller", instance="controller-0:9000"}
        values: 93000+60x30
      - series: raftkv_backup_age_seconds{role="controller", instance="controller-1:9000"}
        values: -1x30
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftKVBackupTooOld}
      - eval_time: 20m
        alertname: RaftKVBackupTooOld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the last backup is 1d 2h 10m 0s old"
              action: "Check the last line of the backup job's output, or run raftkv-ctl backup"

  - interval: 1m
    name: a partitioned controller doesn't hide an old backup
    input_series:
      - {series: 'raftkv_backup_age_seconds{instance="controller-0:9000"}', values: 93000+60x30}
      - {series: 'raftkv_ready{instance="controller-0:9000"}', values: 1x30}
      - {series: 'raftkv_backup_age_seconds{instance="controller-1:9000"}', values: 600x30}
      - {series: 'raftkv_ready{instance="controller-1:9000"}', values: 0x30}
    alert_rule_test:
      - eval_time: 20m
        alertname: RaftKVBackupTooOld
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the last backup is 1d 2h 10m 0s old"
              action: "Check the last line of the backup job's output, or run raftkv-ctl backup"

  - interval: 1m
    name: a partitioned controller has missed a new backup
    input_series:
      - {series: 'raftkv_backup_age_seconds{instance="controller-0:9000"}', values: 0+60x30}
      - {series: 'raftkv_ready{instance="controller-0:9000"}', values: 1x30}
      - {series: 'raftkv_backup_age_seconds{instance="controller-1:9000"}', values: 99000x30}
      - {series: 'raftkv_ready{instance="controller-1:9000"}', values: 0x30}
    alert_rule_test:
      - {eval_time: 20m, alertname: RaftKVBackupTooOld}

  - interval: 1m
    name: a follower stops, and the continuous backup is then ended, which a partitioned controller misses
    input_series:
      - {series: 'raftkv_continuous_backup_lag_seconds{instance="controller-0:9000"}', values: 0+60x10 -1x9}
      - {series: 'raftkv_continuous_backup_live{instance="controller-0:9000"}', values: 1 0x19}
      - {series: 'raftkv_continuous_backup_latest_timestamp_seconds{instance="controller-0:9000"}', values: 1800000000x10 0x9}
      - {series: 'raftkv_ready{instance="controller-0:9000"}', values: 1x20}
      - {series: 'raftkv_continuous_backup_lag_seconds{instance="controller-1:9000"}', values: 0+60x10 600x9}
      - {series: 'raftkv_continuous_backup_live{instance="controller-1:9000"}', values: 1 0x19}
      - {series: 'raftkv_continuous_backup_latest_timestamp_seconds{instance="controller-1:9000"}', values: 1800000000x20}
      - {series: 'raftkv_ready{instance="controller-1:9000"}', values: 1x10 0x9}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftKVContinuousBackupBehind}
      - eval_time: 6m
        alertname: RaftKVContinuousBackupBehind
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the continuous backup lacks the writes of the last 6m 0s"
              action: "Start the follower, raftkv-ctl backup PLACE --follow, or read its log if it is running. To end the continuous backup, run raftkv-ctl backup --unfollow"
      - {eval_time: 6m, alertname: RaftKVContinuousBackupIncomplete}
      - {eval_time: 12m, alertname: RaftKVContinuousBackupBehind}

  - interval: 1m
    name: the first full backup is slow, and then its follower stops
    input_series:
      - {series: 'raftkv_continuous_backup_lag_seconds{instance="controller-0:9000"}', values: 0+60x20}
      - {series: 'raftkv_continuous_backup_live{instance="controller-0:9000"}', values: 1x10 0x9}
      - {series: 'raftkv_continuous_backup_latest_timestamp_seconds{instance="controller-0:9000"}', values: 0x20}
      - {series: 'raftkv_ready{instance="controller-0:9000"}', values: 1x20}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftKVContinuousBackupIncomplete}
      - eval_time: 6m
        alertname: RaftKVContinuousBackupIncomplete
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the continuous backup began 6m 0s ago, but its first full backup isn't complete yet"
              action: "Wait for the full backup, unless the follower's log shows an error"
      - {eval_time: 6m, alertname: RaftKVContinuousBackupBehind}
      - eval_time: 12m
        alertname: RaftKVContinuousBackupBehind
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "the continuous backup lacks the writes of the last 12m 0s"
              action: "Start the follower, raftkv-ctl backup PLACE --follow, or read its log if it is running. To end the continuous backup, run raftkv-ctl backup --unfollow"
      - {eval_time: 12m, alertname: RaftKVContinuousBackupIncomplete}

  - interval: 1m
    name: a certificate with 30 days and 10 minutes left, beside a daemon without TLS
    input_series:
      - {series: 'raftkv_tls_certificate_expiry_timestamp_seconds{instance="a:9000"}', values: 2592600x30}
      - {series: 'raftkv_tls_certificate_expiry_timestamp_seconds{instance="b:9000"}', values: Inf Inf Inf Inf Inf Inf Inf Inf Inf Inf}
    alert_rule_test:
      - {eval_time: 9m, alertname: RaftKVCertificateExpiring}
      - eval_time: 20m
        alertname: RaftKVCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:9000"}
            exp_annotations:
              summary: "the TLS certificate of a:9000, or its CA, has 29d 23h 50m 0s left"
              action: "Run raftkv-ctl status to see which file expires. Renew the certificate, and restart any daemon that doesn't reload it"

  - interval: 1m
    name: a client that keeps using a wrong secret, a single typo, and a gap in the audit log
    input_series:
      - {series: 'raftkv_auth_failed_logins_total{instance="a:9000"}', values: 0+60x30}
      - {series: 'raftkv_auth_failed_logins_total{instance="b:9000"}', values: 0x10 3x20}
      - {series: 'raftkv_audit_records_lost_total{instance="a:9000"}', values: 0x10 7x30}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftKVFailedLogins}
      - eval_time: 25m
        alertname: RaftKVFailedLogins
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:9000"}
            exp_annotations:
              summary: "logins keep failing at a:9000"
              action: "Find the user and the address in the audit log. A client may still use a replaced secret"
      - eval_time: 15m
        alertname: RaftKVAuditRecordsLost
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:9000"}
            exp_annotations:
              summary: "a:9000 has dropped audit records"
              action: "Check the disk or the reader of the --audit-log file"
      - {eval_time: 35m, alertname: RaftKVAuditRecordsLost}

  - interval: 1m
    name: jobs requeued after a crash or a disconnect, and a dropped job
    input_series:
      - {series: 'raftkv_requeued_elements_total{gid="1", cause="unacknowledged"}', values: 0x10 2x30}
      - {series: 'raftkv_requeued_elements_total{gid="2", cause="disconnected"}', values: 0+1x40}
      - {series: 'raftkv_dropped_elements_total{gid="2"}', values: 0x10 1x30}
    alert_rule_test:
      - eval_time: 15m
        alertname: RaftKVJobsRequeued
        exp_alerts:
          - exp_labels: {severity: warning, gid: "1"}
            exp_annotations:
              summary: "group 1 has requeued jobs that may have been delivered, so they may run twice"
              action: "Search the group's logs for 'requeued' to see the keys"
      - eval_time: 15m
        alertname: RaftKVJobsDropped
        exp_alerts:
          - exp_labels: {severity: warning, gid: "2"}
            exp_annotations:
              summary: "group 2 has dropped jobs that it could not requeue"
              action: "Search the group's logs for 'dropped' to see the keys, and find the client that overwrote them"
      - {eval_time: 35m, alertname: RaftKVJobsRequeued}
      - {eval_time: 35m, alertname: RaftKVJobsDropped}

  - interval: 1m
    name: one oversized command, and later one every ten minutes
    input_series:
      - {series: 'raftkv_redis_oversized_commands_total{gid="1"}', values: 0x4 1x34 2x9 3x9 4x9 5x30}
    alert_rule_test:
      - {eval_time: 18m, alertname: RaftKVOversizedCommands}
      - {eval_time: 26m, alertname: RaftKVOversizedCommands}
      - eval_time: 65m
        alertname: RaftKVOversizedCommands
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Redis commands keep being refused for their size, so a job scheduler may be stuck"
              action: "Search the logs for 'oversized' to see the client, and shrink its backlog as in raftkv manual collections#backlogs"
      - {eval_time: 90m, alertname: RaftKVOversizedCommands}

  - interval: 1m
    name: a damaged replica, and a scrub that never completes
    input_series:
      - {series: 'raftkv_storage_damaged{instance="a:9000"}', values: 0x10 1x30}
      - {series: 'raftkv_scrub_age_seconds{instance="a:9000"}', values: 604200+60x40}
    alert_rule_test:
      - {eval_time: 9m, alertname: RaftKVReplicaDamaged}
      - eval_time: 20m
        alertname: RaftKVReplicaDamaged
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:9000"}
            exp_annotations:
              summary: "a:9000 has a damaged file"
              action: "Run raftkv-ctl verify to check the other replicas, then replace this one, preferably on another disk"
      - {eval_time: 9m, alertname: RaftKVScrubOverdue}
      - eval_time: 20m
        alertname: RaftKVScrubOverdue
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:9000"}
            exp_annotations:
              summary: "a:9000 has not completed a scrub for a week"
              action: "Search the daemon's log for 'scrub', or raise --scrub-bytes-per-s"

  - interval: 30s
    name: a repair is overdue after the configured delay, across a leader change, unless the group recovers
    input_series:
      - {series: 'raftkv_group_missing_replicas{instance="a", group="1"}', values: 1x20 stale}
      - {series: 'raftkv_group_missing_replicas{instance="b", group="1"}', values: _x22 1x80}
      - {series: 'raftkv_group_missing_replicas{instance="a", group="2"}', values: 1x20 stale}
      - {series: 'raftkv_group_missing_replicas{instance="b", group="2"}', values: _x22 1x20 0x60}
      - {series: 'raftkv_repair_delay_seconds{instance="a"}', values: 1200x20 stale}
      - {series: 'raftkv_repair_delay_seconds{instance="b"}', values: _x22 1200x80}
    alert_rule_test:
      - {eval_time: 1m, alertname: RaftKVGroupDegraded}
      - eval_time: 30m
        alertname: RaftKVGroupDegraded
        exp_alerts:
          - exp_labels: {severity: info, group: "1"}
            exp_annotations:
              summary: "group 1 lacks 1 healthy replica(s)"
              action: "Run raftkv-ctl nodes to follow the repair"
      - {eval_time: 34m, alertname: RaftKVRepairOverdue}
      - eval_time: 37m
        alertname: RaftKVRepairOverdue
        exp_alerts:
          - exp_labels: {severity: critical, group: "1"}
            exp_annotations:
              summary: "group 1 is still degraded 15 minutes after the repair delay"
              action: "Run raftkv-ctl nodes to see what blocks the repair. It may need another node, or more free space"

  - interval: 30s
    name: silent and dead nodes, and repair that is paused
    input_series:
      - {series: 'raftkv_nodes{instance="a", state="up"}', values: 5x9 3x10}
      - {series: 'raftkv_nodes{instance="a", state="silent"}', values: 0x9 1x10}
      - {series: 'raftkv_nodes{instance="a", state="dead"}', values: 0x9 1x10}
      - {series: 'raftkv_repair_paused{instance="a"}', values: 0x9 1x10}
    alert_rule_test:
      - {eval_time: 4m, alertname: RaftKVNodeSilent}
      - eval_time: 8m
        alertname: RaftKVNodeSilent
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "2 node(s) have stopped reporting to the controllers"
              action: "Run raftkv-ctl nodes to see which. Restart each one, or decommission it if it is lost"
      - {eval_time: 4m, alertname: RaftKVRepairPaused}
      - eval_time: 8m
        alertname: RaftKVRepairPaused
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "repair is paused because too many nodes are silent"
              action: "Check the network and the silent nodes. Decommission those that are lost"

  - interval: 1m
    name: low and filling disks, a node that is not ready, and a daemon that keeps restarting
    input_series:
      - {series: 'raftkv_disk_free_bytes{instance="small"}', values: 2147483648x200}
      - {series: 'raftkv_engine_table_bytes{instance="small"}', values: 0x200}
      - {series: 'raftkv_disk_free_bytes{instance="large"}', values: 2147483648x200}
      - {series: 'raftkv_engine_table_bytes{instance="large"}', values: 21474836480x200}
      - {series: 'raftkv_disk_free_bytes{instance="filling"}', values: 100000000000-200000000x200}
      - {series: 'raftkv_node_ready{instance="n1"}', values: 1x5 0x20}
      - {series: 'raftkv_node_daemon_restarts_total{instance="n1", role="shardkv", gid="1"}', values: 0x5 1+1x20}
    alert_rule_test:
      - eval_time: 5m
        alertname: RaftKVDiskLow
        exp_alerts:
          - exp_labels: {severity: critical, instance: large}
            exp_annotations:
              summary: "the disk of large has only 2GiB free"
              action: "Delete keys or other files, enlarge the disk, or add a group on other machines"
      - {eval_time: 30m, alertname: RaftKVDiskFilling}
      - eval_time: 70m
        alertname: RaftKVDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, instance: filling}
            exp_annotations:
              summary: "at the present rate, the disk of filling is full within 12 hours"
              action: "Find out what is growing. Delete keys or other files, enlarge the disk, or add a group on other machines"
      - {eval_time: 10m, alertname: RaftKVNodeNotReady}
      - eval_time: 20m
        alertname: RaftKVNodeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations:
              summary: "the node at n1 is not ready"
              action: "Run raftkv-ctl nodes, or request /readyz?verbose from the node, to see the cause"
      - {eval_time: 7m, alertname: RaftKVDaemonRestarting}
      - eval_time: 15m
        alertname: RaftKVDaemonRestarting
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, role: shardkv, gid: "1"}
            exp_annotations:
              summary: "the shardkv daemon of group 1 keeps crashing or hanging on n1"
              action: "Search the node's log for 'will be restarted' to see the cause"
