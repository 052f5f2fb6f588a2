"""Collections in the gateway: views that commit operations, pages that are fetched on demand, and pipelines."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.machines.collections import operations as op
from raftkv.machines.records import Found, Item, item_to_wire
from raftkv.machines.results import CONFLICT
from raftkv.protocol.errors import TooLarge
from raftkv.redis.execution.jobs import ExecJob
from raftkv.redis.execution.queues import Batch, KeyQueue
from raftkv.redis.execution.remote import RERUNS_FREE, RemoteStore
from raftkv.redis.execution.router import BULK_COMMANDS_MIN
from raftkv.redis.execution.view import COPIED_MAX, View, state_of
from raftkv.redis.scripting.messages import Assignment, Program, Read, Step
from raftkv.redis.wire.errors import suits_a_worker, too_many_reruns
from raftkv.redis.wire.replies import encode
from raftkv.redis.worker.jobs import Execution
from tests.machines.collections.group import KEY, MANY, OTHER, SHARD, Kv
from tests.machines.collections.stored import READ_ALL
from tests.redis.rig import RedisRig, admitted, decoded, on_a_leader
from tests.virtual import run_virtual
from tests.wire import TXN_COMMIT

NAMES = {"A": KEY.decode(), "B": OTHER.decode()}


def request_of(text: str) -> list[bytes]:
    return [NAMES.get(word, word).encode() for word in text.split()]


def batch_of(*multis: list[str], watched: dict[bytes, Any] | None = None) -> Batch:
    jobs: list[Any] = [
        ExecJob([admitted(request_of(text)) for text in multi], watched or {}, CancelScope(1e9), print)
        for multi in multis
    ]
    return Batch(KeyQueue({}), jobs, print)


def pages_of(kv: Kv, key: bytes, version: int, numbers: list[int]) -> dict[int, bytes]:
    return dict(zip(numbers, kv.machine.reads.pages(kv.group.engine, SHARD, key, version, numbers), strict=False))


Attempt = tuple[Any, dict[bytes, Found], dict[bytes, Item | None]]
"""The replies, conditions and changes of a run."""


def in_event_loop(kv: Kv, multis: list[list[str]], watched: dict[bytes, Any] | None = None) -> Attempt:
    batch = batch_of(*multis, watched=watched)
    found = {key: kv.get(key) for job in batch.jobs for key in job.keys}
    view = batch.run(found, 0, lambda key, version, number, _: pages_of(kv, key, version, [number])[number])
    return [encode(result, False) for result in batch.results.values()], view.conditions, view.changes


def in_worker(kv: Kv, multis: list[list[str]]) -> Attempt:
    def ask(message: Any) -> Any:
        return {key: kv.get(key) for key in message.keys} if isinstance(message, Read) else pages_of(kv, *message)

    execution = Execution(Assignment([], {}, is_cluster=False), cast(Any, None), ask)
    for multi in multis:
        execution.run(Program([Step(0, request_of(text)) for text in multi], False, None, False))
    effects, read, changes, _ = execution.done()
    replies = [encode([effect.reply for effect in each], False) for each in effects]
    return replies, {key: kv.get(key) for key in read}, changes


def commit(kv: Kv, attempt: Attempt) -> bool:
    reads = [[key, found.version] for key, found in attempt[1].items()]
    writes = [[key, item_to_wire(item)] for key, item in attempt[2].items()]
    code = kv.group.run_one([TXN_COMMIT, kv.txid(), [[SHARD, reads, writes]]])[0]
    assert code in (0, CONFLICT)
    return code == 0


def call(kv: Kv, *commands: str) -> list[Any]:
    attempt = in_event_loop(kv, [list(commands)])
    assert commit(kv, attempt)
    return decoded(attempt[0][0])[0]


def contents(kv: Kv) -> list[Any]:
    found = {key: kv.get(key) for key in (KEY, OTHER)}
    return [
        (one.kind, one.ttl_ms, kv.query(key, READ_ALL[one.kind]) if one.kind else one.value)
        for key, one in found.items()
    ]


# ---- serializability

QUEUEING = [
    "RPUSH K V",
    "LPUSH K V V",
    "RPUSH K LONG LONG LONG",
    "LPOP K",
    "RPOP K 2",
    "LMOVE K K LEFT RIGHT",
    "LSET K 0 V",
]
OTHERS = [
    *("LREM K 0 V", "LTRIM K 1 -1", "RPUSHX K V", "BLPOP K K 0", "LLEN K", "LRANGE K 0 -1", "SADD K V", "SREM K V"),
    *("SMOVE K K V", "SUNIONSTORE K K K", "HSET K V V", "HINCRBY K V 1", "ZADD K 1 V", "ZPOPMIN K", "XADD K 1-* V V"),
    *("EXISTS K", "TYPE K", "PTTL K", "PEXPIRE K 500", "PEXPIRE K 900 NX", "PERSIST K", "DEL K", "DEL K K", "GET K"),
    *("SET K V", "SET K V KEEPTTL", "SETNX K V", "APPEND K V", "MGET K K", "RENAME K K", "COPY K K REPLACE"),
]


def arbitrary(rng: random.Random, count_max: int) -> list[str]:
    choices = {"K": "AB", "V": "12", "LONG": ["x" * 3_000]}
    templates = [rng.choice(rng.choice([QUEUEING, OTHERS])) for _ in range(rng.randint(1, count_max))]
    return [" ".join(rng.choice(choices.get(word, [word])) for word in text.split()) for text in templates]


@pytest.mark.long
@pytest.mark.parametrize("run", [in_event_loop, in_worker])
def test_a_batch_that_commits_after_other_writes_is_as_if_it_had_run_after_them(
    run: Callable[[Kv, list[list[str]]], Attempt], seed: int = 1
) -> None:
    rng, outcomes = random.Random(seed), Counter[str]()
    for _ in range(12):
        kv, serial = Kv(), Kv()
        for _ in range(30):
            multis, meanwhile = [arbitrary(rng, 2) for _ in range(rng.choice([1, 1, 2]))], arbitrary(rng, 1)
            attempt, before = run(kv, multis), {key: kv.get(key) for key in (KEY, OTHER)}
            assert call(kv, *meanwhile) == call(serial, *meanwhile)
            is_overtaken = any(state_of(kv.get(key)) != state_of(before[key]) for key in attempt[2])
            if commit(kv, attempt):
                outcomes["overtaken" if is_overtaken else "undisturbed"] += 1
                for multi, reply in zip(multis, attempt[0], strict=True):
                    assert decoded(reply)[0] == [call(serial, text)[0] for text in multi], (multis, meanwhile)
            assert contents(kv) == contents(serial), (multis, meanwhile)
    assert outcomes["overtaken"] and outcomes["undisturbed"]


@pytest.mark.parametrize("look", ["", "EXISTS A", "TYPE A", "PTTL A", "LLEN A", "SADD A 1", "PERSIST A"])
def test_only_a_collection_that_is_inspected_depends_on_its_version(look: str) -> None:
    kv = Kv()
    call(kv, "RPUSH A 1 2")
    attempt = in_event_loop(kv, [["LMOVE A B LEFT LEFT", *[look] * bool(look)]])
    call(kv, "RPUSH A 3", "RPUSH B 4")
    assert commit(kv, attempt) == (not look)


def test_a_watched_collection_depends_on_its_version() -> None:
    kv = Kv()
    call(kv, "RPUSH A 1 2")
    attempt = in_event_loop(kv, [["LPOP A"]], {KEY: state_of(kv.get())})
    call(kv, "RPUSH A 3")
    assert not commit(kv, attempt)


@pytest.mark.long
def test_a_collection_that_is_too_large_to_rename_is_refused_at_once() -> None:
    kv = Kv()
    for _ in range(2):
        kv.operate(KEY, [op.LIST_PUSH, 0, *[b""] * (COPIED_MAX // 2 + 1)])
    refusal, length = call(kv, "RENAME A B", "LLEN A")
    assert "can't be renamed" in refusal and length == COPIED_MAX + 2


@pytest.mark.parametrize("run", [in_event_loop, in_worker])
def test_a_collection_with_too_many_bytes_to_rename_is_refused(run):
    kv = Kv()
    for _ in range(9):
        kv.operate(KEY, [op.LIST_PUSH, 0, bytes(1_000_000)])
    call(kv, "RPUSH B kept")
    (replies,), _, changes = run(kv, [["RENAME A B", "LINDEX B 0"]])
    assert b"8388608 bytes can't be renamed" in replies and b"kept" in replies and not changes


# ---- pages from another node


def run_remotely(kv: Kv, commands: list[str]) -> tuple[Attempt, int]:
    """Return the attempt of an EXEC, and how often it has run."""
    batch, runs = batch_of(commands), 0
    job = batch.first

    def counted(view: View) -> Any:
        nonlocal runs
        runs += 1
        return ExecJob.run(cast(ExecJob, job), view)

    async def pages(key: bytes, version: int, numbers: list[int], txn: None) -> dict[int, bytes]:
        return pages_of(kv, key, version, numbers)

    async def run() -> View:
        store = RemoteStore(cast(Any, SimpleNamespace(_flags=0, _cluster=None)), *[cast(Any, None)] * 3)
        store.collections = cast(Any, SimpleNamespace(pages=pages))
        return await store._run_with_pages(batch, {key: kv.get(key) for key in job.keys})

    cast(Any, job).run = counted
    view = run_virtual(run())
    return ([encode(batch.results[job], False)], view.conditions, view.changes), runs


def test_the_pages_of_many_commands_are_found_together() -> None:
    kv, keys = Kv(), [f"{{{KEY.decode()}}}{number}" for number in range(40)]
    for key in keys:
        kv.operate(key.encode(), [op.HASH_PUT, 0, b"f", bytes(5_000)])
    kv.operate(KEY, [op.SET_ADD, *[element + bytes(200) for element in MANY]])
    commands = [*(f"HSET {key} g 1" for key in keys), *(f"SADD A {number}" for number in range(200))]
    attempt, runs = run_remotely(kv, commands)
    assert runs <= 6 and attempt == in_event_loop(kv, [commands]) and commit(kv, attempt)


def test_pages_that_the_transaction_has_added_may_be_among_the_siblings_to_fetch() -> None:
    kv, commands = Kv(), ["RPUSH A " + "y" * 5_000, "LRANGE A 0 -1"]
    kv.operate(KEY, [op.LIST_PUSH, 0, *[bytes(5_000)] * 10])
    assert run_remotely(kv, commands)[0] == in_worker(kv, [commands]) == in_event_loop(kv, [commands])


@pytest.mark.long
def test_a_run_that_lacked_pages_leaves_no_trace() -> None:
    rng, kv = random.Random(1), Kv()
    for _ in range(60):
        call(kv, "DEL A", "RPUSH A" + (" " + "x" * 3_000) * 4)
        commands = [text for text in arbitrary(rng, 8) if "XADD" not in text]
        attempt, _ = run_remotely(kv, commands)
        assert attempt == in_event_loop(kv, [commands]) and commit(kv, attempt)


@pytest.mark.long
def test_a_command_that_walks_through_a_large_collection_is_left_to_a_worker() -> None:
    kv = Kv()
    for _ in range(3):
        kv.operate(KEY, [op.LIST_PUSH, 0, *[bytes(3_000)] * 800])
    attempt, runs = run_remotely(kv, ["LRANGE A 0 99"])
    assert runs <= RERUNS_FREE and decoded(attempt[0][0]) == [[[bytes(3_000)] * 100]]
    with pytest.raises(TooLarge) as refused:
        run_remotely(kv, ["LRANGE A 0 -1"])
    assert suits_a_worker(refused.value, False)
    assert commit(kv, in_worker(kv, [["RENAME A B"]])) and kv.query(OTHER, [op.LENGTH, op.LIST]) == 2_400


# ---- on a leader


@pytest.mark.long
def test_a_pipeline_keeps_its_order_and_shares_log_entries() -> None:
    async def script(rig: RedisRig) -> None:
        last = rig.rig.replica.raft.last_index
        pushes = [f"RPUSH k {number}" for number in range(100)]
        replies = await rig.call(*pushes, "LSET k x y", "SADD k 1", "LPOP k", "LLEN k", "DEL k", "SADD k 1", "TYPE k")
        assert replies[:100] == list(range(1, 101))
        assert [reply.split()[0] for reply in replies[100:102]] == ["ERR", "WRONGTYPE"]
        assert replies[102:] == [b"0", 99, 1, 1, b"set"]
        assert rig.rig.replica.raft.last_index - last == 3

    on_a_leader(script)


def test_a_command_that_is_too_large_fails_alone() -> None:
    async def script(rig: RedisRig) -> None:
        assert await rig.call(["HSET", "k", "f", "x" * 1_000_000]) == [1]
        costly = "HINCRBYFLOAT k n 0x1p99999"
        replies = await rig.call("HINCRBY k i 1", costly, "HINCRBY k i 1", costly, "HINCRBY k i 1")
        assert replies[::2] == [1, 2, 3] and all(reply.startswith("ERR") for reply in replies[1::2])

    on_a_leader(script)


def test_a_pipeline_that_is_too_large_for_a_transaction_ends_in_the_state_machine() -> None:
    async def script(rig: RedisRig) -> None:
        transport = rig.send(*[f"SADD {number} m" for number in range(BULK_COMMANDS_MIN)])
        await rig.settle()
        while rig.remote.waiting:
            assert len(rig.remote.answer(too_many_reruns(1))) > 1
        for _ in range(BULK_COMMANDS_MIN):
            await rig.rig.commit_all()
        assert decoded(transport.sent) == [1] * BULK_COMMANDS_MIN

    on_a_leader(script)


@pytest.mark.parametrize("commands", [["RENAME a b"], ["MULTI", "RENAME a b", "EXEC"]])
def test_a_command_that_needs_too_many_reruns_continues_in_a_worker(commands: list[str]) -> None:
    async def script(rig: RedisRig) -> None:
        await rig.become_follower()
        transport = rig.send(*commands)
        await asyncio.sleep(0.01)
        rig.remote.answer(too_many_reruns(1))
        await asyncio.sleep(0.01)
        await rig.remote.serve()
        await asyncio.sleep(0.01)
        assert b"ERR no such key" in transport.sent

    on_a_leader(script)
