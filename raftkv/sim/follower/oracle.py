"""Checks the increments against the replicas' pins, without the product's code for adding them up.

CutEqualsSnapshot       a full backup, or the previous cut, plus the increments has the rows of the cut's snapshot
TrailReachesIncrement   a trail that hasn't ended continues the last increment, and refuses positions below its floor
PositionsNeverFall      a trail keeps its end in a migration
TrimFollowsIncrement    no trail is trimmed beyond what is stored
MigrationSurvivesTrims  a trim keeps the shard's change list
TrailIsBounded          a trail stores no row below its floor, and no more than its limit
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from raftkv.backup.contents import Contents
from raftkv.backup.continuous import increments
from raftkv.backup.continuous.increments import Body, Header
from raftkv.client.ranges.pins import Pins
from raftkv.daemons.shardkv.pins import Pinned
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.machines.collections.editor import generation_of
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import TrimTrail
from raftkv.machines.commands.maintenance import ApplyConfigWithLoss
from raftkv.machines.commands.migration import FreezeShard
from raftkv.machines.rows import (
    KIND_PAGE,
    KIND_RECEIPT,
    KIND_TRAIL,
    KIND_VALUE,
    expiry_of,
    kind_of,
    owner_id,
    pack_u64,
    prefix_end,
    unpack_u64,
    unpack_value,
)
from raftkv.machines.shardkv.changes.trail_reads import read_trails
from raftkv.machines.shardkv.changes.trails import Trail, rows_after
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.replies.trails import Changes, TrailPages
from raftkv.protocol.requests.reads import NO_FLAGS, ReadTrails
from raftkv.sim.cluster import Cluster
from raftkv.sim.process import ObservedKvMachine, rows_under
from raftkv.storage.engine import Overlay, RowSource

Rows = dict[bytes, bytes]
"""Values, pages and receipts, by their keys after the shard's prefix."""


class Snapshot(NamedTuple):
    """The rows and clocks by shard, and the highest revision. The pins were made before the virtual time `taken_s`."""

    rows: list[Rows]
    clocks_ms: list[int]
    revision: int
    taken_s: float


class Origin(NamedTuple):
    """A full backup or a cut, from which the first cut above increment `number` that reaches it must follow."""

    name: str
    rows: list[Rows]
    positions: Sequence[int]
    number: int = 0


@dataclass
class ChainRecord:
    """All that was ever stored of a chain, by increment number. `origins` has those that aren't checked yet."""

    stored: dict[int, tuple[Header, Body]] = field(default_factory=dict)
    cuts: dict[int, Snapshot] = field(default_factory=dict)
    origins: list[Origin] = field(default_factory=list)


def rows_of(source: RowSource, shard: Shard) -> Rows:
    starts = [shard.prefix + kind for kind in (KIND_VALUE, KIND_PAGE, KIND_RECEIPT)]
    return {key[len(shard.prefix) :]: row for start in starts for key, row in source.scan(start, prefix_end(start))}


def pages_prefix(key: bytes, row: bytes) -> bytes:
    """Return what the names of a collection's pages begin with."""
    return KIND_PAGE + owner_id(key, generation_of(unpack_value(row)[0]))


def without_orphans(rows: Rows) -> Rows:
    live = tuple(pages_prefix(name[1:], row) for name, row in rows.items() if name[:1] == KIND_VALUE and kind_of(row))
    return {name: row for name, row in rows.items() if name[:1] != KIND_PAGE or name.startswith(live)}


def difference(found: Mapping[bytes, object], expected: Mapping[bytes, object]) -> str | None:
    names = sorted(name for name in found.keys() | expected.keys() if found.get(name) != expected.get(name))
    if not names:
        return None
    return f"{len(names)} differ; {names[0]!r} is {found.get(names[0])!r:.120}, not {expected.get(names[0])!r:.120}"


def _apply(rows: Rows, changes: Changes) -> None:
    new: dict[bytes, bytes | None] = {}
    for low, high in changes.cleared:
        end = prefix_end(KIND_VALUE) if high is None else KIND_VALUE + high
        new |= {name: None for name in rows if KIND_VALUE + low <= name < end}
    new |= {KIND_VALUE + key: row for key, row in changes.values.items()}
    new |= {KIND_RECEIPT + name: row for name, row in changes.receipts.items()}
    for key, pages in changes.pages.items():
        new |= {KIND_PAGE + owner_id(key, pages.generation) + pack_u64(n): page for n, page in pages.rows.items()}
    for name, row in new.items():
        if row is None:
            rows.pop(name, None)
        else:
            rows[name] = row


