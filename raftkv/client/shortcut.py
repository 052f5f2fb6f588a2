"""`Shortcut`: single-key requests of `SyncRaftKV`, with the first attempt in the calling thread (`direct`).

It only reads what the general client knows, the shard map and the leaders, and takes sequence numbers from the same
sessions. If it lacks anything, or the attempt isn't a plain success, the request goes on in the event loop.
"""

from __future__ import annotations

import _socket
import contextlib
import os
import select
from collections.abc import Callable, Coroutine
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client import forks
from raftkv.client.calls import resume
from raftkv.client.direct import FirstAttempt, Link, attempt_timeout_s
from raftkv.client.values import Value, decode_value
from raftkv.machines.commands import INCR
from raftkv.protocol.connection import keep_alive
from raftkv.protocol.errors import Interrupted, OutcomeUnknown, ServerError, Unavailable, show
from raftkv.protocol.levels import INCR_LEVEL

if TYPE_CHECKING:
    from raftkv.client.kv import RaftKV
    from raftkv.client.runner import Runner
    from raftkv.client.writes import Write

T = TypeVar("T")

LINKS_MAX = 8
"""How many threads may wait on connections of their own. Further ones share those of the event loop."""
REDIAL_S = 10.0
"""After a failed dial, how long requests for that address go through the event loop."""


class Shortcut:
    """The blocking connections of one client. Any number of threads may use it at once."""

    def __init__(self, kv: RaftKV, runner: Runner) -> None:
        self._kv = kv
        self._cluster = kv._cluster
        self._runner = runner
        self._process = os.getpid()
        self._idle: dict[str, list[Link]] = {}
        self._busy: dict[FirstAttempt, Link] = {}
        self._redial_at: dict[str, float] = {}
        self._map: object = None
        forks.watch(self)

    def begin_anew(self) -> None:
        """In the child of a fork, close its copies of the parent's connections. The servers don't notice that."""
        if self._process != os.getpid():
            self._process = os.getpid()
            self._cluster.begin_anew()
            busy, self._busy = self._busy, {}
            for link in busy.values():
                link.sock.close()
            self._close_idle()

    def get(self, key: bytes) -> Value | None:
        first, started = FirstAttempt("get", key), monotonic()
        try:
            config_num = self._prepare(first, started, any_replica=self._kv._any_replica)
            body = None if config_num is None else self._send(first, config_num)
        finally:
            self._release(first)
        if body is not None:
            try:
                return decode_value(body)[0]
            except ServerError:
                pass
        return self._hand_over(first, started, lambda: self._kv.get(key))

    def write(self, write: Write[T], general: Callable[[], Coroutine[Any, Any, T]] | None = None) -> T:
        """Apply a write exactly once. `general` is the same request of the asyncio client, if that does more."""
        name, op, key, args, result_type = write
        first, started = FirstAttempt(name, key), monotonic()
        session = None
        try:
            try:
                config_num = self._prepare(first, started, any_replica=False)
                router, sessions = self._cluster.router, self._cluster.sessions
                is_ready = router.is_map_time_fresh(started) and (op != INCR or router.level >= INCR_LEVEL)
                if config_num is not None and is_ready and _is_open(self._busy[first]):
                    session = sessions.of_shard(first.shard)
                    if (seq := session.try_begin(first)) is not None:
                        header = op, first.shard, sessions.client_id, seq, session.first_unacked, router.map_time_ms
                        first.command = [*header, key, *args]
                        result = self._send(first, config_num)
                        if result is not None and type(value := result[1]) is result_type:
                            return value
                self._release(first)
                return self._hand_over(first, started, general or (lambda: self._kv._write(*write)))
            finally:
                self._release(first)
                if session is not None:
                    session.end_of(first)
        except BaseException as error:
            if session is not None:  # again: the exception of a signal handler may have struck in the `finally`
                session.end_of(first)
            if first.address and not first.is_taken:
                if isinstance(error, KeyboardInterrupt):
                    raise Interrupted(f"{name} {show(key)}") from None
                if isinstance(error, Unavailable):
                    raise OutcomeUnknown(f"{name} {show(key)} (the client was closed)") from None
            raise

    def close(self) -> None:
        """Close the connections, after the runner. Requests of other threads fail."""
        self.begin_anew()
        for link in list(self._busy.values()):
            with contextlib.suppress(OSError):  # its thread has closed it meanwhile
                _socket.socket.shutdown(link.sock, _socket.SHUT_RDWR)  # not SSLSocket's, which isn't thread-safe
        self._close_idle()

    # ---- inside

    def _prepare(self, first: FirstAttempt, now: float, *, any_replica: bool) -> int | None:
        """Route the attempt and give it a link. Return the number of the map; None if the event loop has to act."""
        if self._process != os.getpid():
            self.begin_anew()
        route = self._cluster.router.cached_route(first.key)
        if route is None or len(self._busy) >= LINKS_MAX or self._runner.is_inside:
            return None
        shard_map, first.shard, group = route
        first.group, first.gid = group, group.gid
        address = group.pick_any(now) if any_replica else group.leader
        if address is None:
            return None
        if shard_map is not self._map:  # servers may have left
            self._map = shard_map
            self._close_idle()
        try:
            self._busy[first] = self._idle[address].pop()
        except (KeyError, IndexError):
            pool = self._cluster.pool
            if pool.ready(address) is None or now < self._redial_at.get(address, 0.0):
                return None
            try:
                link = self._busy[first] = Link(address, group.role, group.gid, pool.cluster_id, pool.ssl)
                keep_alive(link.sock)
            except (OSError, ValueError):
                self._redial_at[address] = now + REDIAL_S
                return None
        return None if self._runner.closed else shard_map.num  # last: `close` may have missed this link

    def _send(self, first: FirstAttempt, config_num: int) -> list[Any] | None:
        is_write, timeout_s = first.command is not None, self._cluster.timeout_s
        timeout_s = min(timeout_s, attempt_timeout_s(timeout_s, is_write))
        body = first.send(self._busy[first], config_num, timeout_s, self._kv._flags)
        if body is not None:
            link = self._busy.pop(first)
            self._idle.setdefault(link.address, []).append(link)
            if self._runner.closed:
                self._close_idle()
        return body

    def _release(self, first: FirstAttempt) -> None:
        """Give up the attempt's link, if it still has one. Keep the link for others only if it is known to be idle."""
        link = self._busy.pop(first, None)
        if link is None:
            return
        is_idle = first.reply is not None or not first.address
        if is_idle and _is_open(link):
            self._idle.setdefault(link.address, []).append(link)
        else:
            link.sock.close()
            for other in self._take_idle(link.address):  # they have probably shared its fate
                other.sock.close()
        if self._runner.closed:
            self._close_idle()

    def _hand_over(self, first: FirstAttempt, started: float, request: Callable[[], Coroutine[Any, Any, T]]) -> T:
        first.spent_s = monotonic() - started

        async def go_on() -> T:
            resume(first)
            return await request()

        return self._runner.run(go_on())

    def _close_idle(self) -> None:
        self._redial_at = {}
        for address in list(self._idle):
            for link in self._take_idle(address):
                link.sock.close()

    def _take_idle(self, address: str) -> list[Link]:
        """Take links one by one, as other threads do, so that each has one owner."""
        links, taken = self._idle.pop(address, []), []
        with contextlib.suppress(IndexError):
            while True:
                taken.append(links.pop())
        return taken


def _is_open(link: Link) -> bool:
    """Whether the server hasn't closed an idle link. A write on a closed one would have an unknown outcome."""
    poll = select.poll()
    poll.register(link.sock, select.POLLIN)
    return not poll.poll(0)
