"""The executor's policy: which jobs share a batch, and what follows each kind of error."""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from typing import Any, cast

import pytest

from raftkv.client.kv import RaftKV
from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.tasks import Tasks
from raftkv.machines.slots import slot_of
from raftkv.protocol.errors import (
    Aborted,
    Busy,
    CommitUnknown,
    Conflict,
    NoAnswer,
    NotLeader,
    OutcomeUnknown,
    RaftKVError,
    ShuttingDown,
    TooLarge,
)
from raftkv.protocol.timeouts import REDIS_S_DEFAULT
from raftkv.redis.execution import queues
from raftkv.redis.execution.executor import OPTIMISTIC_S, RETRY_PAUSE_S
from raftkv.redis.execution.jobs import NEVER, CommandJob
from raftkv.redis.execution.queues import BATCH_WEIGHT_MAX
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.execution.view import Write
from raftkv.redis.wire.errors import refusal_of
from raftkv.redis.wire.replies import Refusal
from tests.redis.rig import FakeTransport, RedisRig, admitted, decoded, many, on_a_leader
from tests.virtual import now, run_virtual

INCR_SCRIPT = ["EVAL", "return redis.call('incr', KEYS[1])", "1", "k"]
JOBS: dict[str, list[Any]] = {"command": ["INCR k"], "exec": ["MULTI", "INCR k", "EXEC"], "script": [INCR_SCRIPT]}
"""The kinds of job that are batched. Each increments `k`."""

each_job = pytest.mark.parametrize("job", JOBS)


def check(script: Callable[[RedisRig], Awaitable[None]], mode: str = "plain", *, leads: bool = True) -> None:
    """Run `script`. Afterwards no request may be in flight, and all queues must have released their keys."""

    async def checked(rig: RedisRig) -> None:
        if not leads:
            await rig.become_follower()
        await script(rig)
        await rig.settle()
        assert (rig.remote.waiting, rig.executor._queues, rig.executor._worker_queues) == ([], {}, {})

    on_a_leader(checked, mode)


def last(transport: FakeTransport) -> Any:
    """Return the last reply; of an EXEC, that to its last command."""
    reply = decoded(transport.sent)[-1]
    return reply[-1] if isinstance(reply, list) else reply


def sizes(rig: RedisRig) -> list[int]:
    """Return the number of jobs in each batch that is at the remote store."""
    return [len(batch.jobs) for batch in rig.remote.batches]


async def serve(rig: RedisRig, error: RaftKVError | None = None) -> None:
    """Serve the oldest remote request, and wait until its replies are sent and the next batch has started."""
    await rig.remote.serve(error)
    await asyncio.sleep(RETRY_PAUSE_S)


async def batch_of_three(rig: RedisRig, job: str) -> list[FakeTransport]:
    """Return the clients of a batch that is at the remote store. `k` is 1."""
    _, *clients = [rig.send(*JOBS[job]) for _ in range(4)]
    await serve(rig)
    assert sizes(rig) == [3]
    return clients


def submit(rig: RedisRig, line: str, results: list[Any], token: Any = None) -> None:
    """Forward a command without a deadline. Its token and result are appended to `results`."""
    job = CommandJob(admitted(line), False, CancelScope(NEVER), lambda *done: results.append(done), token)
    rig.executor.submit([job])


# ---- batches


@pytest.mark.long
def test_the_updates_that_wait_for_a_key_share_a_commit() -> None:
    async def script(rig: RedisRig) -> None:
        results: list[Any] = []
        for number in range(BATCH_WEIGHT_MAX + 10):
            submit(rig, "INCR k", results, number)
        for size in (1, BATCH_WEIGHT_MAX, 9):
            assert sizes(rig) == [size]
            await serve(rig)
        assert results == [(number, number + 1) for number in range(BATCH_WEIGHT_MAX + 10)]

    check(script)


def test_a_refused_command_does_not_affect_its_batch() -> None:
    async def script(rig: RedisRig) -> None:
        clients = [rig.send(command) for command in ("APPEND k x", "INCR k", "APPEND k y")]
        await serve(rig)
        await serve(rig, Conflict([b"k"]))
        await serve(rig)
        assert list(map(last, clients)) == [1, "ERR value is not an integer or out of range", 2]
        client = rig.send("APPEND k z")
        await serve(rig, Busy("full"))
        assert last(client).startswith("BUSY ") and rig.remote.stored[b"k"].value == b"xy"

    check(script, leads=False)


