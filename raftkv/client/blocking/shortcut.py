"""`Shortcut`: the fast path of `SyncRaftKV`, which first attempts a single-key request in the calling thread.

It uses `rpc/direct.py`, only reads the general client's cached shard map and leaders, and shares that client's
sessions. If anything is not cached, or the attempt isn't a plain success, the request continues in the event loop. So
do all requests of a client with the cluster key, whose proof only the event loop makes, and those of greenlets, because
a blocking socket would stall all other greenlets.
"""

from __future__ import annotations

import _socket
import os
from collections.abc import Callable, Coroutine
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client import forks
from raftkv.client.blocking.runner import REENTERED
from raftkv.client.blocking.waiting import caller_id
from raftkv.client.rpc.calls import resume
from raftkv.client.rpc.cluster import ClusterView
from raftkv.client.rpc.direct import FirstAttempt, Link, answer_in, attempt_timeout_s
from raftkv.client.values import Value, decode_value
from raftkv.machines.results import RETURNED
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import Interrupted, OutcomeUnknown, ServerError, Unavailable, show
from raftkv.protocol.runtime.signal_errors import Suppress, is_from_signal_handler
from raftkv.protocol.runtime.unpatched import green_library, select
from raftkv.protocol.transport.connection import keep_alive

if TYPE_CHECKING:
    from raftkv.client.blocking.runner import Runner
    from raftkv.client.kv import RaftKV
    from raftkv.client.writes import Write

T = TypeVar("T")

LINKS_MAX = 8
"""How many threads may wait on connections of their own. Further ones share those of the event loop."""
REDIAL_S = 10.0
"""After a failed dial, how long requests for that address go through the event loop."""


