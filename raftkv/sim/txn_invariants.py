"""Transaction invariants.

A transaction that has ended is never still prepared in any shard. Once the cluster has recovered from all faults, no
lock remains, and each transaction has the same outcome everywhere.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import takewhile

from raftkv.daemons.controller.role import ControllerRole
from raftkv.daemons.coordinator.role import CoordinatorRole
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.rows import KIND_OUTCOME, RECORD_PREFIX, prefix_end
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.transactions.locks import unpack_outcome
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.node_records import GroupId
from raftkv.raft.invariants import violated
from raftkv.sim.process import DaemonProcess
from raftkv.storage.engine import StorageEngine

Coordinator = tuple[CoordinatorMachine, StorageEngine]


class EndInvariant:
    """Checks that a transaction ends only after all its shards have applied the decision to commit or abort.

    For each group, the replica that has applied most is looked at. All votes must name the same coordinator group.
    """

    def __init__(self) -> None:
        self._applied: dict[GroupId, int] = {}
        self._open: dict[GroupId, dict[bytes, tuple[int, ...]]] = {}
        self._driven_by: dict[bytes, int] = {}
        self._ended: dict[bytes, tuple[int, ...]] = {}

    def check(self, process: DaemonProcess) -> None:
        """Check a coordinator, or a replica of a group, after a turn of its event loop. Raises InvariantViolation."""
        replica = process.replica
        if replica is None:
            return
        machine = replica.machine
        if not isinstance(machine, KvMachine | CoordinatorMachine):
            return
        group = process.options.group
        if replica.applied_index <= self._applied.get(group, 0):
            return
        self._applied[group] = replica.applied_index
        if isinstance(machine, CoordinatorMachine):
            before = self._open.get(group, {})
            for txid in before.keys() - machine.open.keys():
                self._ended[txid] = before[txid]
            self._open[group] = {txid: record.shards for txid, record in machine.open.items()}
        else:
            for txid, gid, shard, _ in machine.participants.in_doubt():
                if (first := self._driven_by.setdefault(txid, gid)) != gid:
                    violated("OneGroupDrivesACommit", f"coordinator groups {first} and {gid} prepared {txid.hex()}")
                if shard in self._ended.get(txid, ()):
                    violated("EndOnlyAfterAll", f"transaction {txid.hex()} has ended, and is prepared in shard {shard}")


class CutInvariant:
    """Checks that no coordinator group makes snapshots if one with a lower gid had registered before it.

    Each group spaces only its own cuts, so several would pause the writes for too long. After a fault that is allowed,
    because a client may have found the lower group down.
    """

    def __init__(self) -> None:
        self.registered: dict[int, None] = {}
        self.has_seen_fault = False
        self.spaced_until_s = 0.0
        """Until when some group refuses cuts, so that they pause writes for only a small share of the time."""

    def check(self, process: DaemonProcess) -> None:
        role = None if process.daemon is None else process.daemon.role
        if isinstance(role, ControllerRole):
            self.registered |= dict.fromkeys(role.machine.coordinators)
        elif isinstance(role, CoordinatorRole) and role.leader is not None:
            cuts = role.leader.cuts
            gid, spacing_s = process.options.gid, cuts._next_s - cuts._loop.time()
            self.spaced_until_s = max(self.spaced_until_s, process.world.scheduler.now + spacing_s)
            may_cut = self.has_seen_fault or min(takewhile(gid.__ne__, self.registered), default=gid) >= gid
            if cuts._is_running and not may_cut:
                violated("OneGroupMakesCuts", f"coordinator group {gid} makes one")


def locks_left(groups: Iterable[KvMachine], coordinators: Iterable[Coordinator]) -> str | None:
    """Name a lock that a transaction still holds, or a transaction that hasn't ended; None if there is neither."""
    for machine in groups:
        held = machine.participants.held_locks(1)
        if held:
            txid, shard, kind, keys, since_ms, _ = held[0]
            return (
                f"shard {shard}: {kind} lock of transaction {txid.hex()} on {keys}, since {since_ms} ms of cluster time"
            )
    for coordinator, _ in coordinators:
        for txid, record in sorted(coordinator.open.items()):
            return f"transaction {txid.hex()} is {record.state.name.lower()} and has not ended"
    return None


def decisions_differ(
    groups: Iterable[tuple[KvMachine, StorageEngine]], coordinators: Iterable[Coordinator], told: Mapping[bytes, bool]
) -> str | None:
    """Name a transaction that is committed for one of client, coordinators and shards, and aborted for another.

    Return None if there is none. `told` is what the clients were told. A record that was dropped by now isn't compared.
    """
    known: dict[bytes, tuple[bool, str]] = {txid: (committed, "its client") for txid, committed in told.items()}
    for txid, committed, where in _recorded(groups, coordinators):
        other = known.setdefault(txid, (committed, where))
        if other[0] != committed:
            words = [("committed" if is_committed else "aborted") for is_committed in (other[0], committed)]
            return f"transaction {txid.hex()} is {words[0]} for {other[1]}, {words[1]} for {where}"
    return None


def _recorded(
    groups: Iterable[tuple[KvMachine, StorageEngine]], coordinators: Iterable[Coordinator]
) -> Iterable[tuple[bytes, bool, str]]:
    for machine, engine in coordinators:
        for key, _ in engine.scan(RECORD_PREFIX, prefix_end(RECORD_PREFIX)):
            txid = key[len(RECORD_PREFIX) :]
            record = machine.record(engine, txid)
            assert record is not None
            if record.state in (TxnState.COMMITTED, TxnState.ABORTED):
                yield txid, record.state is TxnState.COMMITTED, "the coordinators"
    for group, engine in groups:
        for prefix in group.shards.prefixes():
            start = prefix + KIND_OUTCOME
            for key, row in engine.scan(start, prefix_end(start)):
                if len(key) != len(start) + ID_BYTES:
                    continue  # this row is about a shard, not a transaction
                yield key[len(start) :], unpack_outcome(row).committed, f"a shard ({prefix.hex()})"
