"""A client made before a fork: each process has one of its own, and the parent's goes on as if nothing had happened."""

from __future__ import annotations

import asyncio
import gc
import os
import random
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import uvloop

from raftkv.client.admin.controllers import Controllers
from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.client.rpc.pool import Pool
from raftkv.protocol.messages import Verb
from tests.client.served import Held, Served
from tests.client.threads import start
from tests.client.txn_fakes import TxnCluster, key_at
from tests.waiting import HANG_S, wait_until
from tests.wire import TXN_BEAT

pytestmark = pytest.mark.long

CHILD_S = int(HANG_S)
"""Then a child that hangs is killed."""


@pytest.fixture(autouse=True, scope="module")
def frozen_heap() -> None:
    """Otherwise each child's garbage collection would traverse, and so copy, all that earlier tests have left."""
    gc.collect()
    gc.freeze()


def fork_without_hooks() -> int:
    """As under uWSGI, neither the client nor `random` is notified.

    A bare fork would deadlock the child whenever the fake cluster's thread waits for the GIL.
    tests/hosts/bare_forks.py makes real ones.
    """
    state = random.getstate()
    with mock.patch("raftkv.client.forks._watched", set()):
        pid = os.fork()
    random.setstate(state)
    return pid


forks = pytest.mark.parametrize("fork", [os.fork, fork_without_hooks])


def in_child(action: Callable[[], object], fork: Callable[[], int] = os.fork) -> str:
    """What the action returns or raises there. Afterwards the child lets go of all that it can."""
    reader, writer = os.pipe()
    pid = fork()
    if pid == 0:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # pytest-timeout's handler can't run in a deadlock
        signal.alarm(CHILD_S)
        try:
            said = repr(action())
        except BaseException as error:
            said = repr(error)
        gc.collect()
        os.write(writer, said.encode())
        os._exit(0)
    os.close(writer)
    with open(reader) as file:
        said = file.read()
    os.waitpid(pid, 0)
    return said


@forks
@pytest.mark.parametrize("rng", [None, random.Random(1)])
def test_every_write_is_stored(served: Served, path: str, fork: Callable[[], int], rng: random.Random | None) -> None:
    kv = SyncRaftKV(served.cluster.addresses, rng=rng)

    def append_and_close() -> int:
        with kv:
            return kv.append(b"k", b"c")

    assert in_child(lambda: kv.append(b"k", b"a"), fork) == "1"
    assert kv.append(b"k", b"b") == 2
    assert kv.get(b"k") == (b"ab", 2)  # opens the blocking connection
    assert in_child(append_and_close, fork) == "3"
    assert in_child(lambda: kv.append(b"k", b"d"), fork) == "4"
    before = served.hellos
    assert kv.append(b"k", b"e") == 5
    assert served.hellos == before  # on the same connection
    kv.close()
    assert served.cluster.data[b"k"] == (b"abcde", 5)
    assert "closed" in in_child(lambda: kv.get(b"k"), fork)


