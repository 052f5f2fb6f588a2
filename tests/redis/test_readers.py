"""A client that only reads a key never makes the key's writers wait: not in a gateway's queue, and not by a lock."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.client.collections import Collections
from raftkv.client.rpc.deadlines import CancelScope
from raftkv.client.txn.attempts import OPTIMISTIC_MAX
from raftkv.client.txn.transaction import Transaction
from raftkv.daemons.tasks import Tasks
from raftkv.machines.collections import operations as op
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.users import READ, SCRIPT, WRITE, Mode
from raftkv.redis.execution.guesses import Guesses
from raftkv.redis.execution.jobs import ExecJob, WorkerJob
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.scripting.messages import Program, Step
from raftkv.redis.scripting.pool import GROW_S, Pool
from raftkv.redis.scripting.sources import sha_of
from raftkv.redis.wire.replies import NO_ARRAY
from tests.client.contention import ContentionRig
from tests.redis.auth_rig import AuthRig, with_users
from tests.redis.rig import admitted, decoded
from tests.redis.transaction_rig import Gateway, _set
from tests.virtual import now, run_virtual

USERS = {"owner": {b"": SCRIPT, b"k": WRITE}, "reader": {b"": SCRIPT, b"k": READ, b"own": WRITE}}
WRITING = ["EVAL", "return redis.call('incr', KEYS[1])", "1", "k"]
READING = ["EVAL_RO", "return 1", "1", "k"]


@pytest.mark.parametrize(
    ("user", "commands"),
    [
        ("owner", [READING]),
        ("owner", ["MULTI", READING, "GET k", "EXEC"]),
        ("reader", [READING]),
        ("reader", [["EVAL", "return 1", "1", "k"]]),
        ("reader", [["EVAL", "return 1", "2", "k", "own"]]),
        ("reader", [["EVAL", "return 1", "1", "own"], READING]),
        ("reader", ["MULTI", "SET own 1", "GET k", READING, "EXEC"]),
        ("reader", ["LCS k k"]),
    ],
)
def test_a_job_that_can_not_write_a_key_does_not_delay_its_scripts(user: str, commands: list[Any]) -> None:
    async def script(auth: AuthRig) -> None:
        remote = auth.rig.remote
        remote.is_serving = False  # so the first job stays in flight
        auth.client(user).send(*commands)
        auth.client("owner").send(WRITING)
        await auth.rig.settle()
        assert len(remote.batches) == 2

    with_users(script, **USERS)


def test_the_readers_of_a_key_share_a_batch_which_a_pipeline_does_not_join_to_the_writers() -> None:
    async def script(auth: AuthRig) -> None:
        remote = auth.rig.remote
        remote.is_serving = False
        reading, writing = (["EVAL", "return 1", "1", key] for key in ("k", "own"))
        for commands in ([reading], [reading], [reading], [reading, writing], [writing]):
            auth.client("reader").send(*commands)
        await auth.rig.settle()
        assert [(len(batch.jobs), len(batch.queue.waiting)) for batch in remote.batches] == [(1, 2), (2, 1)]

    with_users(script, **USERS)


@pytest.mark.parametrize(("mode", "lockable"), [(Mode.ON, (b"own",)), (Mode.TRIAL, (b"",)), (Mode.OFF, (b"",))])
@pytest.mark.parametrize("commands", [["MGET k k2"], ["GET k", "GET k2"], ["MULTI", "GET k", "EXEC"], [READING]])
def test_every_job_knows_what_its_user_may_lock(mode: Mode, lockable: tuple[bytes], commands: list[Any]) -> None:
    async def script(auth: AuthRig) -> None:
        await auth.rig.become_follower()
        auth.rig.remote.is_serving = False
        auth.rig.executor.local.shard_here = lambda key: -1  # type: ignore[method-assign]
        auth.client("reader").send(*commands)
        await auth.rig.settle()
        assert [batch.first.lockable for batch in auth.rig.remote.batches] == [lockable]

    with_users(script, mode, **USERS)


def test_a_user_whose_script_was_killed_waits_for_the_new_worker_and_others_do_not() -> None:
    launch_s = 10 * GROW_S

    async def launch() -> Any:
        await asyncio.sleep(launch_s)
        return SimpleNamespace(is_alive=True, kill=lambda: None)

    async def run() -> None:
        pool = Pool(launch, Tasks(lambda name, error: pytest.fail(repr(error))))
        idle, killed = await asyncio.gather(pool.borrow(b"owner"), pool.borrow(b"reader"))
        pool.give_back(idle, b"owner")
        killed.is_alive = False  # type: ignore[misc]
        pool.give_back(killed, b"reader")
        began_s, reader = now(), asyncio.ensure_future(pool.borrow(b"reader"))
        await asyncio.sleep(0)
        assert "still starting" in pool.obstacle()
        assert await pool.borrow(b"owner") is idle
        assert (await reader).is_alive and now() == pytest.approx(began_s + launch_s, abs=GROW_S / 2)

    run_virtual(run())


# ---- locks


class Interference:
    """Records the gateway's locks, and runs `writes` as another client after each of its first `runs` runs."""

    def __init__(self, rig: ContentionRig, patch: pytest.MonkeyPatch, runs: int, *writes: Any) -> None:
        self.locked: list[bytes] = []
        lock, run = Transaction._take_locks, RemoteStore._run_with_pages
        left = iter(range(runs))

        async def recorded(txn: Transaction, keys: list[bytes], **options: bool) -> None:
            self.locked += keys
            await lock(txn, keys, **options)

        async def disturbed(store: RemoteStore, *args: Any) -> Any:
            view = await run(store, *args)
            for name, *arguments in writes if next(left, None) is not None else ():
                async with asyncio.timeout(0.3):  # less than a write waits for a lock
                    await getattr(store._kv, name)(*arguments)
            return view

        patch.setattr(Transaction, "_take_locks", recorded)
        patch.setattr(RemoteStore, "_run_with_pages", disturbed)