class Shortcut:
    """The blocking connections of one client. Any number of threads may use it at once."""

    __slots__ = ("__dict__", "__weakref__", "_base", "_cluster", "_kv")  # a view shares the dict

    def __init__(self, kv: RaftKV, runner: Runner) -> None:
        self._base: Shortcut | None = None
        self._kv = kv
        self._cluster = kv._cluster
        self._runner = runner
        self._process = os.getpid()
        self._idle: dict[str, list[Link]] = {}
        self._busy: dict[FirstAttempt, Link] = {}
        self._dialing: set[FirstAttempt] = set()
        self._redial_at: dict[str, float] = {}
        self._map: object = None
        forks.watch(self)

    def view_for(self, kv: RaftKV) -> Shortcut:
        """Return a shortcut with the same connections, for a view of the client."""
        view = object.__new__(Shortcut)
        view.__dict__ = self.__dict__
        view._base = self._base or self  # `forks` knows only that one, by a weak reference
        view._kv, view._cluster = kv, kv._cluster
        return view

    def reset_after_fork(self) -> None:
        """In the child of a fork, close its copies of the parent's connections. The servers don't notice that."""
        if self._process == os.getpid():
            return
        with forks.resetting():
            if self._process != os.getpid():
                self._cluster.reset_after_fork()
                self._runner.reset_after_fork()
                busy, self._busy, self._dialing = self._busy, {}, set()
                for link in busy.values():
                    link.sock.close()
                self._close_idle()
                self._process = os.getpid()

    # A signal handler's exception can strike at any call, also at one in a `finally` block. So `read` and `write`
    # clean up inside the `try`, and again in the `except`.

    def read(
        self, key: bytes, flags: int, decode: Callable[[Any], T], general: Callable[[bytes], Coroutine[Any, Any, T]]
    ) -> T:
        """Return the decoded reply to a get. `general` is the same request of the asyncio client."""
        first, started, thread = FirstAttempt("get", key), monotonic(), self._check_caller()
        inside = self._runner.inside
        try:
            inside.add(thread)
            is_ready = self._cluster.router.is_cluster_time_fresh(started)  # only the event loop can refresh the cache
            config_num = self._prepare(first, started, any_replica=self._kv._any_replica) if is_ready else None
            body = None if config_num is None else self._send(first, config_num, started, flags)
            try:
                decoded = None if body is None else (decode(body),)
            except ServerError:
                decoded = None
            (value,) = decoded or (self._hand_over(first, started, partial(general, key)),)
            inside.discard(thread)
        except BaseException:
            inside.discard(thread)
            self._release(first)
            raise
        return value

    def write(self, write: Write[T]) -> T:
        """Apply a write exactly once."""
        name, command, result_type = write
        key = command.key
        first, started, thread = FirstAttempt(name, key), monotonic(), self._check_caller()
        inside, router, sessions = self._runner.inside, self._cluster.router, self._cluster.sessions
        session = result = None
        try:
            inside.add(thread)
            is_ready = router.is_cluster_time_fresh(started)
            config_num = self._prepare(first, started, any_replica=False) if is_ready else None
            if config_num is not None and _is_open(self._busy[first]):
                session = sessions.of_shard(first.shard)
                if (seq := session.try_begin(first)) is not None:
                    command.set_session(
                        first.shard, sessions.client_id, seq, session.first_unacked, router.cluster_time_ms
                    )
                    first.command = command.to_array()
                    result = self._send(first, config_num, started)
            try:
                if result is not None and type(result[RETURNED]) is result_type:
                    value: T = result[RETURNED]
                else:
                    value = self._hand_over(first, started, lambda: self._kv._write(*write))
            finally:
                if session is not None:
                    session.end_of(first)
            inside.discard(thread)
        except BaseException as error:
            first.is_abandoned = True  # no handler can run before this, but a second one may interrupt the rest
            try:
                if session is not None:
                    session.end_of(first)
            finally:
                inside.discard(thread)
            self._release(first)
            if first.may_have_applied and isinstance(error, KeyboardInterrupt):
                raise Interrupted(f"{name} {show(key)}") from None
            if first.may_have_applied and isinstance(error, Unavailable) and not first.is_taken:
                raise OutcomeUnknown(f"{name} {show(key)} (the client was closed)") from None
            raise
        return value

    def close(self) -> None:
        """Close the connections, after the runner. Requests of other threads fail."""
        self.reset_after_fork()
        if not self._runner.closed:  # it has refused: the caller is a signal handler
            return
        self._abort_busy()
        self._close_idle()

    # ---- inside

    def _check_caller(self) -> int:
        """Return the calling thread's id. Raise RuntimeError if it is in a call already, where it may hold a lock."""
        if self._process != os.getpid():
            self.reset_after_fork()
        thread = caller_id()
        if self._runner.is_inside(thread):
            raise RuntimeError(REENTERED)
        return thread

    def _prepare(self, first: FirstAttempt, now: float, *, any_replica: bool) -> int | None:
        """Route the attempt and give it a link. Return the number of the map; None if the event loop has to act."""
        route = self._cluster.router.cached_route(first.key)
        if route is None or len(self._busy) >= LINKS_MAX or green_library() or self._cluster.refusal:
            return None
        shard_map, first.shard, group = route
        first.group, first.gid = group, group.gid
        address = group.pick_any(now) if any_replica else group.leader
        if address is None:
            return None
        if shard_map is not self._map:  # servers may have left
            self._map, self._redial_at = shard_map, {}
            self._close_idle()
        try:
            self._busy[first] = self._idle[address].pop()
        except LookupError as error:
            if is_from_signal_handler(error):
                raise
            pool = self._cluster.pool
            # A leader may be known from a hint only. But followers take turns, so the loop would dial the next one.
            is_reachable = not pool.closed if any_replica else pool.ready(address) is not None
            credentials = pool.credentials
            if not is_reachable or now < self._redial_at.get(address, 0.0) or isinstance(credentials, ClusterKey):
                return None
            login = None if credentials is None else (credentials.user, credentials.secret)
            try:
                self._dialing.add(first)  # before the check, because other threads run during a dial
                if len(self._busy) + len(self._dialing) > LINKS_MAX:
                    return None
                server = address, group.role, group.gid, pool.cluster_id
                link = Link(*server, pool.ssl, self._cluster.timeout_s, login, insecure=pool.insecure)
                self._busy[first] = link
                keep_alive(link.sock)
            except BaseException as error:
                is_interrupted = not isinstance(error, (OSError, ValueError)) or is_from_signal_handler(error)
                if is_interrupted or not self._has_short_timeout():
                    if not any_replica:
                        group.move_on(address)  # a caller's deadline may interrupt every dial of a silent leader
                    if any_replica or not is_interrupted:
                        self._redial_at[address] = now + REDIAL_S
                if is_interrupted:
                    raise
                return None
            finally:
                self._dialing.discard(first)
        return None if self._runner.closed else shard_map.num  # last: `close` may have missed this link

    def _send(self, first: FirstAttempt, config_num: int, started: float, flags: int = 0) -> list[Any] | None:
        timeout_s = self._cluster.timeout_s
        left_s = max(started + timeout_s - monotonic(), 0.001)
        attempt_s = min(left_s, attempt_timeout_s(timeout_s, first.command is not None))
        body = first.send(self._busy[first], config_num, attempt_s, self._kv._flags | flags)
        if body is not None:
            self._keep(self._busy.pop(first))
        return body

    def _hand_over(self, first: FirstAttempt, started: float, request: Callable[[], Coroutine[Any, Any, T]]) -> T:
        self._release(first)
        first.spent_s = monotonic() - started

        async def go_on() -> T:
            resume(first)
            return await request()

        return self._runner.run(go_on(), is_entered=True)

    def _release(self, first: FirstAttempt) -> None:
        """Give up the attempt's link, if it still has one. Keep the link for others only if it is known to be idle."""
        self._dialing.discard(first)
        link = self._busy.pop(first, None)
        if link is None:
            return
        code, _ = (-1, []) if first.reply is None else answer_in(first.reply)
        is_answered = code >= 0
        if (is_answered or not first.address) and _is_open(link):
            self._keep(link)
        else:
            link.sock.close()
            # Other links have probably shared its fate. After a timeout, this host may have been cut off from all.
            is_silent = isinstance(first.failure, TimeoutError) and not self._has_short_timeout()
            self._close_idle(None if is_silent else link.address)
            if is_silent:  # writes needn't wait out their own, longer timeout
                self._abort_busy(link.address)

    def _has_short_timeout(self) -> bool:
        """Whether this is a view whose timeouts say nothing about the server, and so must not affect other callers."""
        return isinstance(self._cluster, ClusterView) and self._cluster.timeout_s < self._cluster.silence_s

    def _abort_busy(self, address: str | None = None) -> None:
        """End the attempts of other threads at one address, or at all. Each thread hands its request over."""
        for link in list(self._busy.values()):
            if address in (None, link.address):
                with Suppress(OSError):  # its thread has closed it meanwhile
                    _socket.socket.shutdown(link.sock, _socket.SHUT_RDWR)  # not SSLSocket's, which isn't thread-safe

    def _keep(self, link: Link) -> None:
        self._idle.setdefault(link.address, []).append(link)
        if self._runner.closed:
            self._close_idle()

    def _close_idle(self, address: str | None = None) -> None:
        """Close the idle links to one address, or to all. The lists stay, because other threads may be using them."""
        for links in list(self._idle.values()) if address is None else [self._idle.get(address, [])]:
            with Suppress(IndexError):
                while True:
                    links.pop().sock.close()


def value_in(body: Any) -> Value | None:
    value, _ = decode_value(body)
    return value


def _is_open(link: Link) -> bool:
    """Whether the server hasn't closed an idle link. A write on a closed one would have an unknown outcome."""
    poll = select.poll()
    poll.register(link.sock, select.POLLIN)
    return not link.is_refused and not poll.poll(0)
