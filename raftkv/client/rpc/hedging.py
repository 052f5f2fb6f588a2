"""`Hedged`: dials the replicas of a group on blocking sockets, concurrently unless the first one is fast.

A one-shot command doesn't know the leader. Trying one replica after another costs several round trips for each. A dial
may include a read, but never a write. Like `direct`, this module avoids slow imports.
"""

from __future__ import annotations

from _queue import Empty, SimpleQueue

from raftkv.client.rpc.direct import NOT_LEADER, UNAVAILABLE, answer_in, leader_in
from raftkv.protocol.runtime.native_thread import NativeThread

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftkv.client.rpc.direct import Link

HEDGE_AFTER_S = 0.002
"""The first replica's head start. On a fast network it saves the other connections; on a slow one it is negligible."""
TLS_HEDGE_AFTER_S = 0.03
"""The head start with TLS. A handshake takes each side 1 to 10 ms of CPU time, so needless ones delay the command."""


class Hedged:
    """Runs `dial(address)` at most once per address, each in its own thread. `dial` must time out eventually.

    A failed dial is skipped without a reason, because the general client repeats it and reports the error.
    """

    def __init__(self, addresses: Sequence[str], dial: Callable[[str], Link], *, uses_tls: bool) -> None:
        self._dial = dial
        self._head_start_s = TLS_HEDGE_AFTER_S if uses_tls else HEDGE_AFTER_S
        self._addresses = addresses
        self._links: dict[str, Link | None] = {}
        """Has every address whose dial has started. The value is None unless it has succeeded."""
        self._running: set[str] = set()
        self._ended: SimpleQueue[str] = SimpleQueue()

    def first(self) -> Link | None:
        """Return the link of the first dial that succeeds, or None if all fail."""
        self._start(self._addresses[0])
        try:
            link = self._wait(self._head_start_s)
        except Empty:
            link = None
        if link is None:
            for address in self._addresses:
                self._start(address)
        while link is None and self._running:
            link = self._wait()
        return link

    def answering(self) -> Link | None:
        """Return the link whose read is answered first; after a redirect, the link to the leader that it names."""
        link = self.first()
        leader = link and leader_in(link.reply)
        return self.link_to(leader) if leader else link

    def link_to(self, address: str) -> Link | None:
        """Wait for the dial of one address, which needn't be among the replicas. Return None if it fails."""
        self._start(address)
        while address in self._running:
            self._wait()
        return self._links[address]

    def _wait(self, timeout_s: float | None = None) -> Link | None:
        """Return the outcome of the next dial that ends. Raise Empty after the timeout."""
        address = self._ended.get(timeout=timeout_s)
        self._running.remove(address)
        return self._links[address]

    def _start(self, address: str) -> None:
        def dial() -> None:
            try:
                link = self._dial(address)
                code, _ = answer_in(link.reply)
                # A replica that is starting or cut off answers first, because it needs no quorum to refuse.
                if code not in (NOT_LEADER, UNAVAILABLE) or leader_in(link.reply):
                    self._links[address] = link
            except Exception:  # a malformed reply may raise anything
                return
            finally:
                self._ended.put(address)

        if address not in self._links:
            self._links[address] = None
            self._running.add(address)
            NativeThread(dial)
