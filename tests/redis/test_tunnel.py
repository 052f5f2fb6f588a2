"""However a connection ends after a blocking pop, a forwarded client's receipt is settled like a direct client's."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftkv.machines.collections.operations import ACKNOWLEDGE, REQUEUE
from raftkv.node.forwarding import ForwardedClient, Upstream
from raftkv.protocol.limits import CONFIRM_S
from raftkv.redis.connection import RedisConnection
from raftkv.redis.execution.command import Served
from raftkv.redis.tunnel import Tunnel
from tests.redis.rig import RedisRig, many, on_a_leader

LATENCY_S = 0.001
SOON_S = 0.1
POP = "BRPOP jobs 0"


class Socket(asyncio.Transport):
    """One end of a connection. Without a `peer`, nothing that it sends arrives, not even its close."""

    def __init__(self, protocol: asyncio.Protocol, *, is_full: bool = False) -> None:
        super().__init__()
        self.protocol = protocol
        self.peer: Socket | None = None
        self._is_full, self._is_closed = is_full, False
        self._unsent_bytes, self._high_bytes = 0, 65536
        self._in_flight: list[bytes] = []

    def write(self, data: Any) -> None:
        if self._is_full:
            self._unsent_bytes += len(data)
            if self._unsent_bytes > self._high_bytes:
                self.protocol.pause_writing()
        elif (peer := self.peer) is not None and not self._is_closed:
            self._in_flight.append(data)
            asyncio.get_running_loop().call_later(LATENCY_S, lambda: peer.receive(self._in_flight.pop(0)))

    def drain(self) -> None:
        was_paused, self._unsent_bytes, self._is_full = self._unsent_bytes > self._high_bytes, 0, False
        if was_paused:
            self.protocol.resume_writing()

    def receive(self, data: bytes) -> None:
        """Empty data is the end of the stream."""
        if data and not self._is_closed:
            self.protocol.data_received(data)
        elif not self._is_closed and not self.protocol.eof_received():
            self.close()

    def close(self, error: Exception | None = None) -> None:
        if not self._is_closed:
            self.write(b"")
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self.protocol.connection_lost, error)

    def is_closing(self) -> bool:
        return self._is_closed

    def get_write_buffer_size(self) -> int:
        return self._unsent_bytes

    def set_write_buffer_limits(self, high: Any = None, low: Any = None) -> None:
        self._high_bytes = high

    def pause_reading(self) -> None:
        pass

    abort, resume_reading = close, pause_reading


class Path:
    """A client's way to the gateway. `front` is the server's end of its connection."""

    def __init__(self, rig: RedisRig, route: str, *, is_full: bool) -> None:
        self._rig = rig
        if route == "direct":
            self.connection = RedisConnection(rig.gateway, rig.holdings)
        self.node = ForwardedClient({}, self._forward)
        self.front = Socket(self.connection if route == "direct" else self.node, is_full=is_full)
        self.front.protocol.connection_made(self.front)

    def _forward(self, client: ForwardedClient) -> None:
        tunnel = Tunnel(client.origin)
        tunnel.inner = self.connection = RedisConnection(self._rig.gateway, self._rig.holdings, None, tunnel)
        self.near, self.far = Socket(Upstream(client)), Socket(tunnel)
        self.near.peer, self.far.peer = self.far, self.near
        for end in (self.far, self.near):
            end.protocol.connection_made(end)


Step = float | str | list[str] | Callable[[Path], object]


def settled(route: str, *steps: Step, is_full: bool = False) -> list[int]:
    """Return how receipts have been settled soon after the steps, which are pauses, commands, pipelines or actions."""
    settle = AsyncMock()

    async def script(rig: RedisRig) -> None:
        gateway: Any = rig.gateway
        gateway.blocking._until_served = AsyncMock(return_value=Served(b"jobs", [b"jobs", b"job"], True))
        gateway.blocking._settle = settle
        path = Path(rig, route, is_full=is_full)
        for step in (*steps, SOON_S):
            if isinstance(step, float):
                await asyncio.sleep(step)
            elif callable(step):
                step(path)
            else:
                path.front.receive(many(step) if isinstance(step, str) else many(*step))

    on_a_leader(script)
    return [call.args[2][0] for call in settle.call_args_list]


DISCONNECTS: dict[str, Step] = {
    "close or half-close": lambda path: path.front.receive(b""),
    "TLS close, which reports no EOF": lambda path: path.front.close(),
    "reset": lambda path: path.front.close(ConnectionResetError()),
    "QUIT": "QUIT",
}
CONFIRMATIONS = DISCONNECTS | {"next command": "PING", "silence": CONFIRM_S}
FAILURES: dict[str, Step] = {
    "node dies": lambda path: path.far.receive(b""),
    "tunnel is reset": lambda path: path.far.close(ConnectionResetError()),
    "node stops, gets a gateway or changes its target": lambda path: path.node.close(),
}
any_route = pytest.mark.parametrize("route", ["direct", "forwarded"])


@any_route
@pytest.mark.parametrize("action", CONFIRMATIONS)
def test_client_confirms_its_pop(route: str, action: str) -> None:
    assert settled(route, POP, 0.005, CONFIRMATIONS[action]) == [ACKNOWLEDGE]


@any_route
def test_earlier_reply_does_not_change_when_silence_confirms(route: str) -> None:
    assert settled(route, "PING", CONFIRM_S / 2, POP, CONFIRM_S - 2 * SOON_S) == []
    assert settled(route, "PING", CONFIRM_S / 2, POP, CONFIRM_S) == [ACKNOWLEDGE]


def test_pushed_messages_do_not_postpone_the_confirmation() -> None:
    pushes = [CONFIRM_S / 4, lambda path: path.connection.push(b"message")] * 4
    assert settled("forwarded", POP, *pushes) == [ACKNOWLEDGE]


@any_route
def test_quit_in_the_same_pipeline_confirms_and_closes(route: str) -> None:
    def check_closed(path: Path) -> None:
        assert path.front.is_closing()

    assert settled(route, [POP, POP, "QUIT"], CONFIRM_S + SOON_S, check_closed) == [ACKNOWLEDGE] * 2


@any_route
@pytest.mark.parametrize("action", DISCONNECTS)
def test_disconnect_before_the_kernel_has_the_reply_requeues(route: str, action: str) -> None:
    assert settled(route, POP, 2.0, DISCONNECTS[action], 2.0, is_full=True) == [REQUEUE]


@pytest.mark.parametrize("action", CONFIRMATIONS)
def test_client_confirms_right_after_a_large_reply(action: str) -> None:
    steps = POP, 2.0, lambda path: path.front.drain(), CONFIRMATIONS[action]
    assert settled("forwarded", *steps, is_full=True) == [ACKNOWLEDGE]


@pytest.mark.parametrize("failure", FAILURES)
def test_end_of_the_tunnel_requeues_only_the_unconfirmed_pop(failure: str) -> None:
    assert settled("forwarded", POP, 0.5, POP, 0.9 * CONFIRM_S, FAILURES[failure]) == [ACKNOWLEDGE, REQUEUE]


@any_route
def test_close_by_the_daemon_requeues(route: str) -> None:
    assert settled(route, POP, 0.2, lambda path: path.connection.close()) == [REQUEUE]


def test_hung_or_partitioned_node_leaves_the_receipt_to_expire() -> None:
    assert settled("forwarded", POP, 0.2, lambda path: setattr(path.near, "peer", None), 10.0) == []