@pytest.mark.parametrize("keys", ["a", "a b"])
def test_execs_on_the_same_keys_share_commits_and_have_serial_results(keys: str) -> None:
    async def script(rig: RedisRig) -> None:
        before = rig.rig.replica.raft.last_index
        orders = [keys.split(), keys.split()[::-1]] * 10
        clients = [rig.send("MULTI", *(f"INCR {key}" for key in order), "GET a", "EXEC") for order in orders]
        await rig.settle()
        for number, client in enumerate(clients, 1):
            assert decoded(client.sent)[-1] == [number] * len(keys.split()) + [b"%d" % number]
        assert rig.rig.replica.raft.last_index - before == 2

    check(script)


def test_multi_key_writes_on_the_same_keys_share_a_commit() -> None:
    async def script(rig: RedisRig) -> None:
        before = rig.rig.replica.raft.last_index
        clients = [rig.send(line) for line in ("MSETNX a 1 b 2", "MSETNX b 3 a 4", "DEL a b", "MSETNX a 5 b 6")]
        await rig.settle()
        assert list(map(last, clients)) == [1, 0, 2, 1]
        assert rig.rig.replica.raft.last_index - before == 2
        assert await rig.call("MGET a b") == [[b"5", b"6"]]

    check(script)


def test_execs_whose_keys_overlap_only_partly_do_not_wait_for_each_other() -> None:
    async def script(rig: RedisRig) -> None:
        for keys in ("ab", "bc", "abc", "a", "b"):
            rig.send("MULTI", *(f"INCR {key}" for key in keys), "EXEC")
        assert sizes(rig) == [1] * 5
        for _ in range(5):
            await serve(rig)

    check(script, leads=False)


@pytest.mark.parametrize("command", ["INCR k", INCR_SCRIPT], ids=["command", "script"])
def test_a_watched_exec_is_never_batched(command: Any) -> None:
    """Its watch is compared with the loaded keys, which don't show the writes of earlier jobs in the batch."""

    async def script(rig: RedisRig) -> None:
        rig.send("SET k 0")
        await serve(rig)
        watchers = [rig.connect() for _ in range(2)]
        for connection, _ in watchers:
            connection.data_received(many("WATCH k"))
            await serve(rig)
        for connection, _ in watchers:
            rig.send("MULTI", command, "EXEC")
            rig.send("MULTI", command, "EXEC")
            connection.data_received(many("MULTI", command, "EXEC"))
        watched_batches = []
        while rig.remote.waiting:
            jobs = rig.remote.batches[0].jobs
            watched_batches += [len(jobs)] if any(job.watched for job in jobs) else []
            await serve(rig, Busy("full"))
        assert watched_batches == [1, 1]

    check(script, leads=False)


def test_an_endless_script_does_not_delay_updates_of_its_key() -> None:
    async def script(rig: RedisRig) -> None:
        endless = rig.send(["EVAL", "while true do end", "1", "k"])  # the remote store keeps it in flight
        assert await rig.call("INCR k", "MULTI", "INCR k", "EXEC") == [1, b"OK", b"QUEUED", [2]]
        assert endless.sent == b""
        rig.remote.answer(Busy("killed"))

    check(script)


def test_scripts_that_share_one_key_are_batched_and_release_the_others() -> None:
    async def script(rig: RedisRig) -> None:
        clients = [rig.send([*INCR_SCRIPT[:2], "2", "k", own]) for own in "abc"]
        await serve(rig)
        assert sizes(rig) == [2] and set(rig.executor._worker_queues) == {b"k", b"b", b"c"}
        await serve(rig)
        assert list(map(last, clients)) == [1, 2, 3]

    check(script)


def test_a_script_that_writes_an_undeclared_key_moves_to_its_queue() -> None:
    async def script(rig: RedisRig) -> None:
        undeclared = rig.send(["EVAL", "return redis.call('incr', 'k')", "1", "other"])
        declared = rig.send(INCR_SCRIPT)
        await serve(rig)
        assert undeclared.sent == b"" and sizes(rig) == [1]
        await serve(rig)
        await serve(rig)
        assert (last(declared), last(undeclared)) == (1, 2)

    check(script)


