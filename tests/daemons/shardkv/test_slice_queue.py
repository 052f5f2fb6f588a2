"""The pace at which a leader logs the slices of prefix deletions."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import Mock

import msgpack
import pytest

from raftkv.client.rpc.direct import WRITE_ATTEMPT_S
from raftkv.daemons.shardkv.slice_queue import WAITING_MAX, WINDOW_MAX, SliceQueue
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.keys import DeleteSlice
from raftkv.protocol.errors import Busy, NotLeader
from raftkv.protocol.limits import SLICE_KEYS_MAX
from tests.machines.shardkv.range_rig import KEYS, Filled, stop_at
from tests.virtual import run_virtual

STEP_S = 0.002


class Leader:
    """A queue with `count` slices of `keys` keys, and a replica that keeps the submitted ones in `logged`."""

    def __init__(self, count: int, keys: int = SLICE_KEYS_MAX, has_clients: bool = True) -> None:
        self.logged: list[tuple[Any, Any]] = []
        self.has_clients = lambda: has_clients
        self.client_pressure = lambda: 0.0
        self.client = Mock(closed=False)
        self.queue = SliceQueue(Mock(shards=Mock(serving={})), Mock(), Mock(replica=self))
        for number in range(count):
            self.queue.add(self.client, number, DeleteSlice(*NO_SESSION, b"", b"", None, keys))

    def submit(self, raw: bytes, deliver: Any, token: Any) -> None:
        self.logged.append((deliver, token))

    async def answer(self, result: Any, wait_s: float = 2 * STEP_S) -> None:
        deliver, token = self.logged.pop(0)
        deliver(token, result)
        await asyncio.sleep(wait_s)


def test_one_full_slice_or_several_small_ones_are_in_the_log() -> None:
    async def run() -> None:
        assert len(Leader(9, SLICE_KEYS_MAX // 4).logged) == 4
        leader = Leader(1 + WAITING_MAX)
        leader.queue.add(leader.client, 99, DeleteSlice(*NO_SESSION, b"", b"", None, 1))
        request_id, refusal = leader.client.refuse.call_args.args
        assert (request_id, type(refusal)) == (99, Busy)
        for result in ([0], NotLeader(None)):
            await leader.answer(result)
            assert len(leader.logged) == 1

    run_virtual(run())


@pytest.mark.parametrize(("pressure", "rest_s"), [(1.25, 0.002), (3.0, 0.016), (100.0, 0.05)])
def test_pause_after_a_slice_grows_with_the_delay_of_other_clients(pressure: float, rest_s: float) -> None:
    async def run() -> None:
        leader = Leader(2)
        leader.client_pressure = lambda: pressure
        await leader.answer([0], wait_s=rest_s - STEP_S / 2)
        assert not leader.logged
        await asyncio.sleep(STEP_S)
        assert leader.logged

    run_virtual(run())


def test_no_pause_while_other_clients_wait_for_one_slice_at_most() -> None:
    async def run() -> None:
        leader = Leader(3)
        leader.client_pressure = lambda: 1.0
        await leader.answer([0], wait_s=STEP_S / 100)
        assert len(leader.logged) == 1

    run_virtual(run())


@pytest.mark.long
def test_pauses_do_not_outlast_the_timeouts_of_waiting_slices() -> None:
    async def run() -> None:
        leader, loop = Leader(1 + WAITING_MAX), asyncio.get_running_loop()
        leader.client_pressure = lambda: 100.0
        began_s = loop.time()
        for _ in range(1 + WAITING_MAX):
            while not leader.logged:
                await asyncio.sleep(0.0001)
            await leader.answer([0], wait_s=0)
        assert loop.time() - began_s < 0.75 * WRITE_ATTEMPT_S

    run_virtual(run())


def test_window_is_wide_without_other_clients() -> None:
    async def run() -> None:
        leader = Leader(9, has_clients=False)
        await leader.answer([0], wait_s=STEP_S / 2)
        assert len(leader.logged) == WINDOW_MAX

    run_virtual(run())


def test_window_is_wide_only_while_no_slice_is_fast() -> None:
    async def run() -> None:
        leader = Leader(20)
        await asyncio.sleep(1)
        await leader.answer([0])
        assert len(leader.logged) == WINDOW_MAX
        for _ in range(WINDOW_MAX):
            await leader.answer([0])
        assert len(leader.logged) == 1

    run_virtual(run())


def test_logged_slice_ends_where_the_leaders_engine_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run() -> None:
        group, replica = Filled(KEYS), Mock()
        stop_at(group, KEYS[3], monkeypatch)
        queue = SliceQueue(group.machine, Mock(engine=group.engine), Mock(replica=replica))
        queue.add(Mock(closed=False), 1, group.machine.codec.decode(msgpack.packb(group.slice())))
        raw, _, _ = replica.submit.call_args.args
        assert group.run_one(msgpack.unpackb(raw))[1] == [3, [], KEYS[3]]

    run_virtual(run())
