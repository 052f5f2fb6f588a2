# When somebody should look, for Prometheus.
groups:
  - name: raftkv
    rules:
      - alert: RaftKVNoLeader
        # A daemon that is down says nothing. It has no leader either, and nor has a group of the map that has no targets.
        expr: >-
          max by (role, gid) (
            raftkv_raft_is_leader
            or 0 * up{job="raftkv"}
            or 0 * label_replace(label_replace(raftkv_controller_shards, "gid", "$1", "group", "(.+)"), "role", "shardkv", "", "")
          ) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.role }} group {{ $labels.gid }} has no leader: it serves nothing"
          action: "See which of its replicas are down or apart: raftkv-ctl status"

      - alert: RaftKVMemberDown
        expr: up{job="raftkv"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.role }}, group {{ $labels.gid }}) doesn't answer"
          action: "Its group goes on while a majority is up. Read the end of its log, and start it again on its data"

      - alert: RaftKVNotReady
        expr: raftkv_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} ({{ $labels.role }}, group {{ $labels.gid }}) is not ready"
          action: "Its /readyz?verbose says why"

      - alert: RaftKVCertificateExpiring
        expr: raftkv_tls_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the TLS certificate of {{ $labels.instance }}, or its CA, has {{ $value | humanizeDuration }} left"
          action: "raftkv-ctl status names the file. Renew it, and restart the daemons one at a time"

      - alert: RaftKVFsyncSlow
        expr: >-
          histogram_quantile(0.99, sum by (instance, role, gid, le) (rate(raftkv_wal_fsync_duration_seconds_bucket[5m])))
          > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "syncs of the log take {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          action: "Every write waits for them. See what else uses the disk"

      - alert: RaftKVMigrationStuck
        expr: max by (gid) (raftkv_migrations_waiting) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "shards on their way to group {{ $labels.gid }} can't go on"
          action: "raftkv-ctl status says what they wait for"

      - alert: RaftKVBackupTooOld
        # The age stands still at a controller that is partitioned or behind, and such a controller is not ready.
        expr: max(raftkv_backup_age_seconds unless on (instance) raftkv_ready == 0) > 26 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "the last backup is {{ $value | humanizeDuration }} old"
          action: "Read the last line of the job that makes backups, or type raftkv-ctl backup"

      - alert: RaftKVNoBackup
        expr: max(raftkv_backup_age_seconds) < 0
        for: 26h
        labels: {severity: warning}
        annotations:
          summary: "the cluster has never been backed up"
          action: "Have raftkv-ctl backup run every night"