# ---- errors


@each_job
@pytest.mark.parametrize("error", [Conflict([b"k"]), Aborted("x")], ids=["Conflict", "Aborted"])
def test_a_conflict_is_retried_and_only_the_last_attempt_counts(job: str, error: RaftKVError) -> None:
    async def script(rig: RedisRig) -> None:
        clients = await batch_of_three(rig, job)
        clients.append(rig.send(*JOBS[job]))
        await serve(rig, error)
        assert sizes(rig) == [4]
        await serve(rig)
        assert list(map(last, clients)) == [2, 3, 4, 5]

    check(script, leads=False)


@each_job
def test_a_job_that_keeps_losing_conflicts_takes_locks(job: str) -> None:
    async def script(rig: RedisRig) -> None:
        client, began_s = rig.send(*JOBS[job]), now()
        while rig.remote.batches[0].is_optimistic:
            await asyncio.sleep(OPTIMISTIC_S / 10)
            await serve(rig, Conflict([b"k"]))
        assert OPTIMISTIC_S < now() - began_s < 1.3 * OPTIMISTIC_S
        await serve(rig, Conflict([b"k"]))  # the SDK has retried until the deadline
        assert "TRYAGAIN" in last(client)

    check(script, leads=False)


def test_a_local_job_that_keeps_losing_conflicts_takes_locks_through_the_sdk() -> None:
    async def script(rig: RedisRig) -> None:
        rig.rig.replica.submit = lambda raw, deliver, token: deliver(token, Conflict([b"k"]))  # type: ignore[method-assign]
        client, began_s = rig.send("INCR k"), now()
        await rig.rig.until(lambda: rig.remote.waiting)
        assert now() - began_s == pytest.approx(OPTIMISTIC_S, abs=2 * RETRY_PAUSE_S)
        assert not rig.remote.batches[0].is_optimistic
        await serve(rig)
        assert last(client) == 1

    check(script)


@each_job
@pytest.mark.parametrize(
    "error", [OutcomeUnknown("x"), CommitUnknown(b"t" * 16, "x"), NoAnswer("x")], ids=lambda error: type(error).__name__
)
def test_an_unknown_outcome_is_never_retried(job: str, error: RaftKVError) -> None:
    async def script(rig: RedisRig) -> None:
        clients = await batch_of_three(rig, job)
        await serve(rig, error)
        for client in clients:
            assert client.closed if job == "script" else last(client).startswith("ERR outcome unknown")

    check(script, leads=False)


@pytest.mark.parametrize("job", ["command", "exec"])
def test_a_local_unknown_outcome_is_not_forwarded_but_the_jobs_behind_it_are(job: str) -> None:
    async def script(rig: RedisRig) -> None:
        logged, *queued = [rig.send(*JOBS[job]) for _ in range(3)]
        await asyncio.sleep(0.01)
        await rig.become_follower()
        await rig.settle()
        assert last(logged).startswith("ERR outcome unknown") and sizes(rig) == [2]
        await serve(rig)
        assert list(map(last, queued)) == [1, 2]

    check(script)


def test_a_locally_refused_batch_is_forwarded_and_keeps_its_queue() -> None:
    async def script(rig: RedisRig) -> None:
        await rig.lock(b"k")
        clients = [rig.send("INCR k") for _ in range(3)]
        await rig.settle()
        clients.append(rig.send("INCR k"))
        await rig.settle()
        assert sizes(rig) == [3]
        await serve(rig)
        await serve(rig)
        assert list(map(last, clients)) == [1, 2, 3, 4]

    check(script)


@each_job
def test_a_batch_that_is_too_large_is_split(job: str) -> None:
    async def script(rig: RedisRig) -> None:
        clients = await batch_of_three(rig, job)
        too_large = TooLarge("the transaction", 5)
        await serve(rig, too_large)
        for error in (None, too_large, None):
            assert sizes(rig) == [1]
            await serve(rig, error)
        assert list(map(last, clients)) == [2, str(refusal_of(too_large)), 3]

    check(script, leads=False)


@each_job
def test_a_late_job_is_answered_without_running(job: str) -> None:
    async def script(rig: RedisRig) -> None:
        rig.send(*JOBS[job])
        late = rig.send(*JOBS[job])
        await asyncio.sleep(REDIS_S_DEFAULT)
        timely = rig.send(*JOBS[job])
        rig.remote.answer(Busy("full"))
        await rig.settle()
        assert "timed out in the queue" in last(late) and sizes(rig) == [1]
        await serve(rig)
        assert last(timely) == 1

    check(script, leads=False)