@pytest.fixture
def rig() -> Iterator[ContentionRig]:
    with ContentionRig(cluster_version=FLOOR.number) as made:
        yield made


def execute(gateway: Gateway, watched: Any, *requests: list[bytes]) -> Any:
    """Run a MULTI of a user who may write only the key `own`."""
    commands = [admitted(request) for request in requests]
    for command in commands:
        command.lockable = (b"own",)
    return gateway.clerk.do(gateway._run(ExecJob(commands, watched, CancelScope(0.0), _set)))


@pytest.mark.long
def test_a_reader_that_keeps_losing_conflicts_reads_a_snapshot(rig: ContentionRig, monkeypatch: Any) -> None:
    other = Interference(rig, monkeypatch, 99, ("put", rig.a, b"0"))
    assert execute(Gateway(rig), {}, [b"GET", rig.a], [b"GET", rig.b]) == [b"0", b"0"]
    assert other.locked == []


def script_of_a_reader(gateway: Gateway, source: bytes) -> Any:
    request = [b"EVAL", source, b"0"]
    command = admitted(request)
    command.lockable = ()
    program = Program([Step(0, request, sha_of(source), source)], resp3=False, grants=None, is_logged_in=False)

    async def run() -> Any:
        job = WorkerJob(program, [command], {}, CancelScope(0.0), _set)
        job.first_conflict_s = float("-inf")
        return await gateway._run(job)

    (effect,) = gateway.clerk.do(run())
    return decoded(effect.reply)[0]


def before_each_call(patch: pytest.MonkeyPatch, owner: type, name: str, write: Any) -> None:
    original = getattr(owner, name)

    async def disturbed(*args: Any, **options: Any) -> Any:
        await write()
        return await original(*args, **options)

    patch.setattr(owner, name, disturbed)


@pytest.mark.long
def test_prefetched_keys_come_from_the_snapshot_of_the_script(rig: ContentionRig, monkeypatch: Any) -> None:
    gateway, values = Gateway(rig), itertools.count()
    kv = gateway.clerk.kv

    async def write() -> None:
        await kv.commit_if({}, dict.fromkeys([b"k1", b"k100"], b"%d" % next(values)))
        await asyncio.sleep(0.05)  # a prefetch skips keys that are still locked

    gateway.clerk.do(write())
    before_each_call(monkeypatch, Guesses, "prefetch", write)
    source = b"local t = {} for i = 1, 100 do t[i] = redis.call('get', 'k' .. i) end return {t[1], t[100]}"
    first, last = script_of_a_reader(gateway, source)
    assert first == last and int(first) >= OPTIMISTIC_MAX


@pytest.mark.long
@pytest.mark.parametrize("is_script", [False, True])
def test_the_pages_of_a_busy_collection_come_from_the_snapshot(
    rig: ContentionRig, monkeypatch: Any, is_script: bool
) -> None:
    gateway = Gateway(rig)
    execute(gateway, {}, [b"RPUSH", b"queue", *[bytes(50)] * 200])
    push = [[op.LIST_PUSH, 0, b"x"]]
    before_each_call(monkeypatch, Collections, "pages", lambda: Collections(gateway.clerk.kv).operate(b"queue", push))
    if is_script:
        elements = script_of_a_reader(gateway, b"return redis.call('lrange', 'queue', 0, 149)")
    else:
        elements, _ = execute(gateway, {}, [b"LRANGE", b"queue", b"0", b"149"], [b"GET", rig.a])
    assert list(elements) == [bytes(50)] * 150


@pytest.mark.long
def test_a_writer_that_keeps_losing_conflicts_locks_only_its_own_keys(rig: ContentionRig, monkeypatch: Any) -> None:
    other = Interference(rig, monkeypatch, 5, ("put", rig.a, b"0"))
    assert execute(Gateway(rig), {}, [b"GET", rig.a], [b"INCR", b"own"]) == [b"0", 1]
    assert set(other.locked) == {b"own"}


@pytest.mark.long
@pytest.mark.parametrize("is_written", [False, True])
def test_a_watched_absent_key_is_locked_only_for_the_commit(
    rig: ContentionRig, monkeypatch: Any, is_written: bool
) -> None:
    gateway = Gateway(rig)
    watched = gateway.watch(b"absent")
    other = Interference(rig, monkeypatch, is_written, ("put", b"absent", b"1"), ("delete", b"absent"))
    assert execute(gateway, watched, [b"INCR", b"own"]) == (NO_ARRAY if is_written else [1])
    assert (other.locked, rig.value(b"own")) == ([b"absent"], None if is_written else b"1")


@pytest.mark.long
def test_a_read_only_transaction_does_not_lock_a_watched_absent_key(rig: ContentionRig, monkeypatch: Any) -> None:
    gateway, other = Gateway(rig), Interference(rig, monkeypatch, 0)
    assert execute(gateway, gateway.watch(b"absent"), [b"GET", rig.a]) == [b"0"]
    assert other.locked == []
