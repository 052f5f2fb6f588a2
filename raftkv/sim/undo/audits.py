"""Checks what the SDK reads from journals against the applied changes.

UndoKeepsTheTotal   Whatever the wall clocks say, the accounts add up to 0 after a plan without obstacles.
UndoIsExact         With correct clocks, a plan keeps the writes that ended before its period, and reverts those within
                    it. A refusal needs a cause.
PastIsExact         `changes` and `get(at_version=)` return what was applied, and omit nothing that is retained.
"""

from __future__ import annotations

import math
import random
import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from raftkv.client.kv import RaftKV
from raftkv.client.undo.prefixes import UndoPlan
from raftkv.client.undo.rules import Journal, read_rules, select
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import NotRetained
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.sim.undo.journals import JournalOracle, Record

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

ROOT, BANK, OTHERS, EXPIRING = b"u/", b"u/bank/", b"u/other/", b"u/other/ttl"
OUTSIDE = b"outside/"
ROUNDING_S = 2e-6
_PROBES = {
    "undo: look-back found a part": "parts WHERE applied_era = 0 AND txn IN (SELECT txn FROM changes)",
    "undo: change kept for a later one": "changes JOIN parts USING (txn) WHERE changes.era = 0 AND shards = 1",
    "undo: late transaction entangled": "changes JOIN foreign_txns USING (txn) JOIN obstacles USING (key)",
}
"""Each is reached if the plan's database has such a row."""


