"""Rules of transactions that a test can switch off in the machines: worlds and simulator must notice each."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ParamSpec, TypeVar

import pytest

from raftkv.backup.contents import Contents
from raftkv.machines.commands.coordinator import TakeOver
from raftkv.machines.commands.transactions import TxnCommit, TxnDecide, TxnLock
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.rows import KIND_PREPARED, prefix_end
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.shardkv.transactions.locks import ShardLocks, outcome_key, unpack_outcome
from raftkv.machines.shardkv.transactions.participants import NOT_HERE, Participants
from raftkv.machines.txids import txid_ms
from raftkv.protocol.parts import Part
from raftkv.storage.engine import Overlay

P = ParamSpec("P")
T = TypeVar("T")


def reads_not_rechecked(patch: pytest.MonkeyPatch) -> None:
    conflicts = Participants._conflicts

    def locks_only(self: Participants, view: Any, txid: bytes, parts: list[Part]) -> list[bytes]:
        return conflicts(self, view, txid, [Part(part.shard, [], part.writes) for part in parts])

    patch.setattr(Participants, "_conflicts", locks_only)


def no_tombstone(patch: pytest.MonkeyPatch) -> None:
    end = Participants._finish

    def forget_aborts(
        self: Participants, view: Overlay, shard: Shard, txid: bytes, writes: Any, shard_count: int = 0
    ) -> int:
        revision = end(self, view, shard, txid, writes, shard_count)
        if writes is None:
            view.delete(outcome_key(shard, txid))
        return revision

    patch.setattr(Participants, "_finish", forget_aborts)


def no_outcome_of_one_group(patch: pytest.MonkeyPatch) -> None:
    commit = Participants._commit

    def forget(self: Participants, view: Overlay, command: TxnCommit) -> Any:
        result = commit(self, view, command)
        for part in command.parts:
            if part.shard in self._shards.serving:
                view.delete(outcome_key(self._shards.serving[part.shard], command.txid))
        return result

    patch.setattr(Participants, "_commit", forget)


def locks_stay_behind(patch: pytest.MonkeyPatch) -> None:
    def arrived(self: Participants, view: Overlay, shard: Shard) -> None:
        for key, _ in list(view.scan(shard.prefix + KIND_PREPARED, prefix_end(shard.prefix + KIND_PREPARED))):
            view.delete(key)

    patch.setattr(Participants, "arrived", arrived)


def decision_acknowledged_without_the_shard(patch: pytest.MonkeyPatch) -> None:
    decide = Participants._decide

    def ack_all(self: Participants, view: Any, decision: TxnDecide) -> Any:
        ok, states = decide(self, view, decision)
        wanted = int(decision.commit)
        return [ok, [[number, wanted if state == NOT_HERE else state, rev] for number, state, rev in states]]

    patch.setattr(Participants, "_decide", ack_all)


def prepared_holder_wounded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ShardLocks, "of_prepared", lambda self, key, txid: None)
    lock = Participants._lock

    def wound(self: Participants, view: Any, request: TxnLock) -> Any:
        shard = self._shards.serving.get(request.shard)
        if shard is not None:
            for younger in [other for other in shard.locks.prepared if other > request.age]:
                self._finish(view, shard, younger, None)
        return lock(self, view, request)

    patch.setattr(Participants, "_lock", wound)


def new_leader_aborts_fences(patch: pytest.MonkeyPatch) -> None:
    take_over = CoordinatorMachine._take_over

    def abort_all(self: CoordinatorMachine, view: Any, command: TakeOver) -> Any:
        for txid, known in sorted(self.open.items()):
            if known.state == TxnState.FENCED:
                self._keep(view, txid, known._replace(state=TxnState.ABORTED))
        return take_over(self, view, command)

    patch.setattr(CoordinatorMachine, "_take_over", abort_all)


def lock_released_before_the_decision(patch: pytest.MonkeyPatch) -> None:
    """The vote is remembered, and keeps nobody out."""
    patch.setattr(ShardLocks, "prepare", lambda self, txid, prepared: self.prepared.update({txid: prepared}))
    patch.setattr(ShardLocks, "unprepare", lambda self, txid: self.prepared.pop(txid, None))


# ---- the votes rule, from cluster version 2 on


def no_without_a_tombstone(patch: pytest.MonkeyPatch) -> None:
    """A late duplicate of the request can vote yes after the abort was reported."""
    patch.setattr(Participants, "_vote_no", lambda self, view, txid, shards, refusal: refusal)


def outcome_swept_before_the_safe_point(patch: pytest.MonkeyPatch) -> None:
    def is_old(self: Participants, txid: bytes, row: bytes) -> bool:
        return max(unpack_outcome(row).recorded_ms, txid_ms(txid)) < self._horizon_ms

    patch.setattr(Participants, "_is_garbage", is_old)


def safe_point_ignores_votes(patch: pytest.MonkeyPatch) -> None:
    def horizon(self: Participants, number: int) -> int:
        return max(0, self._horizon_ms) if number in self._shards.serving else NOT_HERE

    patch.setattr(Participants, "_floor_ms", horizon)


def _without_sealing(sealing: Callable[P, T]) -> Callable[P, T]:
    def unsealed(*args: P.args, **kwargs: P.kwargs) -> T:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(Participants, "_seal", lambda self, view, shard, txid: None)
            return sealing(*args, **kwargs)

    return unsealed


def probe_does_not_seal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Participants, "_probe", _without_sealing(Participants._probe))


def repeated_vote_does_not_seal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Participants, "_vote", _without_sealing(Participants._vote))


def arrival_does_not_seal(patch: pytest.MonkeyPatch) -> None:
    """A backup may have counted the vote while its shard was frozen."""
    patch.setattr(Participants, "arrived", _without_sealing(Participants.arrived))


def barrier_does_not_seal(patch: pytest.MonkeyPatch) -> None:
    seal_votes = Participants.seal_votes

    def on_arrival_only(self: Participants, view: Any, shards: Any) -> None:
        if type(shards) is list:  # the barrier passes a view of all serving shards
            seal_votes(self, view, shards)

    patch.setattr(Participants, "seal_votes", on_arrival_only)


def client_abort_accepted_on_a_vote(patch: pytest.MonkeyPatch) -> None:
    decide_in = Participants._decide_in

    def obey(self: Participants, view: Any, txid: bytes, commit: bool, number: int) -> list[int]:
        return decide_in(self, view, txid, commit, number) if commit else self._abort_in(view, txid, number)

    patch.setattr(Participants, "_decide_in", obey)


def backup_ignores_votes(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Contents, "has_voted", lambda self, shard, txid: False)