@forks
@pytest.mark.parametrize("new_event_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_without_disturbing_the_loop_of_the_parent(
    served: Served, fork: Callable[[], int], new_event_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    loop = new_event_loop()
    kv = RaftKV(served.cluster.addresses)
    controllers = Controllers(served.cluster.addresses)
    loop.run_until_complete(kv.append(b"k", b"a"))
    loop.run_until_complete(controllers.move(0, 1))

    async def child() -> tuple[int, int]:
        async with kv, controllers:
            return await kv.append(b"k", b"b"), await controllers.move(0, 2)

    assert in_child(lambda: asyncio.run(child()), fork) == "(2, 7)"
    before = served.hellos
    loop.run_until_complete(kv.append(b"k", b"c"))
    loop.run_until_complete(controllers.move(0, 3))
    assert served.hellos == before  # on the same connections
    loop.run_until_complete(kv.close())
    loop.run_until_complete(controllers.close())
    loop.close()
    assert served.cluster.data[b"k"][0] == b"abc"
    assert [command[-1] for command in served.cluster.applied if command[1] == -1] == [1, 2, 3]


def test_threads_that_first_use_a_forked_client_together_reset_it_once(served: Served, monkeypatch) -> None:
    """As under uWSGI. The fork is simulated by a new process ID."""

    def slowly(pool: Pool) -> Pool:
        resets.append(pool)
        time.sleep(0.1)  # lets the other threads arrive
        return inherited(pool)

    resets, inherited, child = [], Pool.inherited, os.getpid() + 1
    with SyncRaftKV(served.cluster.addresses) as kv, ThreadPoolExecutor(8) as threads:
        kv.put(b"k", b"")
        kv.get(b"k")
        monkeypatch.setattr(Pool, "inherited", slowly)
        monkeypatch.setattr(os, "getpid", lambda: child)
        assert sorted(threads.map(kv.append, [b"k"] * 8, [b"+"] * 8)) == list(range(2, 10))
    parent, *others = [command[2] for command in served.cluster.applied]
    assert len(resets) == len(set(others)) == 1 and parent not in others


def test_a_child_keeps_no_connection_of_the_parent_open(served: Served) -> None:
    kv = SyncRaftKV(served.cluster.addresses)
    kv.put(b"k", b"1")
    kv.get(b"k")  # opens the blocking connection
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.close(writer)
        os.read(reader, 1)  # until the parent has looked
        os._exit(0)
    kv.close()
    try:
        wait_until(lambda: not any(server.connections for server in served.cluster.servers))
        assert os.waitpid(pid, os.WNOHANG) == (0, 0), "the child is still running"
    finally:
        os.close(writer)
    os.waitpid(pid, 0)


@forks
def test_threads_of_the_parent_still_wake_each_other(served: Served, path: str, fork: Callable[[], int]) -> None:
    """The child has closed its copy of the loop by then."""
    with SyncRaftKV(served.cluster.addresses) as kv:
        kv.put(b"k", b"1")
        assert in_child(lambda: kv.get(b"k"), fork).startswith("Value")
        held = Held(served, Verb.WRITE)
        thread = threading.Thread(target=lambda: kv.put(b"k", b"2"))
        thread.start()
        held.wait_for(1)
        assert kv.get(b"k") is not None
        assert len(held.asked) == 1  # it hasn't waited for the other's next attempt
        held.answer()
        thread.join()


@forks
def test_while_another_thread_is_in_the_middle_of_a_request(served: Served, path: str, fork: Callable[[], int]) -> None:
    with SyncRaftKV(served.cluster.addresses) as kv:
        assert kv.get(b"k") is None
        held = Held(served, Verb.WRITE)
        thread = threading.Thread(target=lambda: kv.put(b"k", b"1"))
        thread.start()
        held.wait_for(1)
        assert in_child(lambda: kv.get(b"k"), fork) == "None"
        held.answer()
        thread.join()
    assert served.cluster.data[b"k"] == (b"1", 1)


def test_while_another_thread_holds_the_lock_of_a_session(served: Served) -> None:
    """The child closes the parent's tasks, which return their sequence numbers."""
    with SyncRaftKV(served.cluster.addresses) as kv:
        held = Held(served, Verb.WRITE)
        writing = start(lambda: kv.put(b"k", b"1"))
        held.wait_for(1)
        lock = kv._kv._cluster.sessions.of_shard(held.asked[0].command[1])._lock
        with ThreadPoolExecutor(1) as holder:
            holder.submit(lock.acquire).result()
            said = in_child(lambda: kv.get(b"k"), fork_without_hooks)
            holder.submit(lock.release).result()
        held.answer()
        assert (said, writing.result(HANG_S)) == ("None", 1)


@forks
def test_the_transaction_is_the_parents(transactions: Served, fork: Callable[[], int]) -> None:
    cluster = transactions.cluster
    assert isinstance(cluster, TxnCluster)
    kv = SyncRaftKV(cluster.addresses)
    txn = kv.transaction().begin()
    txn.lock(key_at(0))
    txn.put(key_at(1), b"parent")

    def asked() -> list[int]:
        """The commands so far, without the parent's heartbeats: one is due when the children take their time."""
        return [op for op in (request.command[0] for request in cluster.asked(Verb.TXN)) if op != TXN_BEAT]

    before = asked()
    belongs = "BadRequest('the transaction belongs to the process that began it"
    assert in_child(lambda: txn.get(key_at(0)), fork).startswith(belongs)
    assert in_child(lambda: txn.put(key_at(1), b"child"), fork).startswith(belongs)
    assert in_child(txn.commit, fork).startswith(belongs)
    assert in_child(txn.abort, fork) == "None"
    assert asked() == before

    def another() -> bytes:
        with kv.transaction() as another:
            another.put(key_at(2), b"child")
        return another.txid

    assert in_child(another, fork) != repr(txn.txid)
    txn.commit()
    kv.close()
    assert [cluster.value(key_at(shard)) for shard in (1, 2)] == [b"parent", b"child"]


def test_controllers_without_await(served: Served) -> None:
    with SyncControllers(served.cluster.addresses) as controllers:
        controllers.move(0, 1)
        assert in_child(lambda: controllers.move(0, 2)) == "7"
        controllers.move(0, 3)
    assert [command[-1] for command in served.cluster.applied] == [1, 2, 3]
