"""With dozens of shards, the validation of reads sends one request per group. Simulated cluster."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import Conflict
from tests.cli.secured import WITH_KEY, command
from tests.cli.sharded import Sharded
from tests.wire import ReadOp

KEYS = [b"key%d" % number for number in range(500)]


@pytest.fixture
def cluster() -> Iterator[Sharded]:
    with closing(Sharded(64, 2, 1, has_coordinator=True)) as made:
        yield made


@pytest.mark.long
def test_reads_are_validated_per_group_and_per_shard_after_a_migration(
    cluster: Sharded, monkeypatch: pytest.MonkeyPatch
) -> None:
    ops, read = [], RaftKV._read
    monkeypatch.setattr(RaftKV, "_read", lambda *args: (ops.append(args[2].op()), read(*args))[1])

    async def main(kv: RaftKV) -> None:
        async with kv.transaction() as txn:
            await txn.read_ahead(KEYS)
            ops.clear()
        assert ops == [ReadOp.VERSIONS] * 2
        with pytest.raises(Conflict) as conflict:
            async with kv.transaction() as txn:
                await txn.read_ahead(KEYS)
                await command("move 5 2", WITH_KEY)
                await command("put key99 new", WITH_KEY, program="kv")
                await command("put key98 new", WITH_KEY, program="kv")
        assert list(conflict.value.keys) == [b"key98", b"key99"] and ReadOp.CHECK in ops

    cluster.fill(dict.fromkeys(KEYS, b"v"))
    cluster.with_kv(main)
