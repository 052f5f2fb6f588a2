"""Import's bulk writes: the limits on records in flight, and the counts of stored lines and keys."""

from __future__ import annotations

import asyncio
import random
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.cli.files.records import Record
from raftkv.cli.kv.bulk_writes import BulkWrites
from raftkv.cli.kv.incoming import Incoming
from raftkv.client import batches
from raftkv.client.txn.transaction import Transaction
from tests.cli.fakes import FakeCollections, FakeKv
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.cli.secured import Simulated


def record(number: int, size_bytes: int = 10) -> Record:
    return Record(b"k%d" % number, b"v", number + 1, number + 1, size_bytes, 0)


async def add(writes: BulkWrites, one: Record) -> None:
    await writes.add(one, one.key, one.size_bytes)


@pytest.mark.parametrize(("name", "size_bytes"), [("IN_FLIGHT", 1), ("IN_FLIGHT_BYTES", 100)])
def test_add_blocks_while_too_much_is_in_flight(name: str, size_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, name, 20 * size_bytes)

    async def run() -> None:
        client = FakeKv(gates={b"k0": asyncio.Event()})
        incoming = Incoming(Mock())
        writes = BulkWrites(client, FakeCollections(client), incoming, 4, 0)
        taken = 0

        async def add_all() -> None:
            nonlocal taken
            while True:
                await add(writes, record(taken, size_bytes))
                taken += 1

        adding = asyncio.create_task(add_all())
        for _ in range(1_000):
            await asyncio.sleep(0)
        adding.cancel()
        assert 20 <= taken <= 21
        assert (writes.lines, writes.last) == (0, None)
        client.gates[b"k0"].set()
        await writes.finish()
        assert writes.lines == taken
        assert writes.new == len(client.data) == taken
        await incoming.aclose()

    asyncio.run(run())


def test_new_keys_and_replaced_values_are_counted() -> None:
    async def run() -> None:
        client = FakeKv()
        await client.put(b"k1", b"old")
        incoming = Incoming(Mock())
        writes = BulkWrites(client, FakeCollections(client), incoming, 4, 0)
        writes.overwrites = True
        for number in (0, 1, 2, 2):
            await add(writes, record(number))
        await writes.finish()
        assert (writes.new, writes.replaced) == (2, 2)
        await incoming.aclose()

    asyncio.run(run())


@pytest.mark.long
@pytest.mark.parametrize("case", ["sorted", "shuffled", "repeated"])
def test_new_keys_are_counted_exactly(cli, case) -> None:  # noqa: F811
    keys = [f"{{t}}/{number:04d}" for number in range(2_000)]
    for key in (keys[0], keys[767], keys[1500]):  # the first, the last and an inner key of a batch
        cli(f"put {key} old")
    if case == "shuffled":
        random.Random(1).shuffle(keys)
    if case == "repeated":
        keys += keys[1500:1800]
    Path("pairs.csv").write_text("key,value\n" + "".join(f"{key},new\n" for key in keys))
    assert f"1997 new, {len(keys) - 1997} replaced" in cli("import pairs.csv --overwrite")[2]


@pytest.mark.long
@pytest.mark.parametrize("step", [1, -1])
def test_an_import_into_an_empty_prefix_takes_one_request_for_each_batch(cli, monkeypatch, step) -> None:  # noqa: F811
    commit, checked_keys = Transaction._commit, []
    monkeypatch.setattr(Transaction, "read_ahead", Mock(side_effect=AssertionError))
    monkeypatch.setattr(Transaction, "_commit", lambda txn: checked_keys.append(len(txn._versions)) or commit(txn))
    numbers = range(2 * batches.BATCH_PAIRS)[::step]
    Path("pairs.csv").write_text("key,value\n" + "".join(f"{{t}}/{number:04d},v\n" for number in numbers))
    assert cli("import pairs.csv")[0] == 0
    assert checked_keys == [0 if step == 1 else batches.BATCH_PAIRS] * 2  # sorted keys are checked as one range


@pytest.mark.long
def test_a_permitted_import_is_not_audited_as_a_refusal(tmp_path) -> None:
    path = tmp_path / "pairs.csv"
    path.write_text("key,value\n" + "".join(f"{'ab'[number % 2]}/{number},v\n" for number in range(2_000)))
    with closing(Simulated()) as cluster:
        login = cluster.user("app", "read,write a/", "read,write b/")
        cluster.user("root", "admin")
        cluster.ok("auth on")
        refusals = cluster.refusals
        ran = cluster.kv(f"import {path}", login)
        assert ran.code == 0 and "2000 new" in ran.err and cluster.refusals == refusals, ran