class Auditor:
    def __init__(self, cluster: Cluster, oracle: JournalOracle, kv: RaftKV, rng: random.Random) -> None:
        self._cluster = cluster
        self._oracle = oracle
        self._kv = kv
        self._rng = rng
        self._is_exact = not cluster.world.has_wall_skew
        self._shards = range(cluster.scenario.cluster.shards)

    async def plans(self) -> None:
        """Check several plans. They share a snapshot, which costs more than they do."""
        rng, prefix, taken_s = self._rng, self._rng.choice((BANK, BANK, BANK, OTHERS, ROOT)), self._oracle.now_s
        async with self._kv.snapshot() as snapshot:
            state = {key: found.value async for key, found in snapshot.scan(ROOT)}
            self._check_total(state, "a snapshot")
            journal = select(await read_rules(snapshot._view, prefix, self._shards), prefix, self._shards)
            times_us = [round(change.time * 1e6) async for change in snapshot._view.changes(prefix)]
            times_us = sorted({journal.floor_us, *(each for each in times_us if each > journal.floor_us)})
            for _ in range(self._cluster.scenario.undo.plans):
                at = 0 if rng.random() < 0.2 else rng.randrange(len(times_us))
                since_us = times_us[at] + rng.choice((0, 0, 1, -1, rng.randrange(20_000)))
                until_us = rng.choice((NUMBER_MAX, max(since_us, rng.choice(times_us[at : at + 6]))))
                with closing(sqlite3.connect(":memory:")) as database:
                    plan = UndoPlan(self._kv, database, prefix, since_us, until_us)
                    try:
                        await plan.make(snapshot._view, with_ttl=True)
                    except NotRetained as refusal:
                        self._check_refusal(refusal, journal, since_us)
                    else:
                        self._check_plan(plan, state, min(until_us / 1e6, taken_s), until_us / 1e6)

    def _check_total(self, state: dict[bytes, bytes], what: str) -> None:
        accounts = {key: int(value) for key, value in state.items() if key.startswith(BANK)}
        if sum(accounts.values()):
            self._cluster.violate(f"UndoKeepsTheTotal: {what} has the balances {accounts}")

    def _check_refusal(self, refusal: NotRetained, journal: Journal, since_us: int) -> None:
        self._cluster.probes.hit(f"undo refused: {'below the floor' if refusal.floor_us else 'trimmed part'}")
        trimmed_ms = max(state.trimmed_txn_ms for state in journal.states.values())
        has_old_transaction = any(
            txid_ms(txid) <= trimmed_ms and len(write.voters) > 1 and since_us / 1e6 <= write.ended_s + ROUNDING_S
            for txid, write in self._oracle.transactions.items()
            if write.changes
        )
        if self._is_exact and since_us >= journal.floor_us and (refusal.floor_us or not has_old_transaction):
            self._cluster.violate(f"UndoIsExact: an undo since {since_us} was refused without a cause: {refusal}")

    def _check_plan(self, plan: UndoPlan, state: dict[bytes, bytes], certain_s: float, until_s: float) -> None:
        """The writes that ended between the plan's start and `certain_s` are both in the period and in the snapshot."""
        probes, since_s = self._cluster.probes, plan.since_us / 1e6
        what = f"the undo of {plan.prefix!r} from {since_s:.6f} to {until_s:.6f}"
        for probe, rows in _PROBES.items():
            if plan._database.execute(f"SELECT 1 FROM {rows}").fetchone():
                probes.hit(probe)
        obstacles, targets = dict(plan.obstacles()), {step.key: step.target for step in plan.steps()}
        probes.hit("undo refused: changed again" if obstacles else "undo planned")
        result = {key: value for key, value in (state | targets).items() if value is not None}
        if not obstacles:
            self._check_total(result, what)
        for key, changes in self._oracle.of_key.items() if self._is_exact else ():
            if not key.startswith(plan.prefix) or key.startswith(EXPIRING):
                continue
            writes = [change.write for change in changes]
            kept = max((at + 1 for at, each in enumerate(writes) if each.ended_s < since_s - ROUNDING_S), default=0)
            reverted = [each for each in writes if each.began_s > since_s + ROUNDING_S]
            allowed = [None, *(change.value for change in changes)][kept : len(writes) - len(reverted) + 1]
            if key in obstacles:
                is_right = any(each.ended_s > until_s - ROUNDING_S for each in writes)
            elif key in targets or any(each.ended_s < certain_s - ROUNDING_S for each in reverted):
                is_right = result.get(key) in allowed and any(e.began_s <= until_s + ROUNDING_S for e in writes[kept:])
            else:
                continue
            if not is_right:
                outcome = obstacles.get(key) or result.get(key)
                self._cluster.violate(f"UndoIsExact: {what} has {outcome!r} for {key!r}; expected one of {allowed}")

    async def changes(self) -> None:
        """List the live changes of a prefix, or of one key."""
        oracle, rng, began_s = self._oracle, self._rng, self._oracle.now_s
        prefix, since_s = rng.choice((BANK, OTHERS)), began_s - rng.uniform(0, 2)
        keys = [key for key in oracle.of_key if key.startswith(prefix)]
        if keys and rng.random() < 0.5:
            keys = [rng.choice(keys)]
            listing = self._kv.changes(key=keys[0], since=since_s)
        else:
            listing = self._kv.changes(prefix, since=since_s)
        found = [Record(*change[1:-1]) async for change in listing]
        self._cluster.probes.hit("past changes listed", len(found))
        for key in keys:
            listed, changes = [record for record in reversed(found) if record.key == key], oracle.of_key[key]
            expected = [
                each.record
                for each in changes
                if (listed and listed[0].revision <= each.record.revision <= listed[-1].revision)
                or (self._is_exact and since_s + ROUNDING_S < each.write.began_s and each.write.ended_s < began_s)
            ]
            if listed != expected:
                self._cluster.violate(f"PastIsExact: the changes since {since_s:.6f} are {listed}, not {expected}")

    async def old_version(self) -> None:
        oracle, retains = self._oracle, self._oracle.retains
        histories = (changes for key, changes in oracle.of_key.items() if key.startswith((ROOT, OUTSIDE)))
        replaced = [each.record for changes in histories for each in changes[-4:] if each.record.old_value]
        if not replaced:
            return
        _, key, revision, _, version, value = self._rng.choice(replaced)
        try:
            found = await self._kv.get(key, at_version=version)
        except NotRetained as refusal:
            rules = oracle.floors[shard_of(key, len(self._shards))].items()
            floors = [floor for prefix, floor in rules if key.startswith(prefix) and floor is not None]
            if retains == oracle.retains and max(floors, default=math.inf) < revision:
                self._cluster.violate(f"PastIsExact: it is above the floor, but {refusal}")
        else:
            self._cluster.probes.hit("old version read")
            if found != (value, version):
                self._cluster.violate(f"PastIsExact: version {version} of {key!r} is {value!r}, not {found}")