@each_job
def test_a_job_is_not_batched_with_a_much_later_deadline(job: str) -> None:
    """The SDK would retry their commit until that deadline, after the first client has resent its command."""

    async def script(rig: RedisRig) -> None:
        for delay_s in (0.0, 0.0, 0.4, 0.2):
            await asyncio.sleep(delay_s)
            rig.send(*JOBS[job])
        for expected in ([1], [2], [1]):
            assert sizes(rig) == expected
            await serve(rig)

    check(script, leads=False)


def test_a_job_is_not_batched_behind_a_much_later_deadline() -> None:
    """A script that has changed queues waits behind younger ones."""

    async def script(rig: RedisRig) -> None:
        clients = [rig.send(INCR_SCRIPT) for _ in range(3)]
        clients[2].connection.session.timeout.deadline_s -= 1
        for _ in clients:
            assert sizes(rig) == [1]
            await serve(rig)

    check(script, leads=False)


@each_job
def test_a_job_that_becomes_late_while_its_batch_loads_does_not_run(job: str) -> None:
    async def script(rig: RedisRig) -> None:
        clients = await batch_of_three(rig, job)
        clients[1].connection.session.timeout.deadline_s = now()
        await serve(rig)
        assert (last(clients[0]), last(clients[2])) == (2, 3) and "timed out in the queue" in last(clients[1])

    check(script, leads=False)


@pytest.mark.parametrize("command", ["INCR k", "GET k", "SET k 1"])
def test_in_cluster_mode_a_local_refusal_becomes_moved(command: str) -> None:
    async def script(rig: RedisRig) -> None:
        rig.executor.redirect = lambda slot: Refusal(f"MOVED {slot} a:12")
        rig.send("INCR k")
        await asyncio.sleep(0.01)  # it is in the log, and a second one would wait in the key's queue
        client = rig.send(command)
        assert client.sent == b""
        await rig.become_follower()
        await rig.settle()
        assert last(client) == f"MOVED {slot_of(b'k')} a:12"

    check(script, "cluster")


def test_in_cluster_mode_an_update_of_a_locked_key_is_not_redirected() -> None:
    async def script(rig: RedisRig) -> None:
        rig.executor.redirect = lambda slot: Refusal(f"MOVED {slot} a:12")
        await rig.lock(b"k")
        client = rig.send("INCR k")
        await rig.settle()
        await serve(rig)
        assert last(client) == 1

    check(script, "cluster")


# ---- immediate refusals don't recurse


def test_many_batches_of_one_key_may_be_refused_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    """As by a replica that has just stepped down, under a thousand pipelines of INCR."""
    monkeypatch.setattr(queues, "BATCH_WEIGHT_MAX", 4)  # the number of batches matters, not their size

    async def script(rig: RedisRig) -> None:
        results: list[Any] = []
        count = sys.getrecursionlimit() * 4 // 2
        for _ in range(count):
            submit(rig, "INCR k", results)
        error = NotLeader(None)
        rig.remote.attempt = lambda batch: batch.done(batch, error)  # type: ignore[method-assign]
        rig.remote.answer(error)
        await rig.rig.until(lambda: len(results) == count)
        assert all(result is error for _, result in results)

    check(script)


def test_the_remote_store_delivers_an_immediate_refusal_later() -> None:
    """Otherwise a thousand commands of one pipeline, each refused, would be nested calls."""

    async def refuse() -> None:
        kv = RaftKV(["127.0.0.1:9"], rng=random.Random(1))
        remote = RemoteStore(kv, cast(Any, None), cast(Any, None), Tasks(lambda name, error: None))
        await remote.close()
        heard: list[RaftKVError] = []

        def next_one(left: int, error: RaftKVError) -> None:
            heard.append(error)
            if left:
                remote.start(remote.write(Write(b"k", None)), CancelScope(NEVER), next_one, left - 1)

        next_one(sys.getrecursionlimit(), ShuttingDown())
        await asyncio.sleep(0.01)
        assert len(heard) == sys.getrecursionlimit() + 1

    run_virtual(refuse())
