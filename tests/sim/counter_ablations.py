"""Rules by which an increment applies exactly once, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, cast

import pytest

from raftkv.client.kv import RaftKV
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Incr, IncrCapped, IncrExpiring, ShardWrite
from raftkv.machines.results import Result
from raftkv.machines.shardkv.keys.writes import Writes
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.sim.scenario import load
from tests.sim.ablations import Ablation

_WHOLE = load("counters")
COUNTERS = replace(
    _WHOLE,
    virtual_seconds=6,
    operations_min=0,
    faults_min=0,
    counters=replace(_WHOLE.counters, caps=0.0),
)
"""A short form of the scenario."""
CAPPED = replace(COUNTERS, counters=replace(_WHOLE.counters, keys=1))


def bypass_session(patch: pytest.MonkeyPatch, kind: type[ShardWrite] = Incr) -> None:
    """Commands of this class bypass the client's session."""
    answer = KvMachine._answer

    def answer_without_session(self: KvMachine, view: Any, command: Command) -> Result:
        write = cast(ShardWrite, command)
        shard = self._serving.get(write.shard)
        if type(write) is kind and shard is not None:
            return self.writes.execute(view, shard, write)
        return answer(self, view, command)

    patch.setattr(KvMachine, "_answer", answer_without_session)


def locks_ignored(patch: pytest.MonkeyPatch) -> None:
    """INCR changes a key that a prepared transaction is about to overwrite."""
    write = Writes.execute

    def write_despite_locks(self: Writes, view: Any, shard: Any, command: Any) -> Result:
        return self._incr(view, shard, command) if type(command) is Incr else write(self, view, shard, command)

    patch.setattr(Writes, "execute", write_despite_locks)


def fallback_after_unknown_outcome(patch: pytest.MonkeyPatch) -> None:
    """The client runs the transaction although its INCR may have applied."""
    incr = RaftKV.incr

    async def incr_or_transaction(self: RaftKV, key: bytes | str, by: int = 1, *, ttl_s: Any = None, **_: Any) -> int:
        try:
            return await incr(self, key, by, ttl_s=ttl_s)
        except OutcomeUnknown:
            return await self.run_transaction(lambda txn: txn.incr(key, by, ttl_s=ttl_s))

    patch.setattr(RaftKV, "incr", incr_or_transaction)


def ttl_restarted(patch: pytest.MonkeyPatch) -> None:
    """Every INCR_EXPIRING sets its TTL, also on an existing key."""
    add = Writes._add

    def add_and_expire(
        self: Writes, view: Any, shard: Any, key: bytes, by: int, new_ttl_ms: int, ttl_ms_max: int = 0
    ) -> Result:
        result = add(self, view, shard, key, by, new_ttl_ms, ttl_ms_max)
        if new_ttl_ms and not ttl_ms_max:
            self._keyspace.set_ttl(view, shard, key, self._keyspace.live(view, shard, key), new_ttl_ms)
        return result

    patch.setattr(Writes, "_add", add_and_expire)


def ttl_set_separately(patch: pytest.MonkeyPatch) -> None:
    """The client sets the TTL with a second command, as Redis clients do after INCR."""
    incr = RaftKV.incr

    async def incr_then_expire(self: RaftKV, key: bytes | str, by: int = 1, *, ttl_s: Any = None, **_: Any) -> int:
        total = await incr(self, key, by)
        if total == by and ttl_s is not None:
            try:
                await self.expire(key, ttl_s)
            except RaftKVError:
                pass
        return total

    patch.setattr(RaftKV, "incr", incr_then_expire)


def cap_only_without_ttl(patch: pytest.MonkeyPatch) -> None:
    """INCR_CAPPED leaves a longer TTL alone."""

    def incr(self: Writes, view: Any, shard: Any, incr: IncrCapped) -> Result:
        has_ttl = self._keyspace.live(view, shard, incr.key).ttl_ms
        return self._add(view, shard, incr.key, incr.by, incr.ttl_ms, 0 if has_ttl else incr.ttl_ms_max)

    patch.setattr(Writes, "_incr_capped", incr)


def cap_extends_ttl(patch: pytest.MonkeyPatch) -> None:
    """INCR_CAPPED always sets its TTL, so a busy counter never expires."""

    def incr(self: Writes, view: Any, shard: Any, incr: IncrCapped) -> Result:
        result = self._add(view, shard, incr.key, incr.by, 0)
        self._keyspace.set_ttl(view, shard, incr.key, self._keyspace.live(view, shard, incr.key), incr.ttl_ms_max)
        return result

    patch.setattr(Writes, "_incr_capped", incr)


COUNTER_ABLATIONS = {
    "a cap leaves a longer TTL": Ablation(cap_only_without_ttl, CAPPED, ("IncrementsApplyOnce",)),
    "a cap extends a shorter TTL": Ablation(cap_extends_ttl, CAPPED, ("IncrementsApplyOnce",)),
    "a retried INCR_EXPIRING applies again": Ablation(
        partial(bypass_session, kind=IncrExpiring), COUNTERS, ("IncrementsApplyOnce",)
    ),
    "each increment restarts the TTL": Ablation(ttl_restarted, COUNTERS, ("IncrementsApplyOnce",)),
    "incr sets the TTL in a second step": Ablation(ttl_set_separately, COUNTERS, ("IncrementsApplyOnce",)),
    "a retried INCR applies again": Ablation(bypass_session, COUNTERS, ("IncrementsApplyOnce",)),
    "INCR ignores locks": Ablation(locks_ignored, COUNTERS, ("IncrementsApplyOnce",)),
    "incr falls back after an unknown outcome": Ablation(
        fallback_after_unknown_outcome, COUNTERS, ("IncrementsApplyOnce",)
    ),
}
