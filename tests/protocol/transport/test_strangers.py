"""Admission control before login, on fake transports and with a clock that only the protocols advance."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.protocol.errors import Busy
from raftkv.protocol.frames import encode_frame
from raftkv.protocol.limits import STRANGER_FRAMES_MAX
from raftkv.protocol.transport import strangers as module
from raftkv.protocol.transport.connection import Connection
from raftkv.protocol.transport.strangers import BUDGET_S, BUDGET_S_MAX, CONNECTION_BYTES, READ_BYTES, Strangers
from tests.protocol.loops import run
from tests.protocol.tls_rig import Wire

TLS_BYTES = 200_000


class World:
    """Each read that is delivered takes `read_s`, which by default uses up the budget."""

    def __init__(self, **limits: int) -> None:
        self.cpu_s = 0.0
        self.read_s = 1.0
        self.served: list[bytes] = []
        self.strangers = Strangers(lambda: self.cpu_s, **limits)


class Client(Wire, asyncio.Protocol):
    """Both the transport below a gate and the protocol above it. It logs in by sending "login"."""

    def __init__(self, world: World, host: str = "a") -> None:
        super().__init__()
        self.world, self.host, self.is_stranger = world, host, True
        self.tls_bytes = 0
        self.gate = world.strangers.gate(self, lambda: self.is_stranger, lambda: self.tls_bytes)
        self.protocol: asyncio.BaseProtocol = self.gate
        self.gate.connection_made(self)

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self.host, 1

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def data_received(self, data: bytes) -> None:
        self.world.cpu_s += self.world.read_s
        self.world.served.append(data[:10])
        self.is_stranger &= data != b"login"

    def send(self, data: bytes) -> None:
        assert self.reading
        self.gate.get_buffer(-1)[: len(data)] = data
        self.gate.buffer_updated(len(data))


def test_a_burst_is_spread_over_iterations_with_pauses_between() -> None:
    async def main() -> None:
        world = World()
        clients = [Client(world) for _ in range(10)]
        for client in clients:
            client.send(b"hello")
        assert [client.reading for client in clients] == [True] + [False] * 9
        await asyncio.sleep(BUDGET_S / 2)
        for count in range(1, 11):
            assert len(world.served) == count
            await asyncio.sleep(BUDGET_S)
        assert all(client.reading for client in clients)
        await asyncio.sleep(1)
        assert world.strangers.backlog_s == pytest.approx(9 * BUDGET_S, rel=0.05)

    run("virtual", main)


@pytest.mark.parametrize(("other_work_s", "reads"), [(0.0, 1), (0.01, 4), (10.0, 7)])
def test_a_slice_is_as_long_as_the_other_work_before_it(other_work_s: float, reads: int) -> None:
    """Otherwise a busy daemon completes fewer handshakes per second than time out in its queue."""

    async def main() -> None:
        world = World()
        world.read_s = 0.003
        for _ in range(50):
            Client(world).send(b"hello")
        await asyncio.sleep(BUDGET_S / 2)
        for _ in range(2):
            world.served.clear()
            world.cpu_s += other_work_s
            await asyncio.sleep(BUDGET_S)
            assert len(world.served) == reads and (reads - 1) * world.read_s < BUDGET_S_MAX

    run("virtual", main)


def test_hosts_are_served_round_robin_and_within_a_host_the_newest_login_goes_first() -> None:
    async def main() -> None:
        world = World()
        talker = Client(world)
        for _ in range(2):
            talker.send(bytes(READ_BYTES))
            await asyncio.sleep(1)
        world.served.clear()
        for name in (b"a1", b"a2", b"a3", b"a4"):
            Client(world).send(name)
        talker.send(b"talker")
        Client(world, "b").send(b"b1")
        await asyncio.sleep(1)
        assert world.served == [b"a1", b"a4", b"b1", b"a3", b"a2", b"talker"]

    run("virtual", main)


def test_after_login_the_gate_is_gone_and_nothing_is_charged() -> None:
    async def main() -> None:
        world = World(count_max=1)
        user = Client(world)
        user.send(b"login")
        assert user.protocol is user
        assert (world.strangers.count, world.strangers.held_bytes) == (0, 0)
        Client(world), Client(world)
        assert not user.closed

    run("virtual", main)


def test_the_host_with_the_most_connections_loses_its_oldest() -> None:
    async def main() -> None:
        world = World(count_max=4)
        peer = Client(world, "b")
        storm = [Client(world) for _ in range(6)]
        user = Client(world, "c")
        assert [client.closed for client in storm] == [True] * 4 + [False] * 2
        assert not peer.closed and not user.closed
        assert (world.strangers.count, world.strangers.evicted) == (4, 4)

    run("virtual", main)


def test_strangers_get_a_quarter_of_the_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        world = World()
        assert sum(not client.closed for client in [Client(world) for _ in range(50)]) == 10

    monkeypatch.setattr(module, "limit", lambda: 40)
    run("virtual", main)


def test_a_connection_that_was_admitted_meanwhile_is_not_evicted_and_loses_no_input() -> None:
    async def main() -> None:
        world = World(count_max=2)
        peer = Client(world)
        Client(world).send(b"first")
        peer.send(b"queued")
        peer.is_stranger = False
        Client(world)
        await asyncio.sleep(1)
        assert (peer.closed, peer.reading, peer.protocol) == (False, True, peer)
        assert world.served == [b"first", b"queued"]

    run("virtual", main)


def test_received_bytes_and_tls_state_count_towards_the_memory_limit() -> None:
    async def main() -> None:
        world = World(bytes_max=2 * TLS_BYTES)
        user, old, new = Client(world, "b"), Client(world), Client(world)
        for client in (old, new):
            client.tls_bytes = TLS_BYTES
            client.send(b"\x16\x03")
            await asyncio.sleep(1)
        assert (old.closed, new.closed) == (True, False)
        while not new.closed:
            new.send(bytes(READ_BYTES))
            assert world.strangers.held_bytes <= 2 * TLS_BYTES
            await asyncio.sleep(1)
        assert not user.closed and world.strangers.held_bytes == CONNECTION_BYTES

    run("virtual", main)


def test_tls_state_that_shrinks_is_refunded() -> None:
    async def main() -> None:
        world = World()
        client = Client(world)
        for client.tls_bytes in (TLS_BYTES, 100):
            client.send(b"x")
            await asyncio.sleep(1)
        assert world.strangers.held_bytes == CONNECTION_BYTES + 100 + 2 * 2

    run("virtual", main)


def test_lost_connections_and_those_that_do_not_read_leave_nothing_behind() -> None:
    async def main() -> None:
        world = World()
        deaf, lost = Client(world), Client(world, "b")
        deaf.send(b"first")
        lost.send(b"queued")
        deaf.gate.pause_writing()
        lost.gate.connection_lost(None)
        await asyncio.sleep(1)
        assert deaf.closed and world.served == [b"first"]
        assert (world.strangers.count, world.strangers.held_bytes) == (0, 0)

    run("virtual", main)


@pytest.mark.parametrize("logs_in", [False, True])
def test_only_a_few_frames_may_be_pipelined_before_login(logs_in: bool) -> None:
    async def main() -> None:
        frames: list[Any] = []
        lost: list[Exception | None] = []
        connection = Connection(lambda _, frame: frames.append(frame), lambda _, error: lost.append(error))
        connection.is_stranger = lambda: not (logs_in and frames)
        connection.connection_made(Wire())
        connection.data_received(encode_frame([1]) * 100)
        connection.connection_lost(None)
        assert (len(frames), isinstance(lost[0], Busy)) == ((100, False) if logs_in else (STRANGER_FRAMES_MAX, True))

    run("virtual", main)


def test_a_queued_tls_handshake_is_not_served_after_its_dialler_has_left() -> None:
    async def main() -> None:
        world = World()
        clients = first, gone, waiting, flooding = [Client(world) for _ in range(4)]
        for number, client in enumerate(clients):
            client.send(b"\x16%d" % number)
        assert gone.reading, "otherwise the transport would not report the end of the connection"
        gone.gate.connection_lost(None)
        flooding.send(bytes(READ_BYTES))
        assert not flooding.reading
        await asyncio.sleep(1)
        assert sorted(data[1:2] for data in world.served) == [b"0", b"2", b"3"]
        first.send(b"\x16 later input may precede a half-close")
        waiting.send(b"\x16 so it must be delivered before the end")
        assert not waiting.reading

    run("virtual", main)
