"""Rules by which an increment applies exactly once, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.client.kv import RaftKV
from raftkv.machines.commands.keys import Incr, ShardWrite
from raftkv.machines.group.kv_writes import Writes
from raftkv.machines.kv import KvMachine
from raftkv.machines.results import Result
from raftkv.protocol.errors import OutcomeUnknown
from raftkv.sim.scenario import load
from tests.sim.ablations import Ablation

_WHOLE = load("counters")
COUNTERS = replace(
    _WHOLE,
    virtual_seconds=6,
    operations_min=0,
    faults_min=0,
    cluster=replace(_WHOLE.cluster, level_share=0.0, next_release=0.0),
    nemesis=replace(_WHOLE.nemesis, faults={**_WHOLE.nemesis.faults, "upgrade": 0.0}),
)
"""A short form of the scenario that begins at level 2, so that every `incr` is an INCR."""


def bypass_session(patch: pytest.MonkeyPatch, kind: type[ShardWrite] = Incr) -> None:
    """Commands of this class bypass the client's session."""
    answer = KvMachine._answer

    def answer_without_session(self: KvMachine, view: Any, command: Any) -> Result:
        shard = self._serving.get(command.shard)
        if type(command) is kind and shard is not None:
            return self.writes.execute(view, shard, command)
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

    async def incr_or_transaction(self: RaftKV, key: bytes, by: int = 1) -> int:
        try:
            return await incr(self, key, by)
        except OutcomeUnknown:
            return await self.run_transaction(lambda txn: txn.incr(key, by))

    patch.setattr(RaftKV, "incr", incr_or_transaction)


COUNTER_ABLATIONS = {
    "a retried INCR applies again": Ablation(bypass_session, COUNTERS, ("IncrementsApplyOnce",)),
    "INCR ignores locks": Ablation(locks_ignored, COUNTERS, ("IncrementsApplyOnce",)),
    "incr falls back after an unknown outcome": Ablation(
        fallback_after_unknown_outcome, COUNTERS, ("IncrementsApplyOnce",)
    ),
}
