"""Renders a daemon's HTTP endpoints /livez, /readyz and /metrics (`--metrics-listen`).

Each response is built on request from the meters and the daemon's current state. This module must never modify the
daemon. It is imported only when metrics are enabled, because prometheus_client is slow to import.
"""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Any

from raftkv import __version__
from raftkv.daemons.controller.role import ControllerRole
from raftkv.daemons.coordinator.role import CoordinatorRole
from raftkv.daemons.daemon import OPENING, Daemon
from raftkv.daemons.monitoring.histogram import Histogram
from raftkv.daemons.monitoring.metrics.exposition import Labels, metrics_handler, probe_answer
from raftkv.daemons.monitoring.metrics.http_server import Answer, HttpServer
from raftkv.daemons.monitoring.metrics.meters import MeteredEngine, Meters
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.logs import audit_log, lines_lost
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.daemons.shardkv.term import Totals
from raftkv.daemons.unformed import ROLE_REQUESTS
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import TxnState
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.errors import BY_CODE, NotLeader
from raftkv.protocol.messages import Verb
from raftkv.protocol.node_records import GroupState
from raftkv.protocol.users import Mode


class MetricsServer:
    """The HTTP listener of one daemon. It listens before the store is opened, so that probes are answered meanwhile."""

    def __init__(self, options: DaemonOptions, meters: Meters) -> None:
        self._options = options
        self._daemon: Daemon | None = None
        self._meters = meters
        self._metrics = metrics_handler(self._values)
        self._http = HttpServer({"/livez": self._livez, "/readyz": self._readyz, "/metrics": self._metrics})

    async def listen(self, address: str) -> None:
        """Begin to answer. Raise OSError if the address can't be used."""
        await self._http.listen(*parse_address(address))
        self._meters.loop.start()

    def watch(self, daemon: Daemon) -> None:
        """Report on this daemon from now on."""
        self._daemon = daemon

    def close(self) -> None:
        self._meters.loop.stop()
        self._http.close()

    def _livez(self, query: str) -> Answer:
        """Answer whether the process is alive.

        The answer itself shows that the event loop runs. A store that fails ends the process; until then the answer
        reports the failure.
        """
        has_failed = self._daemon is not None and self._daemon.serving and self._daemon.store.wal.ended
        return probe_answer([("loop", None), ("store", "the log has failed" if has_failed else None)], query)

    def _readyz(self, query: str) -> Answer:
        return probe_answer([OPENING] if self._daemon is None else list(self._daemon.readiness()), query)

    def _values(self) -> dict[str, Any]:
        if self._daemon is None:
            return _identity(self._options, is_ready=False)
        return DaemonCollector(self._daemon, self._meters).values()


