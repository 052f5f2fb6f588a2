"""Admission control for strangers: accepted connections that have not completed their TLS handshake or their login.

Anyone who reaches a port can open these, so a daemon limits what they use together, on all its ports:

- CPU: their input is processed in small reads, in slices that are about as long as the pauses in between.
- Connections and memory: at the limit a stranger is evicted. Refusing the new one would lock out peers and users.

Both are shared fairly between source hosts. Hosts are served round-robin, and the host that uses the most loses its
oldest connection. After its login a connection is attached directly to its transport, and this module costs it nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, cast

from raftkv.protocol.limits import STRANGERS_HELD_BYTES_MAX, STRANGERS_MAX
from raftkv.protocol.transport.descriptors import limit

log = logging.getLogger("raftkv.protocol.strangers")

BUDGET_S = 0.002
"""The read that exceeds the budget ends the slice. A TLS handshake takes 1 to 4 ms."""
BUDGET_S_MAX = 0.02
"""A busy event loop lengthens the pauses, and the budget grows with them up to this. With a fixed budget, a burst of
handshakes would time out in the queue and begin again, indefinitely."""
READ_BYTES = 4096
LOGIN_BYTES = 2 * READ_BYTES
"""Enough for a TLS handshake and a login. A stranger that has sent more is served after the others of its host."""
CONNECTION_BYTES = 8 * 1024
"""The memory charged for a connection, in addition to its input and its TLS state."""
DESCRIPTORS_SHARE = 4
"""Strangers get at most the limit of open files, divided by this."""
WARN_AGAIN_S = 600.0
TLS_HANDSHAKE = 0x16
"""The first byte of a TLS connection (RFC 8446, 5.1)."""


class _Host:
    """The strangers from one IP address, oldest first. Of those in `waiting`, the last is served first.

    Under overload a FIFO queue would serve only clients that have already timed out.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        self.gates: OrderedDict[Gate, int] = OrderedDict()
        self.waiting: OrderedDict[Gate, None] = OrderedDict()
        self.held_bytes = 0


