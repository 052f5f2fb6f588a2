"""`restore --shards` learns from the running cluster how the backup's undecided transactions have ended."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftkv.backup import outcomes
from raftkv.backup.outcomes import ask_outcomes
from raftkv.client.txn.status import LIFETIME_MS, TxnStatus
from raftkv.protocol.errors import Unavailable
from tests.salvage.directories import A, pairs, salvage
from tests.salvage.transaction_logs import TXID, group


@pytest.mark.parametrize(
    ("status", "now_ms", "is_forgotten"),
    [
        (TxnStatus.COMMITTED, 2 * LIFETIME_MS, False),
        (TxnStatus.ABORTED, 2 * LIFETIME_MS, False),
        (TxnStatus.EXPIRED, LIFETIME_MS, False),
        (TxnStatus.EXPIRED, 2 * LIFETIME_MS, True),
        (TxnStatus.UNKNOWN, LIFETIME_MS, False),
    ],
)
def test_the_final_status_decides(
    status: TxnStatus, now_ms: int, is_forgotten: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(outcomes, "PENDING_POLL_S", 0)
    findings, kv = salvage(group(0, 2, "yes"), shards=[0]), AsyncMock()
    kv.txn_status.side_effect = [TxnStatus.PENDING, status]
    assert asyncio.run(ask_outcomes(kv, findings.contents, [0], now_ms)) == [(TXID, [A])] * is_forgotten
    assert pairs(findings) == ({A: b"new"} if status is TxnStatus.COMMITTED else {})


@pytest.mark.parametrize(("other", "shard"), [("yes", 0), ("abort", 0), ("", 1)])
def test_decided_transactions_and_those_of_other_shards_are_not_asked_for(other: str, shard: int) -> None:
    contents, kv = salvage(group(0, 2, "yes"), group(1, 2, other)).contents, AsyncMock()
    assert asyncio.run(ask_outcomes(kv, contents, [shard], 2 * LIFETIME_MS)) == []
    kv.txn_status.assert_not_called()


def test_a_transaction_that_stays_undecided_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outcomes, "PENDING_S_MAX", -1)
    contents, kv = salvage(group(0, 2, "yes")).contents, AsyncMock()
    kv.txn_status.return_value = TxnStatus.PENDING
    with pytest.raises(Unavailable, match=f"transaction {TXID.hex()} is still undecided"):
        asyncio.run(ask_outcomes(kv, contents, [0], 0))
