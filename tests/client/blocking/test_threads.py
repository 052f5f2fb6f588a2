"""One `SyncRaftKV` in several threads: all requests go on at once, and none is disturbed by what happens to another."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Iterator
from concurrent.futures import Future
from types import FrameType

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.protocol.errors import Interrupted, OutcomeUnknown, RaftKVError, Unavailable
from raftkv.protocol.messages import Verb
from tests.client.interrupts import interrupt_when
from tests.client.served import Held, Served
from tests.client.threads import start
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.usefixtures("path")


@pytest.fixture
def kv(served: Served) -> Iterator[SyncRaftKV]:
    with SyncRaftKV(served.cluster.addresses) as made:
        made.put(b"k", b"")
        yield made


@pytest.mark.long
def test_every_write_is_acknowledged_and_stored(served: Served, kv: SyncRaftKV) -> None:
    def work(thread: int) -> None:
        for n in range(100):
            kv.append(b"k", b"%d.%d," % (thread, n))
            if n % 10 == 0:
                with pytest.raises(RaftKVError):
                    kv.cas(b"k", b"", b"")
                assert [key for key, _ in kv.scan()] == [b"k"]

    for ended in [start(lambda thread=thread: work(thread)) for thread in range(4)]:  # type: ignore[misc]
        ended.result(HANG_S)
    work(4)
    stored = served.cluster.data[b"k"][0].split(b",")[:-1]
    assert sorted(stored) == sorted(b"%d.%d" % (thread, n) for thread in range(5) for n in range(100))


def test_requests_do_not_wait_for_each_other(served: Served, kv: SyncRaftKV) -> None:
    held = Held(served, Verb.WRITE)
    slow = [start(lambda: kv.append(b"k", b"1")) for _ in range(3)]
    held.wait_for(3)
    assert kv.get(b"k") is not None
    assert start(lambda: kv.get(b"k")).result(HANG_S) is not None
    assert not any(ended.done() for ended in slow)
    held.answer()
    assert sorted(ended.result(HANG_S) for ended in slow) == [2, 3, 4]  # type: ignore[type-var]


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("has_handler", [False, True])
def test_ctrl_c_ends_the_request_of_the_main_thread_alone(
    served: Served, kv: SyncRaftKV, is_first: bool, has_handler: bool
) -> None:
    def raise_it(number: int, frame: FrameType | None) -> None:
        raise KeyboardInterrupt

    held = Held(served, Verb.WRITE)
    others: list[Future[object]] = []

    def begin_others(after: int) -> None:
        held.wait_for(after)
        others.extend(start(lambda: kv.append(b"k", b"other")) for _ in range(2))

    previous = signal.signal(signal.SIGINT, raise_it) if has_handler else None
    try:
        starting = start(lambda: begin_others(1 if is_first else 0))
        if not is_first:
            held.wait_for(2)
        thread = interrupt_when(lambda: len(held.asked) == 3)
        with pytest.raises(Interrupted, match=r"^interrupted: append 'mine' may have been applied"):
            kv.append(b"mine", b"")
        thread.join()
    finally:
        if previous is not None:
            signal.signal(signal.SIGINT, previous)
    starting.result(HANG_S)
    assert len(others) == 2 and not any(ended.done() for ended in others)
    held.answer()
    for ended in others:
        assert ended.result(HANG_S)
    assert kv.get(b"k") is not None


def test_ctrl_c_of_a_read_says_nothing_of_the_writes_of_others(served: Served, kv: SyncRaftKV) -> None:
    writes, reads = Held(served, Verb.WRITE), Held(served, Verb.READ)
    other = start(lambda: kv.append(b"k", b"other"))
    writes.wait_for(1)
    thread = interrupt_when(lambda: reads.asked)
    with pytest.raises(KeyboardInterrupt):
        kv.get(b"k")
    thread.join()
    writes.answer()
    assert other.result(HANG_S) == 2


@pytest.mark.parametrize("closes_in_main_thread", [True, False])
def test_closing_ends_what_others_wait_for(served: Served, closes_in_main_thread: bool) -> None:
    kv = SyncRaftKV(served.cluster.addresses)
    kv.put(b"k", b"")
    held = Held(served, Verb.WRITE)
    reads = Held(served, Verb.READ)
    writing = [start(lambda: kv.append(b"k", b"1")) for _ in range(2)]
    reading = start(lambda: kv.get(b"k"))
    held.wait_for(2)
    reads.wait_for(1)
    if closes_in_main_thread:
        kv.close()
    else:
        start(kv.close).result(HANG_S)
    for ended in writing:
        assert isinstance(ended.exception(HANG_S), OutcomeUnknown)
    assert isinstance(reading.exception(HANG_S), Unavailable)
    with pytest.raises(Unavailable, match="closed"):
        kv.get(b"k")


def test_closing_ends_what_waits_for_a_connection(served: Served) -> None:
    for server in served.cluster.servers:
        server.says_hello = False
    kv = SyncRaftKV(served.cluster.addresses)
    reading = [start(lambda: kv.get(b"k")) for _ in range(3)]
    wait_until(lambda: any(server.hellos for server in served.cluster.servers))
    kv.close()
    for ended in reading:
        assert isinstance(ended.exception(HANG_S), Unavailable)


def test_a_call_in_a_running_loop_does_not_wait_for_other_threads(served: Served, kv: SyncRaftKV) -> None:
    async def inside() -> None:
        assert kv.get(b"k") == (b"", 1)
        assert kv.count() == 1

    held = Held(served, Verb.WRITE)
    other = start(lambda: kv.append(b"k", b"1"))
    held.wait_for(1)
    asyncio.run(inside())
    held.answer()
    assert other.result(HANG_S) == 2


@pytest.mark.parametrize("drives", [True, False])
def test_a_signal_handler_cannot_wait_for_what_it_interrupts(served: Served, kv: SyncRaftKV, drives: bool) -> None:
    refused: list[str] = []

    def on_signal(number: int, frame: FrameType | None) -> None:
        with pytest.raises(RuntimeError) as caught:
            kv.put(b"k", b"unseen")
        with pytest.raises(RuntimeError):
            kv.close()
        refused.append(str(caught.value))
        answering.append(start(held.answer))

    answering: list[Future[object]] = []
    held = Held(served, Verb.READ)
    others = [] if drives else [start(lambda: kv.get(b"k"))]
    held.wait_for(len(others))
    previous = signal.signal(signal.SIGUSR1, on_signal)
    try:
        thread = interrupt_when(lambda: len(held.asked) > len(others), signal.SIGUSR1)
        assert kv.get(b"k") == (b"", 1)
        thread.join()
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert len(refused) == 1
    assert [ended.result(HANG_S) for ended in others] == [(b"", 1)] * len(others)
    answering[0].result(HANG_S)