class Oracle:
    def __init__(self, cluster: Cluster) -> None:
        self.chains: dict[bytes, ChainRecord] = defaultdict(ChainRecord)
        self._cluster = cluster
        self._applied: dict[int, tuple[int, int]] = {}
        self._exporting: dict[int, set[int]] = defaultdict(set)
        """By gid: the shards that had a change list after the previous command."""
        self._trails: dict[tuple[int, bytes], Trail] = {}
        """By shard and chain: the trail as it was last seen."""

    def _hit(self, name: str, is_reached: bool = True) -> None:
        if is_reached:
            self._cluster.probes.hit(f"follower: {name}")

    # ---- snapshots and increments

    def snapshot(self, pins: Pins, last: Header) -> Snapshot | None:
        """Read a snapshot that is to follow the increment `last`. Return None if one of its pins is already lost."""
        pinned: dict[int, Pinned] = {}
        for process in self._cluster.shardkvs():
            role = process.daemon and process.daemon.role
            if isinstance(role, ShardKvRole) and (reader := role.pins._readers.get(pins._cut.token)):
                pinned |= {process.options.gid: reader.state} if reader.is_confirmed else {}
        if not pinned.keys() >= set(pins.owners):
            return None
        rows, clocks_ms, revision = [], [], 0
        for number, gid in enumerate(pins.owners):
            machine, pin = pinned[gid]
            shard = machine.shards.serving[number]
            rows.append(without_orphans(rows_of(pin, shard)))
            clocks_ms.append(machine.shards.clock_ms(shard))
            revision = max(revision, shard.revision)
            if shard.trail.bytes_max and shard.trail.chain == last.chain:
                self._check_reach(pinned[gid], shard, last.positions[number])
        return Snapshot(rows, clocks_ms, revision, self._cluster.world.scheduler.now)

    def _check_reach(self, pinned: Pinned, shard: Shard, position: int) -> None:
        trail, machine = shard.trail, pinned.machine
        request = ReadTrails(NO_FLAGS, shard.number, trail.chain, [(shard.number, trail.floor - 1)], 1)
        stored_bytes = sum(len(row) for _, row in pinned.rows.scan(*rows_after(shard, trail.floor)))
        if not trail.floor <= position <= trail.end:
            problem = f"the increments end at {position}"
        elif stored_bytes < trail.end - trail.floor:
            problem = f"it stores only {stored_bytes} bytes"
        elif not TrailPages(*read_trails(machine.shards, machine.collections, pinned.rows, request)).broken:
            problem = "it can be read below its floor"
        else:
            return
        self._cluster.violate(
            f"TrailReachesIncrement: shard {shard.number} has {trail.floor} to {trail.end}; {problem}"
        )

    def stored(self, content: bytes, snapshot: Snapshot | None) -> None:
        header = increments.decode_header(content, "an increment")
        body = increments.decode_body(increments.checked_body(header, content, "an increment"), "an increment")
        chain = self.chains[header.chain]
        chain.stored[header.number] = header, body
        self._hit("chain begun", header.number == 1)
        self._hit("range delete stored", any(changes.cleared for changes in body.changes.values()))
        if not header.is_cut:
            return self._hit("increment that is no cut")
        assert snapshot is not None, "a cut was read from a snapshot that the oracle didn't find"
        chain.cuts[header.number] = snapshot
        chain.origins.append(Origin(f"cut {header.number}", snapshot.rows, header.positions, header.number))
        self._check_origins(chain)

    def unchanged(self, last: Header, snapshot: Snapshot | None) -> None:
        """Check a snapshot for which the follower has stored nothing."""
        assert snapshot is not None
        self._compare(f"cut {last.number}, unchanged,", self.chains[last.chain].cuts[last.number].rows, snapshot)

    def backed_up(self, contents: Contents) -> None:
        manifest = contents.manifest
        if manifest.chain:
            rows = [rows_of(engine, shard) for _, (shard, engine) in sorted(contents.shards.items())]
            self._hit("full backup")
            self._hit("full backup with a prepared transaction", any(contents.prepared()))
            self._probe("full backup", rows)
            chain = self.chains[manifest.chain]
            chain.origins.append(Origin(f"backup {manifest.number}", rows, manifest.positions))
            self._check_origins(chain)

    def _check_origins(self, chain: ChainRecord) -> None:
        for origin in list(chain.origins):
            rows = [dict(each) for each in origin.rows]
            for number in range(origin.number + 1, len(chain.stored) + 1):
                header, body = chain.stored[number]
                for shard, changes in body.changes.items():
                    if header.positions[shard] > origin.positions[shard]:
                        _apply(rows[shard], changes)
                if header.is_cut and all(map(int.__ge__, header.positions, origin.positions)):
                    self._compare(f"{origin.name} plus the increments up to {number}", rows, chain.cuts[number])
                    self._hit("cut checked" if origin.number else "cut checked from a full backup")
                    self._probe("cut", rows)
                    chain.origins.remove(origin)
                    break

    def _compare(self, name: str, rows: list[Rows], snapshot: Snapshot) -> None:
        for number, expected in enumerate(snapshot.rows):
            if problem := difference(without_orphans(rows[number]), expected):
                self._cluster.violate(f"CutEqualsSnapshot: {name} in shard {number}: {problem}")

    def _probe(self, what: str, shards: list[Rows]) -> None:
        kinds = {(name[:1], name[:1] == KIND_VALUE and expiry_of(row) > 0) for r in shards for name, row in r.items()}
        self._hit(f"{what} with a receipt", (KIND_RECEIPT, False) in kinds)
        self._hit(f"{what} with pages", (KIND_PAGE, False) in kinds)
        self._hit(f"{what} with a TTL", (KIND_VALUE, True) in kinds)

    # ---- trails

    def after_command(self, machine: ObservedKvMachine, view: Overlay, command: Command) -> None:
        if (machine.index, machine.steps) <= self._applied.get(machine.gid, (0, 0)):
            return
        self._applied[machine.gid] = machine.index, machine.steps
        was_exporting, self._exporting[machine.gid] = self._exporting[machine.gid], set(machine.exports.change_lists)
        for number, shard in machine.shards.serving.items():
            trail = shard.trail
            before = self._trails.get((number, trail.chain))
            self._trails[number, trail.chain] = trail.copy()
            if trail.chain and before is not None and trail.end < before.end:
                self._cluster.violate(f"PositionsNeverFall: shard {number} was at {before.end}, and is at {trail.end}")
            if trail.chain and not trail.bytes_max and (before is None or before.bytes_max):
                self._hit("shard thawed" if isinstance(command, ApplyConfigWithLoss) else "trail overflowed")
        if not isinstance(command, TrimTrail | FreezeShard) or command.shard not in machine.shards.here:
            return
        shard = machine.shards.here[command.shard]
        if isinstance(command, TrimTrail):
            self._check_trim(machine, shard, command, shard.number in was_exporting)
        elif shard.trail.bytes_max and shard.number not in machine.shards.serving:
            is_changed = any(key.startswith(shard.value_prefix) for key in view.changes)
            self._hit("shard changed and frozen in one entry", is_changed)

    def _check_trim(self, machine: KvMachine, shard: Shard, trim: TrimTrail, was_exporting: bool) -> None:
        if all(header.positions[shard.number] < trim.position for header, _ in self.chains[trim.chain].stored.values()):
            self._cluster.violate(f"TrimFollowsIncrement: shard {shard.number} is trimmed up to {trim.position}")
        if was_exporting and shard.number not in machine.exports.change_lists:
            self._cluster.violate(f"MigrationSurvivesTrims: shard {shard.number} has lost its change list")
        if shard.trail.floor == trim.position:
            self._hit("trail trimmed")
            self._hit("trail trimmed during a migration", was_exporting)

    def check_trails(self, bytes_max: int) -> None:
        """Check the stored trails of all replicas. The first row of each may begin below the floor."""
        for process in self._cluster.shardkvs():
            replica = process.replica if process.running else None
            if replica is None or replica.snapshots.installing or replica.applier.is_stalled:
                continue
            assert isinstance(replica.machine, KvMachine)
            for shard in replica.machine.shards.serving.values():
                trail, rows = shard.trail, rows_under(replica.store.engine, shard.prefix + KIND_TRAIL)
                ends = [unpack_u64(name) for name in rows if name]
                if not all(trail.floor < end <= trail.floor + min(trail.bytes_max, bytes_max) for end in ends):
                    self._cluster.violate(
                        f"TrailIsBounded: shard {shard.number} at {process.host} has items from {ends[0]} to "
                        f"{ends[-1]}, with the floor {trail.floor} and the limit {trail.bytes_max}"
                    )