class DaemonCollector:
    """The values of one daemon's metrics.

    Before the daemon has started, there are only the metrics that say who it is and that it isn't ready.
    """

    def __init__(self, daemon: Daemon, meters: Meters) -> None:
        self._daemon = daemon
        self._meters = meters

    def values(self) -> dict[str, Any]:
        daemon = self._daemon
        options = daemon.options
        values = _identity(options, is_ready=all(problem is None for _, problem in daemon.readiness()))
        if daemon.serving:
            expiry = options.certificate_expiry
            values["raftkv_tls_certificate_expiry_timestamp_seconds"] = math.inf if expiry is None else expiry.unix_s
            values |= self._requests() | self._access() | self._storage() | self._raft() | self._role()
        return values

    def _requests(self) -> dict[str, Any]:
        totals: dict[Labels, float] = {}
        durations: dict[Labels, Histogram] = {}
        of_role = {kind.verb for kind in ROLE_REQUESTS[self._daemon.options.role]}
        of_role.discard(Verb.INSPECT)  # too rare for a series of zeros
        known = {*of_role, Verb.STATUS, Verb.TRANSFER, Verb.HEALTH, Verb.USERS}
        for number, meter in self._meters.requests.verbs.items():
            if number not in known and not meter.count:
                continue
            verb = _VERBS.get(number, "unknown")
            durations[verb,] = meter
            refused = dict(meter.refused)
            totals[verb, "ok"] = meter.count - sum(refused.values())
            for code, count in refused.items():
                outcome = _outcome(code)  # several codes may be "other"
                totals[verb, outcome] = totals.get((verb, outcome), 0) + count
        return {
            "raftkv_connections": self._daemon.connections,
            "raftkv_requests_total": totals,
            "raftkv_request_duration_seconds": durations,
            "raftkv_loop_lag_seconds": self._meters.loop.lags,
            "raftkv_log_lines_lost_total": lines_lost(),
        }

    def _access(self) -> dict[str, Any]:
        logins, strangers = self._daemon.logins, self._daemon.strangers
        return {
            "raftkv_auth_mode": {(mode.name.lower(),): mode == logins.table.mode for mode in Mode},
            "raftkv_auth_table_num": logins.table.num,
            "raftkv_auth_refusals_total": logins.refusals,
            "raftkv_auth_failed_logins_total": logins.failed_logins,
            "raftkv_unauthenticated_connections": 0 if strangers is None else strangers.count,
            "raftkv_unauthenticated_evictions_total": 0 if strangers is None else strangers.evicted,
            "raftkv_audit_records_omitted_total": logins.audit.omitted,
            "raftkv_audit_records_lost_total": lines_lost(audit_log),
        }

    def _storage(self) -> dict[str, Any]:
        store, meters = self._daemon.store, self._meters
        engine = store.engine
        assert isinstance(engine, MeteredEngine)
        replica, member = self._daemon.replica, self._daemon.member
        misses = {}
        if replica is not None:
            misses = {("prefetched",): replica.prefetcher.fetches, ("blocking",): replica.prefetcher.blocking_reads}
        free = {}
        with suppress(OSError):
            free["raftkv_disk_free_bytes"] = store.free_bytes()
        return free | {
            "raftkv_wal_fsync_duration_seconds": meters.disk.syncs,
            "raftkv_wal_append_bytes_total": meters.disk.appended_bytes,
            "raftkv_wal_disk_bytes": store.wal.bytes_on_disk + store.kept_log.bytes_on_disk,
            "raftkv_engine_flush_duration_seconds": meters.engine.flushes,
            "raftkv_engine_checkpoint_duration_seconds": meters.engine.checkpoints,
            "raftkv_engine_keys": engine.estimated_keys,
            "raftkv_engine_table_bytes": engine.table_bytes,
            "raftkv_engine_cache_misses_total": {labels: times.count for labels, times in misses.items()},
            "raftkv_engine_miss_duration_seconds": misses,
            "raftkv_engine_parked_requests": 0 if replica is None else len(replica.prefetcher.parked),
            "raftkv_storage_damaged": store.integrity.damage is not None,
            "raftkv_storage_checked_bytes_total": store.integrity.read_bytes,
            "raftkv_wal_doubtful": store.wal.is_doubtful,
            "raftkv_scrubs_total": 0 if member is None else member.scrub.passes,
            "raftkv_scrub_age_seconds": 0 if member is None else member.scrub.age_s,
            "raftkv_snapshots_sent_total": 0 if replica is None else replica.snapshots.sent,
            "raftkv_snapshots_installed_total": 0 if replica is None else replica.snapshots.installed,
        }

    def _raft(self) -> dict[str, Any]:
        replica = self._daemon.replica
        raft = None if replica is None else replica.raft
        peers = {} if raft is None or raft.role != "leader" else raft.peer_progress()
        return {
            "raftkv_raft_term": raft.term if raft else 0,
            "raftkv_raft_is_leader": raft is not None and raft.role == "leader",
            "raftkv_raft_has_leader": raft is not None and raft.leader is not None,
            "raftkv_raft_leader_changes_seen_total": replica.elections.leader_changes if replica else 0,
            "raftkv_raft_log_entries": raft.last_index - raft.start_index if raft else 0,
            "raftkv_raft_commit_index": raft.commit_index if raft else 0,
            "raftkv_raft_applied_index": replica.applied_index if replica else 0,
            "raftkv_raft_proposals_committed_total": replica.committed_entries if replica else 0,
            "raftkv_raft_proposals_applied_total": replica.applied_entries if replica else 0,
            "raftkv_raft_proposals_pending": replica.writes.pending if replica else 0,
            "raftkv_raft_proposals_failed_total": replica.writes.failed if replica else 0,
            "raftkv_raft_peer_lag_entries": {
                (str(raft.membership.replica_id_of(peer)),): max(0, raft.last_index - match)
                for peer, (match, *_) in peers.items()
                if raft
            },
        }

    def _role(self) -> dict[str, Any]:
        role, machine = self._daemon.role, self._daemon.machine
        if isinstance(machine, ShardMapMachine):
            return _controller(machine) | (_reconciler(role) if isinstance(role, ControllerRole) else {})
        if isinstance(machine, KvMachine):
            gateway = self._daemon.gateway
            return _shardkv(self._daemon, machine) | {
                "raftkv_redis_blocked_clients": 0 if gateway is None else gateway.blocked_clients,
                "raftkv_redis_oversized_commands_total": 0 if gateway is None else gateway.oversized_commands,
            }
        return _coordinator(role if isinstance(role, CoordinatorRole) else None)


def _identity(options: DaemonOptions, *, is_ready: bool) -> dict[str, Any]:
    build = (__version__, options.role, str(options.gid), str(options.replica))
    return {"raftkv_build_info": {build: 1}, "raftkv_ready": is_ready}


