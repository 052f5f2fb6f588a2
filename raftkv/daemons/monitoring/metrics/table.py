"""The table of all metrics: name, type, labels, daemon roles and HELP text.

Both /metrics and docs/reference/metrics.md are generated from it.
"""

from __future__ import annotations

from typing import NamedTuple

ALL = ("controller", "shardkv", "coordinator")
NODE = ("node",)
RECONCILER = ("reconciler",)
"""The controllers' leader, in a cluster of nodes."""
COUNTER = "counter"
GAUGE = "gauge"
HISTOGRAM = "histogram"


class Metric(NamedTuple):
    """One metric. Daemons of its `roles` show it from their start on, even if nothing has happened yet."""

    name: str
    kind: str
    help: str
    labels: tuple[str, ...] = ()
    roles: tuple[str, ...] = ALL


METRICS = (
    Metric("raftkv_build_info", GAUGE, "Always 1; labels identify the daemon.", ("version", "role", "gid", "replica")),
    Metric("raftkv_ready", GAUGE, "1 if /readyz returns 200, otherwise 0."),
    Metric(
        "raftkv_tls_certificate_expiry_timestamp_seconds", GAUGE,
        "Unix time at which the daemon's TLS certificate expires, or its CA if that is earlier; +Inf without TLS.",
    ),
    Metric("raftkv_connections", GAUGE, "Open incoming connections from clients and other replicas."),
    Metric(
        "raftkv_requests_total", COUNTER, "Completed requests; outcome is ok or the error name.",
        ("verb", "outcome"),
    ),
    Metric(
        "raftkv_request_duration_seconds", HISTOGRAM,
        "Request latency from arrival to response, including long polls (config, watch) and lock waits.", ("verb",),
    ),
    Metric("raftkv_loop_lag_seconds", HISTOGRAM, "Event-loop lag (timer delay), sampled twice a second."),
    Metric("raftkv_log_lines_lost_total", COUNTER, "Log lines dropped because standard error did not accept them."),
    Metric("raftkv_auth_mode", GAUGE, "1 for the mode in this replica's user table (off, trial or on).", ("mode",)),
    Metric("raftkv_auth_table_num", GAUGE, "Number of this replica's user table; 0 if there has never been a user."),
    Metric("raftkv_auth_refusals_total", COUNTER, "Requests that lacked a permission, including those in trial mode."),
    Metric("raftkv_auth_failed_logins_total", COUNTER, "Logins with a wrong user name, secret or cluster key."),
    Metric(
        "raftkv_unauthenticated_connections", GAUGE, "Connections in their TLS handshake or not logged in yet.",
    ),
    Metric(
        "raftkv_unauthenticated_evictions_total", COUNTER,
        "Unauthenticated connections closed because they exceeded their shared connection or memory limit.",
    ),
    Metric("raftkv_audit_records_omitted_total", COUNTER, "Refusals and failed logins beyond the audit rate limit."),
    Metric("raftkv_audit_records_lost_total", COUNTER, "Audit records dropped because --audit-log was not writable."),
    Metric("raftkv_wal_fsync_duration_seconds", HISTOGRAM, "Latency of write-ahead log writes, including fsync."),
    Metric("raftkv_wal_append_bytes_total", COUNTER, "Bytes appended to the write-ahead log."),
    Metric("raftkv_wal_disk_bytes", GAUGE, "Size of the write-ahead log files."),
    Metric("raftkv_disk_free_bytes", GAUGE, "Free space on the file system of the data directory."),
    Metric("raftkv_engine_flush_duration_seconds", HISTOGRAM, "Duration of engine flushes before log compaction."),
    Metric("raftkv_engine_checkpoint_duration_seconds", HISTOGRAM, "Time to create a checkpoint for a snapshot."),
    Metric("raftkv_engine_keys", GAUGE, "Estimated rows in the storage engine, including sessions and other metadata."),
    Metric("raftkv_engine_table_bytes", GAUGE, "Size of the storage engine's live table files."),
    Metric(
        "raftkv_engine_cache_misses_total", COUNTER,
        "Rows and scans that threads have prefetched, and blocking reads that have waited for the disk.", ("read",),
    ),
    Metric("raftkv_engine_miss_duration_seconds", HISTOGRAM, "Latency of these misses.", ("read",)),
    Metric("raftkv_engine_parked_requests", GAUGE, "Requests and log entries that wait for their rows."),
    Metric("raftkv_storage_damaged", GAUGE, "1 if a file is damaged and the replica must be replaced, otherwise 0."),
    Metric("raftkv_storage_checked_bytes_total", COUNTER, "Bytes read by scrubs, and to verify snapshots and backups."),
    Metric("raftkv_wal_doubtful", GAUGE, "1 until the group has restored a damaged end of the log, otherwise 0."),
    Metric("raftkv_scrubs_total", COUNTER, "Scrubs that reached a verdict."),
    Metric("raftkv_scrub_age_seconds", GAUGE, "Time since a scrub reached a verdict, or since the daemon started."),
    Metric("raftkv_snapshots_sent_total", COUNTER, "Snapshots sent to other replicas, including partial transfers."),
    Metric("raftkv_snapshots_installed_total", COUNTER, "Snapshots installed on this replica."),
    Metric("raftkv_raft_term", GAUGE, "Current Raft term."),
    Metric("raftkv_raft_is_leader", GAUGE, "1 if this replica is the leader of its group, otherwise 0."),
    Metric("raftkv_raft_has_leader", GAUGE, "1 if this replica knows its group's leader, otherwise 0."),
    Metric("raftkv_raft_leader_changes_seen_total", COUNTER, "Leader changes seen by this replica."),
    Metric("raftkv_raft_log_entries", GAUGE, "Entries in the Raft log, excluding compacted entries."),
    Metric("raftkv_raft_commit_index", GAUGE, "Index of the last entry known to be committed."),
    Metric("raftkv_raft_applied_index", GAUGE, "Index of the last applied entry."),
    Metric(
        "raftkv_raft_proposals_committed_total", COUNTER,
        "Entries committed, excluding those in the log at startup or covered by a snapshot.",
    ),
    Metric(
        "raftkv_raft_proposals_applied_total", COUNTER,
        "Entries applied, excluding those in the log at startup or covered by a snapshot; an entry holds up to "
        "1,024 commands.",
    ),
    Metric("raftkv_raft_proposals_pending", GAUGE, "Commands waiting to be logged, committed or applied."),
    Metric(
        "raftkv_raft_proposals_failed_total", COUNTER,
        "Commands that were not logged, or whose outcome is unknown to this replica.",
    ),
    Metric(
        "raftkv_raft_peer_lag_entries", GAUGE, "Leader's entries that the peer has not acknowledged.", ("peer",)
    ),
    Metric(
        "raftkv_config_num", GAUGE, "Latest configuration number known to this replica; 0 if there is none.",
        roles=("shardkv", "coordinator"),
    ),
    Metric(
        "raftkv_backup_age_seconds", GAUGE, "Age of the last complete backup in cluster time; -1 if there is none.",
        roles=("controller",),
    ),
    Metric(
        "raftkv_continuous_backup_lag_seconds", GAUGE,
        "Age of the latest time that the continuous backup can restore, or of that backup until its first full backup "
        "is complete; -1 if there is no continuous backup.",
        roles=("controller",),
    ),
    Metric(
        "raftkv_continuous_backup_live", GAUGE,
        "1 if the continuous backup's follower has reported within 30 s, otherwise 0.",
        roles=("controller",),
    ),
    Metric(
        "raftkv_continuous_backup_oldest_timestamp_seconds", GAUGE,
        "Earliest Unix time that the continuous backup can restore; 0 if there is none.",
        roles=("controller",),
    ),
    Metric(
        "raftkv_continuous_backup_latest_timestamp_seconds", GAUGE,
        "Latest Unix time that the continuous backup can restore; 0 if there is none.",
        roles=("controller",),
    ),
    Metric("raftkv_controller_config_num", GAUGE, "Latest configuration number.", roles=("controller",)),
    Metric(
        "raftkv_controller_shards", GAUGE, "Shards assigned to each group in the latest configuration.", ("group",),
        ("controller",),
    ),
    Metric(
        "raftkv_sessions", GAUGE, "Client sessions in memory: one per recently active client and shard.",
        roles=("controller", "shardkv"),
    ),
    Metric("raftkv_shards_serving", GAUGE, "Shards that the group serves.", roles=("shardkv",)),
    Metric("raftkv_shards_importing", GAUGE, "Shards being copied from another group.", roles=("shardkv",)),
    Metric(
        "raftkv_shards_frozen", GAUGE, "Shards stored but not served, during a migration or restore.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_trail_bytes", GAUGE,
        "Size of the shards' trails, which name the changed rows until the continuous backup has stored them.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_migrations", GAUGE, "Incoming migrations in progress, including the release phase; leader only.",
        roles=("shardkv",),
    ),
    Metric("raftkv_migrations_waiting", GAUGE, "Incoming migrations that are blocked.", roles=("shardkv",)),
    Metric("raftkv_migration_age_seconds", GAUGE, "Age of the oldest incoming migration.", roles=("shardkv",)),
    Metric(
        "raftkv_migration_bytes_total", COUNTER, "Bytes of keys and values migrated to the group by this replica.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_migration_outgoing_bytes", GAUGE, "Estimated size of the shards that have yet to leave; leader only.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_migration_duration_seconds", HISTOGRAM, "Duration of incoming migrations completed by this replica.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_txn_open", GAUGE, "Open transactions: in progress (coordinator) or prepared (shardkv).",
        roles=("shardkv", "coordinator"),
    ),
    Metric(
        "raftkv_txn_commits_total", COUNTER,
        "Commit requests handled by this replica; way is one_group (shardkv) or coordinated; outcome is committed, "
        "aborted or failed (the response carried no decision).",
        ("way", "outcome"), ("shardkv", "coordinator"),
    ),
    Metric("raftkv_locks_held", GAUGE, "Keys explicitly locked by transactions.", roles=("shardkv",)),
    Metric("raftkv_lock_waiters", GAUGE, "Requests waiting for a lock.", roles=("shardkv",)),
    Metric(
        "raftkv_watchers", GAUGE, "Waiting polls of watchers, of waiters for named locks, and of blocking commands.",
        roles=("shardkv",),
    ),
    Metric("raftkv_watch_changes_total", COUNTER, "Changes sent to watchers.", roles=("shardkv",)),
    Metric(
        "raftkv_watch_gaps_total", COUNTER,
        "Polls whose position this replica couldn't continue from. If it keeps rising, raise --watch-history-bytes.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_redis_blocked_clients", GAUGE, "Redis clients of this daemon in a blocking command, such as BLPOP.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_redis_oversized_commands_total", COUNTER,
        "Redis commands, transactions and scripts refused because they handle too much data at once.",
        roles=("shardkv",),
    ),
    Metric(
        "raftkv_requeued_elements_total", COUNTER,
        "Elements of blocking pops put back while this replica led; cause is disconnected (the client had gone) or "
        "unacknowledged (the delivery was not confirmed, so the job may run twice).",
        ("cause",), ("shardkv",),
    ),
    Metric(
        "raftkv_dropped_elements_total", COUNTER,
        "Elements of blocking pops that could not be put back, because their key had changed its type.",
        roles=("shardkv",),
    ),
    Metric("raftkv_nodes", GAUGE, "Nodes that are up, unknown, silent, dead or leaving.", ("state",), RECONCILER),
    Metric(
        "raftkv_group_missing_replicas", GAUGE,
        "Healthy voters that a group lacks, or all of them if it has no leader; group is a gid, controller, "
        "coordinator, or coordinator-2 and so on.",
        ("group",), RECONCILER,
    ),
    Metric("raftkv_repair_enabled", GAUGE, "0 after `raftkv-ctl repair off`, otherwise 1.", roles=RECONCILER),
    Metric("raftkv_repair_paused", GAUGE, "1 while too many nodes are silent, otherwise 0.", roles=RECONCILER),
    Metric("raftkv_repair_delay_seconds", GAUGE, "Downtime after which a replica is replaced.", roles=RECONCILER),
    Metric(
        "raftkv_reconciler_waits", GAUGE, "Steps in progress or blocked, which `raftkv-ctl nodes` lists.",
        roles=RECONCILER,
    ),
    Metric(
        "raftkv_reconciler_decisions_total", COUNTER, "Placement and policy changes committed by this process.",
        roles=RECONCILER,
    ),
    Metric("raftkv_node_ready", GAUGE, "1 if the node's /readyz returns 200, otherwise 0.", roles=NODE),
    Metric("raftkv_node_daemon_up", GAUGE, "1 if the daemon responds to its node, otherwise 0.", ("role", "gid"), NODE),
    Metric("raftkv_node_daemon_restarts_total", COUNTER, "Crashes, hangs and failed starts.", ("role", "gid"), NODE),
    Metric(
        "raftkv_node_contact_age_seconds", GAUGE, "Time since the controllers responded, or since the node started.",
        roles=NODE,
    ),
    Metric("raftkv_node_free_bytes", GAUGE, "Free space on the file system of the data directory.", roles=NODE),
    Metric(
        "raftkv_node_kept_directories", GAUGE, "Damaged or unknown directories that the node keeps; counts up to 16.",
        roles=NODE,
    ),
)  # fmt: skip

PROCESS_METRICS = (
    Metric("process_cpu_seconds_total", COUNTER, "User and system CPU time of the process."),
    Metric("process_max_fds", GAUGE, "Maximum number of open file descriptors."),
    Metric("process_open_fds", GAUGE, "Number of open file descriptors."),
    Metric("process_resident_memory_bytes", GAUGE, "Resident memory size."),
    Metric("process_start_time_seconds", GAUGE, "Process start time, in seconds since the Unix epoch."),
    Metric("process_virtual_memory_bytes", GAUGE, "Virtual memory size."),
)
"""The metrics that prometheus_client adds automatically, on systems with a /proc."""
