"""EXEC and scripts use `run_transaction`, so they meet advisory locks and unconfirmed reads. They run in a clerk."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from typing import Any

import hiredis
import pytest
from raftkv.daemons.redis.scripts.lanes import Order

from raftkv.client.patience import Patience
from raftkv.daemons.redis import remote
from raftkv.daemons.redis.execution.remote import TIMEOUT_S, Forward
from raftkv.daemons.redis.execution.view import State, View
from raftkv.daemons.redis.scripting.messages import Job, Step
from raftkv.daemons.redis.scripting.pool import Pool
from raftkv.daemons.redis.scripting.runner import Runner
from raftkv.daemons.redis.scripting.sources import sha_of
from raftkv.daemons.redis.wire.replies import NO_ARRAY
from raftkv.daemons.tasks import Tasks
from raftkv.sim.workers import launch_worker
from tests.client.contention import ContentionRig, increment

INCREMENT = b"local n for _, key in ipairs(KEYS) do n = redis.call('incr', key) end return n"
GET_UNDECLARED = b"return redis.call('get', '%b')"
"""Declared keys would be read ahead, and that request is linearizable."""


def decoded(reply: bytes) -> Any:
    reader = hiredis.Reader()
    reader.feed(bytes(reply))
    return reader.gets()


class Gateway:
    """The parts of a gateway that run transactions. Each method increments its keys, unless it gets another script."""

    def __init__(self, rig: ContentionRig) -> None:
        self.clerk = rig.clerk()
        self._rig = rig
        self.clerk.do(self._start())

    async def _start(self) -> None:
        tasks = Tasks(lambda name, error: pytest.fail(repr(error)))
        self._forward = Forward(self._rig.cluster.controllers, tasks, self.clerk.rng, None)
        self._forward.kv = self.clerk.kv
        self._runner = Runner(self.clerk.kv, Pool(launch_worker, tasks), tasks, self.clerk.rng, lambda: None, None)

    def watch(self, *keys: bytes) -> dict[bytes, State]:
        return self.clerk.do(remote.look(self.clerk.kv, keys))

    async def exec(self, keys: list[bytes], watched: Mapping[bytes, State]) -> Any:
        def run(view: View) -> Any:
            if any(view.state(key) != state for key, state in watched.items()):
                return NO_ARRAY
            for key in keys:
                total = int(view.get(key) or 0) + 1
                view.put(key, b"%d" % total)
            return total

        reply, patience = self._reply()
        absent = [key for key, (is_there, _) in watched.items() if not is_there]
        used = list(dict.fromkeys([*watched, *keys]))
        self._forward.transact_watched(used, absent, run, lambda _, result: reply.set_result(result), None, patience)
        return await reply

    async def eval(self, keys: list[bytes], watched: Mapping[bytes, State], script: bytes = INCREMENT) -> Any:
        reply, patience = self._reply()
        job = Job([Step(0, [b"EVAL", script, b"%d" % len(keys), *keys], sha_of(script), script)], resp3=False)
        ask: Any = None
        order = Order(job, list(keys), watched, patience, ask, reply.set_result, bool(watched))
        order.failing_since_s = float("-inf")  # as after OPTIMISTIC_S of conflicts: it uses `run_transaction`
        self._runner.lanes.submit([order])
        result = await reply
        return decoded(result[0].reply) if type(result) is list else result

    def _reply(self) -> tuple[asyncio.Future[Any], Patience]:
        loop = asyncio.get_running_loop()
        return loop.create_future(), Patience(loop.time() + TIMEOUT_S)


@pytest.fixture
def rig() -> Iterator[ContentionRig]:
    with ContentionRig() as made:
        yield made


@pytest.mark.parametrize("command", ["exec", "eval"])
@pytest.mark.parametrize("holder_writes", [False, True])
def test_watch_fails_only_if_the_holder_of_the_lock_writes(
    rig: ContentionRig, command: str, holder_writes: bool
) -> None:
    gateway = Gateway(rig)
    holder = rig.hold([rig.a], lambda txn: increment(txn, rig.a if holder_writes else b"elsewhere"), 0.2)
    task = gateway.clerk.spawn(getattr(gateway, command)([rig.a, rig.b], gateway.watch(rig.a)))
    rig.wait_until(lambda: rig.queued(rig.a) == 2, "waiter", 0.1)
    rig.finish_all([holder, task], 0.3)
    assert task.result == (NO_ARRAY if holder_writes else 1)
    assert (rig.value(rig.a), rig.value(rig.b)) == (b"1", b"0" if holder_writes else b"1")
    assert (rig.queued(rig.a), rig.queued(rig.b)) == (0, 0)


@pytest.mark.parametrize("command", ["exec", "eval"])
def test_watch_sees_that_an_absent_key_was_written_and_deleted(rig: ContentionRig, command: str) -> None:
    gateway = Gateway(rig)
    watched = gateway.watch(b"absent")
    rig.other.do(rig.other.kv.put(b"absent", b"1"))
    rig.other.do(rig.other.kv.delete(b"absent"))
    rig.hold([rig.a], lambda txn: increment(txn, rig.a), 0.2)
    assert gateway.clerk.do(getattr(gateway, command)([rig.a], watched)) is NO_ARRAY
    rig.sleep(0.3)
    assert rig.value(rig.a) == b"1"


@pytest.mark.parametrize("keys", [1, 2])
def test_contended_scripts_write_once(rig: ContentionRig, keys: int) -> None:
    """A script with one key writes outside its transaction, so a validation afterwards would repeat the write."""
    used = [rig.a, rig.b][:keys]
    gateways = [Gateway(rig) for _ in range(3)]
    tasks = [rig.hold(used, lambda txn: increment(txn, *used), 0.1)]
    tasks += [gateway.clerk.spawn(gateway.eval(used, {})) for gateway in gateways]
    rig.finish_all(tasks, TIMEOUT_S)
    assert sorted(task.result for task in tasks) == [1, 2, 3, 4]
    assert {rig.value(key) for key in used} == {b"4"}


def test_no_reply_depends_on_a_deposed_leader() -> None:
    with ContentionRig(servers=3) as rig:
        reader, watcher = Gateway(rig), Gateway(rig)
        reader.watch(rig.a)
        watched = watcher.watch(rig.a)
        rig.make_leader_stale(rig.a, b"7")
        script = reader.clerk.spawn(reader.eval([], {}, GET_UNDECLARED % rig.a))
        multi = watcher.clerk.spawn(watcher.exec([rig.a], watched))
        rig.finish_all([script, multi], TIMEOUT_S)
        assert (script.result, multi.result, rig.value(rig.a)) == (b"7", NO_ARRAY, b"7")
