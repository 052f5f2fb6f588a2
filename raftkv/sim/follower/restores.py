"""Restores a cut in the client and into a cluster of another shape, and compares both with the cut's snapshot.

MergedCutIsSnapshot     `CutContents` has the snapshot's keys, pages and TTLs, and the elements of its receipts
RestoredCutIsSnapshot   so has the cluster after a `Replay`, which is interrupted, and may have a rival
RestoreLeavesNoRows     that cluster has no page or expiry check without a key
RestoreKeepsDeadlines   its TTLs are the snapshot's, less the backup's age
RestoreRaisesVersions   its versions are above those that the source had, or may have had since
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import NamedTuple

import msgpack

from raftkv.backup.at_rest import SavedCollection
from raftkv.backup.clocks import Clock, Ttls, floor_of
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.merging import CutContents
from raftkv.backup.continuous.points import Point
from raftkv.backup.continuous.replay import Replay
from raftkv.backup.errors import BackupError
from raftkv.backup.throttle import Throttle
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import Chunks
from raftkv.machines.collections.editor import Editor
from raftkv.machines.collections.pages import Budget
from raftkv.machines.commands.maintenance import Purge, RestoreOpen
from raftkv.machines.revisions import revision_after
from raftkv.machines.rows import (
    KIND_OWNER,
    KIND_PAGE,
    KIND_RECEIPT,
    KIND_VALUE,
    expiry_of,
    kind_of,
    pack_u64,
    unpack_u64,
    unpack_value,
)
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import ID_BYTES
from raftkv.raft.invariants import violated
from raftkv.sim.cluster import Cluster
from raftkv.sim.follower.oracle import ChainRecord, Rows, difference, pages_prefix, rows_of, without_orphans
from raftkv.sim.follower.place import new_disk
from raftkv.sim.follower.target import Target
from raftkv.sim.process import rows_under
from raftkv.storage.memory import MemoryEngine

AGES_MS = (0, 600_000)
PAUSE_S = 100 * 86_400
"""An interrupted restore may be resumed so much later, while its source goes on."""
FAULTY_ATTEMPTS, ATTEMPTS_MAX = 4, 8


class Key(NamedTuple):
    """`left_ms` is None without a TTL, and not positive if the key has expired."""

    kind: int
    value: bytes
    pages: dict[int, bytes]
    left_ms: int | None

    def members(self) -> list[bytes]:
        """Return the elements of a list or sorted set."""
        editor = Editor(self.kind, self.value, lambda number, _: self.pages[number])
        elements = editor.apply(Chunks(self.kind).next_read(editor.count), Budget())
        return list(elements[:: 2 if self.kind == op.SORTED_SET else 1])


def keys_of(rows: Rows, clock_ms: int) -> dict[bytes, Key]:
    pages: dict[bytes, dict[int, bytes]] = defaultdict(dict)
    for name, page in rows.items():
        if name[:1] == KIND_PAGE:
            pages[name[:-8]][unpack_u64(name[-8:])] = page
    return {
        name[1:]: Key(
            kind_of(row),
            unpack_value(row)[0],
            pages[pages_prefix(name[1:], row)] if kind_of(row) else {},
            expiry_of(row) - clock_ms if expiry_of(row) else None,
        )
        for name, row in rows.items()
        if name[:1] == KIND_VALUE
    }


def _receipts(rows: Rows) -> Rows:
    return {name: row for name, row in rows.items() if name[:1] == KIND_RECEIPT}


def _live(keys: Mapping[bytes, Key]) -> dict[bytes, Key]:
    return {name: key for name, key in keys.items() if key.left_ms is None or key.left_ms > 0}


def _require(invariant: str, problem: str | None) -> None:
    if problem is not None:
        violated(invariant, problem)


class Restore:
    """The restores of one point. They raise InvariantViolation."""

    def __init__(self, cluster: Cluster, base: Contents, point: Point, chain: ChainRecord, rng: random.Random) -> None:
        self._cluster = cluster
        self._base = base
        self._point = point
        self._chain = chain
        self._rng = rng
        self._snapshot = snapshot = chain.cuts[point.cut.number]
        self._keys: dict[bytes, Key] = {}
        self._receipts: Rows = {}
        for rows, clock_ms in zip(snapshot.rows, snapshot.clocks_ms, strict=True):
            self._keys |= keys_of(rows, clock_ms)
            self._receipts |= _receipts(rows)
        self._age_ms = rng.choice(AGES_MS)
        self._clock = Clock(point.cut.taken_ms / 1000 - asyncio.get_running_loop().time())
        self._is_mixed = False
        """Whether an attempt had an earlier cut. Its pages may lack a root, and it has other deadlines."""
        self._finished_ms = 0
        """When a client first tried to complete the restore. That request may arrive much later."""
        self._failure = ""

    def _hit(self, name: str) -> None:
        self._cluster.probes.hit(f"follower: {name}")

    async def merge(self) -> None:
        contents = await CutContents.open(self._base, self._point)
        await contents.merge_into(MemoryEngine(new_disk(self._cluster, self._rng), "merged"), None, lambda _: None)
        found = {}
        for _, saved in contents.pairs():
            kind, pages = (saved.root.kind, dict(saved.pages())) if isinstance(saved, SavedCollection) else (0, {})
            found[saved.key] = Key(kind, saved.value, pages, saved.left_ms or None)
        expected = _live(self._keys)
        for key in self._check_requeues("MergedCutIsSnapshot", found):
            expected[key] = found[key]
        _require("MergedCutIsSnapshot", difference(found, expected))
        self._hit("cut merged")

    def _check_requeues(self, invariant: str, found: Mapping[bytes, Key]) -> list[bytes]:
        """Check that the elements of the receipts are back in their collections. Return the keys of these."""
        elements: dict[bytes, list[bytes]] = defaultdict(list)
        for row in self._receipts.values():
            key, undo = msgpack.unpackb(row)
            if key not in self._keys or self._keys[key].kind != op.STRING:
                elements[key].append(undo[-1])
        for key, back in elements.items():
            before, after = (keys[key].members() if key in keys else [] for keys in (self._keys, found))
            if sorted(after) != sorted(before + back):
                violated(invariant, f"{key!r} has {len(after)} elements, not {len(before)} and {len(back)} requeued")
            self._hit("receipt requeued by a restore")
        return list(elements)

    async def replay(self) -> None:
        rng, target = self._rng, Target(new_disk(self._cluster, self._rng), self._rng)
        cuts = [number for number in self._point.numbers if number in self._chain.cuts]
        cuts = rng.choice((cuts, cuts[-1:]))
        for attempt in range(ATTEMPTS_MAX):
            is_faulty = attempt < FAULTY_ATTEMPTS
            target.failing = rng.choice((0.0, 0.02, 0.1)) if is_faulty else 0.0
            clients = rng.choice((1, 1, 2)) if is_faulty else 1
            numbers = [rng.choice((cuts[-1], rng.choice(cuts))) if is_faulty else cuts[-1] for _ in range(clients)]
            await asyncio.gather(*(self._attempt(target, number) for number in numbers))
            if target.controllers.restore.completed:
                break
            self._hit("restore interrupted" if clients == 1 else "restore had a rival")
            if rng.random() < 0.3:
                self._clock = Clock(self._clock.at_ms(PAUSE_S) / 1000)
        else:
            violated("RestoredCutIsSnapshot", f"the restore keeps failing: {self._failure}")
        target.repeat_some(10)
        for gid in target.groups:
            target.apply(gid, RestoreOpen(target.controllers.restore.completed, True))
        target.repeat_some(3)
        self._check(target)
        self._hit("cut restored")

    async def _attempt(self, target: Target, number: int) -> None:
        """Restore the cut with this number, but complete the restore only if that is the point's."""
        (cut, _), clock = self._chain.stored[number], self._clock
        point = self._point._replace(numbers=range(self._point.numbers.start, number + 1), cut=cut)
        self._is_mixed |= point.numbers != self._point.numbers
        await asyncio.sleep(self._rng.random() * 0.02)
        try:
            if not target.controllers.restore.completed:
                replay = await Replay.begin(target, point.id, floor_of(point.manifest, clock.now_ms()))
                await replay.load(point, self._base, None, Throttle(), _ignore)
                await replay.apply(point, None, clock, Throttle(), _ignore)
                if point.numbers == self._point.numbers:
                    self._finished_ms = self._finished_ms or clock.now_ms()
                    await replay.finish(point, Ttls(lambda: self._age_ms), clock)
        except (RaftKVError, BackupError) as error:
            self._failure = str(error)

    def _check(self, target: Target) -> None:
        keys, receipts = self._read(target, self._check_rows)
        plain = [{name: (*key[:-1], key.left_ms is None) for name, key in each.items()} for each in (keys, self._keys)]
        _require("RestoredCutIsSnapshot", difference(*plain) or difference(receipts, self._receipts))
        for name, key in keys.items():
            self._check_deadline(name, key)
        for gid, machine in target.groups.items():
            for number in machine.shards.serving:
                target.apply(gid, Purge(number, 1_000))
        keys, receipts = self._read(target, lambda *_: None)
        _require("RestoredCutIsSnapshot", difference(receipts, {}))
        self._check_requeues("RestoredCutIsSnapshot", keys)

    def _read(self, target: Target, check: Callable[[Target, int, int, Rows], None]) -> tuple[dict[bytes, Key], Rows]:
        keys, receipts = dict[bytes, Key](), Rows()
        for gid, machine in target.groups.items():
            for number, shard in machine.shards.serving.items():
                rows = rows_of(target.engines[gid], shard)
                check(target, gid, number, rows)
                keys |= keys_of(rows, machine.shards.clock_ms(shard))
                receipts |= _receipts(rows)
        return keys, receipts

    def _check_rows(self, target: Target, gid: int, number: int, rows: Rows) -> None:
        shards, engine = target.groups[gid].shards, target.engines[gid]
        shard, cut = shards.serving[number], self._point.cut
        values = {name[1:]: row for name, row in rows.items() if name[:1] == KIND_VALUE}
        for key in [*values, *(name[1 + ID_BYTES :] for name in _receipts(rows))]:
            if shard_of(key, shards.count) != number:
                violated("RestoredCutIsSnapshot", f"{key!r} is in shard {number} of {shards.count}")
        checks = {name: row for name, row in rows_under(engine, shard.expiry_prefix).items() if not row}
        expected = {pack_u64(expiry_of(row)) + key: b"" for key, row in values.items() if expiry_of(row)}
        _require("RestoreLeavesNoRows", difference(checks, (checks if self._is_mixed else {}) | expected))
        owners = tuple(KIND_PAGE + owner for owner in rows_under(engine, shard.prefix + KIND_OWNER))
        for name in rows.keys() - without_orphans(rows).keys():
            if not (self._is_mixed and name.startswith(owners)):  # `Reap` finds those with an owner row
                violated("RestoreLeavesNoRows", f"shard {number} has pages of an old generation")
        source_ms = cut.cluster_time_ms + self._finished_ms - cut.taken_ms
        lowest = min((unpack_value(row)[1] for row in values.values()), default=shard.revision)
        if min(shard.revision, revision_after(target.controllers.cluster_time_ms)) <= revision_after(source_ms):
            violated("RestoreRaisesVersions", f"shard {number} opens at {shard.revision}, and its source is beyond")
        if lowest <= self._snapshot.revision:
            violated("RestoreRaisesVersions", f"shard {number} has version {lowest}, which its source had")

    def _check_deadline(self, name: bytes, key: Key) -> None:
        """Deadlines are exact, except that the clocks of two cuts may differ, by less than the run has lasted."""
        pinned_ms, error_ms = self._keys[name].left_ms, 1000 * self._snapshot.taken_s if self._is_mixed else 0
        if pinned_ms is None or key.left_ms is None:
            return
        if abs(max(0, key.left_ms + self._age_ms) - max(0, pinned_ms)) > error_ms:
            violated(
                "RestoreKeepsDeadlines",
                f"{name!r} had {pinned_ms} ms left, and {self._age_ms} ms later has {key.left_ms} ms",
            )


def _ignore(progress: object) -> None:
    pass
