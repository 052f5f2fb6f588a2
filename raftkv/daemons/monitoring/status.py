"""Builds a daemon's reply to STATUS, whose fields `protocol/replies/status.py` describes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import TYPE_CHECKING

from raftkv.protocol.replies.status import (
    HealthReply,
    MembershipStatus,
    PeerStatus,
    RaftStatus,
    RoleStatus,
    StatusReply,
)
from raftkv.protocol.runtime.wall_clock import wall_clock

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions
    from raftkv.daemons.replica.peers.peers import Peers
    from raftkv.daemons.replica.readiness import Check
    from raftkv.daemons.replica.replica import Replica
    from raftkv.daemons.server.access.logins import Logins
    from raftkv.daemons.server.service import Service
    from raftkv.storage.store import Store

PUBLIC_STATUS = tuple(HealthReply.__annotations__)
"""The part of the status that HEALTH shows without a login."""


@dataclass(frozen=True, slots=True)
class StatusReporter:
    """The parts of a daemon that its status describes. `started_s` is in loop time."""

    options: DaemonOptions
    store: Store
    peers: Peers
    service: Service
    logins: Logins
    pid: int
    started_s: float
    unix_time: Callable[[], float] = field(default_factory=wall_clock)

    def report(self, replica: Replica | None, checks: list[Check], of_role: RoleStatus, now_s: float) -> StatusReply:
        options, store, peers = self.options, self.store, self.peers
        identity = store.identity
        raft = None if replica is None else replica.raft
        report: StatusReply = {
            "role": options.role,
            "gid": options.gid,
            "replica": options.replica,
            "address": options.address,
            "redis": options.redis_address,
            "version": store.release.name,
            "code": options.code,
            "level": store.cluster_version.number,
            "halt": store.write_barrier.number,
            "levels": list(store.release.first),
            "pid": self.pid,
            "uptime_s": now_s - self.started_s,
            "unix_ms": int(self.unix_time() * 1000),
            "cluster_id": identity.cluster_id.hex(),
            "store_id": identity.store_id.hex(),
            "members": _addresses_by_id(options, replica, peers),
            "foreign": self.service.foreign(),
            "doubles": list(peers.inbound.claims.doubles(now_s).values()),
            "not_ready": [(name, problem) for name, problem in checks if problem is not None],
            "damaged": None if store.integrity.damage is None else store.integrity.damage.file,
            "checked_bytes": store.integrity.read_bytes,
            "auth": self.logins.status(),
            **of_role,  # type: ignore[typeddict-item]  # mypy can't tell which optional fields a role adds
            "state": "unformed" if raft is None else raft.role,
            "term": 0 if raft is None else raft.term,
            "leader": None if raft is None or raft.leader is None else peers.directory.replica_id_of(raft.leader),
            "zone": options.zone,
            "election_timeout_ms": options.election_timeout_ms,
        }
        with suppress(OSError):
            report["free_bytes"] = store.free_bytes()
        if options.certificate_expiry is not None:
            report["certificate_expiry"] = options.certificate_expiry.unix_s, options.certificate_expiry.what
        if options.supervision is not None:
            report["node_directory"] = PurePath(options.data_dir).name
        if replica is None:
            report["waits_for"] = list(peers.bootstrap.missing())
            report["admission"] = peers.bootstrap.admission
            return report
        return {**report, **_raft_status(replica, peers)}


def _raft_status(replica: Replica, peers: Peers) -> RaftStatus:
    raft = replica.raft
    now_ms = replica.now_ms()
    replica_id_of = peers.directory.replica_id_of
    followers: dict[str, PeerStatus] = {}
    if raft.role == "leader":
        behind_ms = raft.peers_behind_ms()
        progress = raft.peer_progress()
        for peer in _newest_last(replica, list(progress)):
            match, _, state, last_heard_ms = progress[peer]
            followers[str(replica_id_of(peer))] = {
                "match": match,
                "state": state,
                "last_heard_ms_ago": max(0, now_ms - last_heard_ms),
                "behind_ms": behind_ms[peer],
                "addr": peers.directory.address_of(peer),
            }
    return {
        "commit_index": raft.commit_index,
        "applied_index": replica.applied_index,
        "last_index": raft.last_index,
        "first_index": raft.first_index,
        "log_bytes": raft.log_bytes,
        "voters": sorted({replica_id_of(voter) for voter in raft.membership.voters}),
        "membership": _membership(replica, peers),
        "snapshots_installed": replica.snapshots.installed,
        "snapshot_rejections": replica.snapshots.rejections,
        "peers": followers,
    }


def _newest_last(replica: Replica, members: list[int]) -> list[int]:
    """Sort the members so that, of two with the same replica ID, the voter or else the newer one is last."""
    voters = replica.raft.membership.voters
    return sorted(members, key=lambda member: (member in voters, member))


def _addresses_by_id(options: DaemonOptions, replica: Replica | None, peers: Peers) -> dict[str, str | None]:
    if replica is None:
        return {str(peer): address for peer, address in sorted(options.peers.items())}
    membership = replica.raft.membership
    found = {
        membership.replica_id_of(member): peers.directory.address_of(member)
        for member in _newest_last(replica, list(membership.members))
    }
    return {str(replica_id): found[replica_id] for replica_id in sorted(found)}


def _membership(replica: Replica, peers: Peers) -> MembershipStatus:
    """Return the group's members, and the membership change in progress."""
    raft = replica.raft
    membership, plan = raft.membership, raft.membership.plan
    return {
        "index": raft.membership_index,
        "members": [
            {
                "place": membership.replica_id_of(member),
                "number": member,
                "address": peers.directory.address_of(member),
                "votes": member in membership.voters,
            }
            for member in membership.members
        ],
        "plan": None
        if plan is None
        else {"joins": plan.joins, "leaves": plan.leaves, "waits_for": plan_waits_for(replica)},
        "waiting": [{"place": each.replica_id, "address": each.address} for each in peers.join_requests.pending()],
    }


def plan_waits_for(replica: Replica) -> str:
    """Clients time out unless this text keeps changing, so it must show the progress of long steps."""
    if replica.is_leader and replica.snapshots.verified_bytes:
        return f"the leader verifies its snapshot: {replica.snapshots.verified_bytes >> 20} MiB read"
    return replica.raft.plan_waits_for