def _controller(machine: ShardMapMachine) -> dict[str, Any]:
    owners, groups = (machine.latest.owners, machine.latest.groups) if machine.latest is not None else ((), {})
    follower = machine.follower
    lag_ms = follower.lag_ms(machine.cluster_time_ms)
    return {
        "raftkv_controller_config_num": machine.config_num,
        "raftkv_backup_age_seconds": -1 if machine.backup_age_ms is None else machine.backup_age_ms / 1000,
        "raftkv_continuous_backup_lag_seconds": -1 if lag_ms is None else lag_ms / 1000,
        "raftkv_continuous_backup_live": follower.is_live(machine.cluster_time_ms),
        "raftkv_continuous_backup_oldest_timestamp_seconds": follower.coverage.oldest_unix_ms / 1000,
        "raftkv_continuous_backup_latest_timestamp_seconds": follower.coverage.latest_unix_ms / 1000,
        "raftkv_controller_shards": {(str(gid),): owners.count(gid) for gid in groups},
        "raftkv_sessions": machine.sessions_in_memory,
    }


def _reconciler(role: ControllerRole) -> dict[str, Any]:
    try:
        overview = None if role.leader is None else role.leader.reconciler.overview()
    except NotLeader:
        overview = None
    if overview is None:
        return {}
    policy, states = overview.policy, [node.state for node in overview.nodes]
    return {
        "raftkv_nodes": {(state,): states.count(state) for state in ("up", "unknown", "silent", "dead", "leaving")},
        "raftkv_group_missing_replicas": {
            (group.id.label,): max(0, policy.replicas - group.healthy)
            for group in overview.groups
            if group.state is not GroupState.FORMING
        },
        "raftkv_repair_enabled": policy.repairs,
        "raftkv_repair_paused": overview.is_paused,
        "raftkv_repair_delay_seconds": policy.repair_after_ms / 1000,
        "raftkv_reconciler_waits": len(overview.waits),
        "raftkv_reconciler_decisions_total": role.totals.decisions,
    }


def _shardkv(daemon: Daemon, machine: KvMachine) -> dict[str, Any]:
    role = daemon.role if isinstance(daemon.role, ShardKvRole) else None
    leader, totals = (role.leader, role.totals) if role else (None, Totals(daemon.options))
    states = [state for _, state in machine.shards.states()]
    moves, outgoing = (leader.moves.status(), leader.outgoing.status()) if leader else ([], [])
    return {
        "raftkv_config_num": machine.config_num,
        "raftkv_sessions": machine.sessions_in_memory,
        "raftkv_shards_serving": states.count(ShardState.SERVING),
        "raftkv_shards_importing": states.count(ShardState.IMPORTING),
        "raftkv_shards_frozen": sum(
            map(states.count, (ShardState.EXPORTING, ShardState.DRAINED, ShardState.RESTORING))
        ),
        "raftkv_trail_bytes": sum(shard.trail.end - shard.trail.floor for shard in machine.shards.here.values()),
        "raftkv_migrations": len(moves),
        "raftkv_migrations_waiting": sum(move["waits_for"] is not None for move in moves),
        "raftkv_migration_age_seconds": max((move["age_s"] for move in moves), default=0),
        "raftkv_migration_bytes_total": totals.copies.copied_bytes,
        "raftkv_migration_outgoing_bytes": sum(size_bytes for _, size_bytes in outgoing),
        "raftkv_migration_duration_seconds": totals.migration_durations_s,
        "raftkv_txn_open": len({each.txid for each in machine.participants.in_doubt()}),
        "raftkv_txn_commits_total": {
            ("one_group", outcome): role.commits[outcome] if role else 0
            for outcome in ("committed", "aborted", "failed")
        },
        "raftkv_locks_held": machine.participants.explicit_locks,
        "raftkv_lock_waiters": role.waiting_for_locks if role else 0,
        "raftkv_watchers": len(role.watches) if role else 0,
        "raftkv_watch_changes_total": role.watches.polls.changes_sent if role else 0,
        "raftkv_watch_gaps_total": role.watches.polls.positions_gone if role else 0,
        "raftkv_requeued_elements_total": {
            (cause,): totals.requeued[cause] for cause in ("disconnected", "unacknowledged")
        },
        "raftkv_dropped_elements_total": totals.requeued["dropped"],
    }


def _coordinator(role: CoordinatorRole | None) -> dict[str, Any]:
    return {
        "raftkv_config_num": role.config_num if role else 0,
        "raftkv_txn_open": role.open_count if role else 0,
        "raftkv_txn_commits_total": {
            ("coordinated", "committed"): role.ended[TxnState.COMMITTED] if role else 0,
            ("coordinated", "aborted"): role.ended[TxnState.ABORTED] if role else 0,
        },
    }


def _outcome(code: int) -> str:
    """Return the name that the error with this code (as it is sent) has in labels: `not_leader` for NotLeader."""
    error = BY_CODE.get(code)
    return "other" if error is None else re.sub(r"(?<!^)(?=[A-Z])", "_", error.__name__).lower()


_VERBS = {int(verb): verb.name.lower() for verb in Verb}