class Strangers:
    """The strangers of one daemon. `clock` returns the CPU time of the event loop's thread.

    Wall time would charge strangers for the waits of a daemon that is short of CPU.
    """

    def __init__(
        self, clock: Callable[[], float], count_max: int = STRANGERS_MAX, bytes_max: int = STRANGERS_HELD_BYTES_MAX
    ) -> None:
        self.count = self.held_bytes = self.evicted = 0
        self.backlog_s = 0.0
        """For how long, in total, input has waited for a later slice."""
        self.buffer = memoryview(bytearray(READ_BYTES))
        descriptors = limit()
        self._count_max = count_max if descriptors is None else min(count_max, descriptors // DESCRIPTORS_SHARE)
        self._bytes_max = bytes_max
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._hosts: dict[str, _Host] = {}
        self._ready_hosts: OrderedDict[_Host, None] = OrderedDict()
        """The hosts with waiting input, in the order in which they are served."""
        self._slice_began_s = self._spent_s = 0.0
        self._budget_s = BUDGET_S
        self._served_s = 0.0
        """When input was last served, by `clock`."""
        self._is_scheduled = False
        self._warned_s = float("-inf")

    def gate(
        self, protocol: asyncio.Protocol, is_stranger: Callable[[], bool], tls_bytes: Callable[[], int] = int
    ) -> Gate:
        """Return the protocol to attach to an accepted transport, in place of `protocol`.

        `tls_bytes()` is the current memory of the connection's TLS state.
        """
        return Gate(self, protocol, is_stranger, tls_bytes)

    # ---- connections and memory

    def enter(self, gate: Gate, address: str) -> None:
        if address not in self._hosts:
            self._hosts[address] = _Host(address)
        gate.host = self._hosts[address]
        gate.host.gates[gate] = 0
        self.count += 1
        self.charge(gate, CONNECTION_BYTES)

    def leave(self, gate: Gate) -> None:
        host, gate.host = gate.host, None
        if host is None:
            return
        held_bytes = host.gates.pop(gate)
        host.held_bytes -= held_bytes
        self.held_bytes -= held_bytes
        self.count -= 1
        host.waiting.pop(gate, None)
        if not host.waiting:
            self._ready_hosts.pop(host, None)
        if not host.gates:
            del self._hosts[host.address]

    def charge(self, gate: Gate, more_bytes: int) -> None:
        """Add to the memory of a stranger, and evict strangers until the limits hold. `gate` may be one of them."""
        if gate.host is None:
            return
        gate.host.gates[gate] += more_bytes
        gate.host.held_bytes += more_bytes
        self.held_bytes += more_bytes
        while self.count > self._count_max:
            self._evict(max(self._hosts.values(), key=lambda host: len(host.gates)))
        while self.held_bytes > self._bytes_max:
            self._evict(max(self._hosts.values(), key=lambda host: host.held_bytes))

    def _evict(self, host: _Host) -> None:
        gate = next(iter(host.gates))
        if not gate.is_stranger():  # it was admitted after its last read
            self.leave(gate)
            self._loop.call_soon(gate.deliver)
            return
        gate.abort()
        self.evicted += 1
        if self._loop.time() - self._warned_s >= WARN_AGAIN_S:
            self._warned_s = self._loop.time()
            log.warning("too many connections have not logged in; closing the oldest ones from %s", host.address)

    # ---- CPU

    def serve_or_queue(self, gate: Gate, *, is_urgent: bool) -> bool:
        """Deliver the input of a stranger if the budget allows, and return True. Otherwise deliver it later."""
        host = gate.host
        assert host is not None
        if not self._ready_hosts and self._spent_s < self._budget_s:
            self._serve(gate)
            return True
        host.waiting[gate] = self._ready_hosts[host] = None
        host.waiting.move_to_end(gate, last=is_urgent)
        return False

    def _serve(self, gate: Gate) -> None:
        if not self._is_scheduled:
            self._is_scheduled, self._slice_began_s = True, self._loop.time()
            self._loop.call_soon(self._end_slice)
        began_s = self._clock()
        try:
            gate.deliver()
        finally:
            self._served_s = self._clock()
            self._spent_s += self._served_s - began_s

    def _end_slice(self) -> None:
        """Pause after a full slice, so that the daemon's other work gets at least half of the time."""
        if self._spent_s < BUDGET_S:
            self._begin_slice()
        else:
            self._loop.call_later(BUDGET_S, self._begin_slice)

    def _begin_slice(self) -> None:
        self._is_scheduled, self._spent_s, self._budget_s = False, 0.0, BUDGET_S
        if self._ready_hosts:
            self._budget_s = max(BUDGET_S, min(self._clock() - self._served_s, BUDGET_S_MAX))
            self.backlog_s += self._loop.time() - self._slice_began_s
        while self._ready_hosts and self._spent_s < self._budget_s:
            host, _ = self._ready_hosts.popitem(last=False)
            gate, _ = host.waiting.popitem()
            if host.waiting:
                self._ready_hosts[host] = None
            self._serve(gate)


class Gate(asyncio.BufferedProtocol):
    """A transport's protocol for as long as `is_stranger()`. It delays only input; `protocol` writes directly."""

    def __init__(
        self,
        strangers: Strangers,
        protocol: asyncio.Protocol,
        is_stranger: Callable[[], bool],
        tls_bytes: Callable[[], int],
    ) -> None:
        self.is_stranger = is_stranger
        self.host: _Host | None = None
        """None unless `strangers` counts this connection."""
        self._strangers = strangers
        self._protocol = protocol
        self._transport: asyncio.Transport
        self._input = b""
        self._received_bytes = 0
        self._tls_bytes = tls_bytes
        self._charged_tls_bytes = 0
        self._is_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._protocol.connection_made(transport)
        if self.is_stranger():
            host, *_ = transport.get_extra_info("peername") or [""]
            self._strangers.enter(self, host)

    def get_buffer(self, sizehint: int) -> Any:
        return self._strangers.buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._input += self._strangers.buffer[:nbytes]
        self._received_bytes += nbytes
        self._strangers.charge(self, 2 * nbytes)  # growing buffers fragment the heap
        if self.host is None or not self.is_stranger():
            self.deliver()
        elif not self._strangers.serve_or_queue(self, is_urgent=self._received_bytes <= LOGIN_BYTES):
            # Reading on after a ClientHello shows if the dialler times out, which saves the most expensive step.
            is_client_hello = self._received_bytes == len(self._input) < READ_BYTES and self._input[0] == TLS_HANDSHAKE
            if not is_client_hello:
                self._is_paused = True
                self._transport.pause_reading()

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        """A login needs no large reply, so a stranger that doesn't read its replies is dropped."""
        if self.is_stranger():
            self.abort()
        else:
            self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()

    def connection_lost(self, error: Exception | None) -> None:
        self._strangers.leave(self)
        self._protocol.connection_lost(error)

    def deliver(self) -> None:
        """Pass the waiting input to the protocol, and detach from the transport if the connection has logged in."""
        data, self._input = self._input, b""
        if self._transport.is_closing():
            return
        if self._is_paused:
            self._is_paused = False
            self._transport.resume_reading()
        if data:
            self._protocol.data_received(data)
        if self._transport.is_closing():
            return
        if self.is_stranger():
            before, self._charged_tls_bytes = self._charged_tls_bytes, self._tls_bytes()
            self._strangers.charge(self, self._charged_tls_bytes - before + self._transport.get_write_buffer_size())
        else:
            self._strangers.leave(self)
            self._transport.set_protocol(self._protocol)

    def abort(self) -> None:
        self._strangers.leave(self)
        self._transport.abort()
