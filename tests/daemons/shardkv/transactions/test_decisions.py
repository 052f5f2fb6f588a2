"""The order in which a leader submits delayed decisions, and the versions that it predicts."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any

from raftkv.daemons.shardkv.transactions.decisions import Decisions
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.machines.records import Found
from tests.virtual import run_virtual

SHARD = 0


class Leader:
    """One shard, in which each key is written by a prepared transaction with the key as its txid."""

    def __init__(self) -> None:
        self.participants = self
        self.submitted: list[bytes] = []
        self.replica = SimpleNamespace(writes=SimpleNamespace(pending=0))
        fake: Any = self
        self.decisions = Decisions(fake, fake)

    def prepared_writer(self, shard: int, key: bytes) -> bytes:
        return key

    def prepared_write(self, shard: int, key: bytes, txid: bytes) -> Found | None:
        return Found(key, 1) if key == txid else None

    def commit(self, *txids: bytes) -> None:
        for txid in txids:
            self.decisions.hold(TxnDecide(txid, True, [SHARD]), partial(self.submitted.append, txid))

    def hands_over(self, key: bytes) -> bool:
        return self.decisions.handed_over(SHARD, key) is not None


def test_a_decision_whose_key_is_wanted_is_submitted_first() -> None:
    async def run() -> None:
        leader = Leader()
        leader.commit(b"a", b"b", b"c", b"d")
        assert [leader.hands_over(key) for key in (b"c", b"b", b"c")] == [True, False, True]
        leader.decisions.hurry(b"b")
        assert leader.submitted == [b"c", b"b", b"a", b"d"]

    run_virtual(run())


def test_a_key_is_not_handed_over_while_an_earlier_commit_of_its_shard_is_in_flight() -> None:
    async def run() -> None:
        leader = Leader()
        leader.commit(b"a")
        leader.decisions.flush()
        leader.commit(b"b", b"c")
        assert not leader.hands_over(b"c")
        leader.decisions.answered(TxnDecide(b"a", True, [SHARD]))
        assert leader.hands_over(b"c")

    run_virtual(run())
