"""When a leader trims its journals."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.daemons.shardkv import journals
from raftkv.machines.results import OK
from tests.virtual import run_virtual


@pytest.mark.parametrize(("keep_ms", "margin_ms"), [(1_000, 2_000), (10_000, 10_000), (3_600_000, 60_000)])
def test_records_outlast_their_retention_time_by_more_than_cluster_time_can_lag(monkeypatch, keep_ms, margin_ms):
    monkeypatch.setattr(journals, "submit", submit := AsyncMock(return_value=[OK, False]))
    machine, view = Mock(), Mock()
    machine.shards.journals.retaining = {0}
    machine.shards.serving = {0: Mock(rules=[Mock(prefix=b"", keep_ms=keep_ms, oldest_ms=0, size_bytes=1)])}

    async def scenario():
        view.term.cluster_time_ms = keep_ms + margin_ms
        trimming = asyncio.ensure_future(journals.trim_journals(machine, Mock(), view))
        await asyncio.sleep(1.5 * journals.ROUND_GAP_S)
        assert not submit.called
        view.term.cluster_time_ms += margin_ms
        await asyncio.sleep(journals.ROUND_GAP_S)
        trimming.cancel()
        assert submit.call_args.args[1].cluster_ms == keep_ms + margin_ms

    run_virtual(scenario())
