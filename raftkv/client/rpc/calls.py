"""The retry loop: attempts one request until it succeeds, fails permanently, or reaches its deadline.

The same loop serves controllers, groups and coordinators; a `Route` selects the server. No attempt is sent after the
request has ended. `retry.py` decides what follows a failed attempt; read its worked example of a failover first.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, NamedTuple, TypeVar, final

from raftkv.client.rpc.direct import FirstAttempt
from raftkv.client.rpc.pool import Pool, after_soft_timeout
from raftkv.client.rpc.replicas import Replicas
from raftkv.client.rpc.retry import Call, Step, brief
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import (
    Busy,
    ConnectFailed,
    ConnectionLost,
    HandshakeRefused,
    Malformed,
    NoAnswer,
    NotAuthenticated,
    NotLeader,
    RaftKVError,
    TlsRefused,
    TlsRequired,
)
from raftkv.protocol.frames import decode_body
from raftkv.protocol.limits import CONNECT_TIMEOUT_S, DIAL_TIMEOUT_S
from raftkv.protocol.messages import decode_reply
from raftkv.protocol.request_codec import encode, in_relay
from raftkv.protocol.requests.base import Request
from raftkv.protocol.runtime.signal_errors import Suppress, reraise_signal_error
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.dialing import os_reason

T = TypeVar("T")

LOOK_AROUND_S = 0.5
"""If a server stays silent for this long after a cancelled attempt, the next request asks another replica who leads."""

_logger = logging.getLogger("raftkv.client")
_logger.addHandler(logging.NullHandler())  # or Python would print warnings if the program has no handlers
_is_reporting: ContextVar[bool] = ContextVar("in a log handler", default=False)


def log(level: int, message: str, *arguments: str | int) -> None:
    """Log a record of the SDK. It may name keys, but never values, so it must not quote an arbitrary error."""
    if level >= _logger.getEffectiveLevel():  # `isEnabledFor` may take a lock
        report(partial(_emit, time.time(), level, message, arguments))


def _emit(created_s: float, level: int, message: str, arguments: tuple[str | int, ...]) -> None:
    if _logger.isEnabledFor(level):
        record = _logger.makeRecord(_logger.name, level, "raftkv", 0, message, arguments, None)
        record.created, record.msecs = created_s, created_s % 1 * 1000
        logger: logging.Logger | None = _logger
        while logger is not None:
            for handler in logger.handlers:
                _HandleError.install(handler)
            logger = logger.parent
        _logger.handle(record)


class _HandleError:
    """Wraps a log handler's `handleError`, which would discard a job's time limit during one of our records."""

    def __init__(self, handler: logging.Handler) -> None:
        self._wrapped = handler.handleError

    @classmethod
    def install(cls, handler: object) -> None:
        if isinstance(handler, logging.Handler):
            if not isinstance(handler.handleError, cls):
                handler.handleError = cls(handler)  # type: ignore[method-assign]
            cls.install(getattr(handler, "target", None))  # of a MemoryHandler

    def __call__(self, record: logging.LogRecord) -> None:
        if _is_reporting.get():
            reraise_signal_error()
        self._wrapped(record)


def report(action: Callable[[], object]) -> None:
    """Call the program's log handlers or span processors. Their errors must not interrupt the protocol.

    The blocking client's loop leaves that to a caller. Its thread must not wait for a lock that a caller may hold, nor
    touch one that gevent or eventlet has patched.
    """
    if _is_reporting.get():  # a handler that uses the client would otherwise feed itself during an outage
        return
    deliver: Callable[[], None] = partial(copy_context().run, _deliver, action)
    reports = getattr(asyncio._get_running_loop(), "reports", None)
    if reports is None:
        deliver()
    else:
        reports.append(deliver)


def _deliver(action: Callable[[], object]) -> None:
    _is_reporting.set(True)
    with Suppress(Exception):
        action()


_resumed: ContextVar[FirstAttempt | None] = ContextVar("first attempt", default=None)


def resume(first: FirstAttempt) -> None:
    """Make this context's next request with the same name and key continue from `first`, instead of starting anew."""
    _resumed.set(first)


@final
class Route:
    """The replicas to ask, and the number of the configuration (version of the shard map) that names them."""

    __slots__ = ("config_num", "replicas")

    def __init__(self, config_num: int, replicas: Replicas) -> None:
        self.config_num = config_num
        self.replicas = replicas


async def fixed_route(route: Route, call: Call) -> Route:
    """With `route` bound, this is the `route_of` of a request whose attempts all take that route."""
    return route


class _Attempt(NamedTuple):
    """An attempt whose caller no longer waits. `replies_before` is the channel's count when it was sent."""

    replicas: Replicas
    channel: Channel
    replies_before: int

    @property
    def is_unanswered(self) -> bool:
        return not self.channel.closed and self.channel.replies_received == self.replies_before

    def look_around(self) -> None:
        if self.is_unanswered:
            self.replicas.move_on(self.channel.address)

    def time_out(self) -> None:
        loop = asyncio.get_running_loop()
        if not self.is_unanswered:
            return
        if (until_s := self.channel.transferring_until_s(loop.time())) > loop.time():
            loop.call_at(until_s, self.time_out)  # also if a blocking client has only now begun to read a large reply
        else:
            self.channel.abort("no answer")
            self.replicas.failed(self.channel.address, loop.time(), silent=True)


class Caller:
    """Executes the requests of one client. `rng` provides the backoff jitter."""

    def __init__(self, pool: Pool, rng: random.Random) -> None:
        self.pool = pool
        self.retries = 0
        """The total number of retries over all requests."""
        self.waits_for_space = True
        """Whether a write that a nearly full disk has refused is retried until its deadline."""
        self._rng = rng
        self._redials: set[asyncio.Task[None]] = set()
        self._loop: asyncio.AbstractEventLoop | None = None

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The loop in which the latest request was made. In Python 3.11, asking asyncio costs a system call."""
        return self._loop or asyncio.get_running_loop()

    def running_loop(self) -> asyncio.AbstractEventLoop:
        """Return the running loop. Raise RuntimeError if this client's connections belong to another one."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            if self._loop is not None and self.pool.is_used:
                raise RuntimeError(
                    "this RaftKV client belongs to another event loop, such as that of an earlier asyncio.run(); "
                    "create and close a client inside each loop, or use the blocking client, raftkv.connect()"
                )
            self._loop = loop
        return loop

    def call(
        self, name: str, key: bytes | None, *, is_write: bool, timeout_s: float, command: str | None = None
    ) -> Call:
        """Return a new request, whose deadline is `timeout_s` from now."""
        now = self.running_loop().time()
        call = Call(name, key, is_write=is_write, now=now, timeout_s=timeout_s, rng=self._rng, command=command)
        first = _resumed.get()
        if first is not None and not first.is_taken and (first.name, first.key) == (name, key):
            first.is_taken = True
            call.deadline -= first.spent_s
            if first.address:
                call.first, call.in_flight, call.asked_gid = first, True, first.gid
        return call

    async def ask(
        self,
        call: Call,
        route_of: Callable[[Call], Awaitable[Route]],
        request: Request | Callable[[Route], Request],
        decode: Callable[[Any], T],
        *,
        any_replica: bool = False,
    ) -> T:
        """Send a request until it is answered; return the decoded reply.

        `route_of(call)` selects the group before each attempt. With `any_replica`, followers may be asked too. If
        `request` is a function, it builds each attempt's request. `decode` raises a RaftKVError for a reply that it
        can't use, which then counts as the server's answer. Raise what `retry` decides: a refusal, OutcomeUnknown or
        Timeout.
        """
        loop = self.loop
        first, call.first = call.first, None
        if first is not None:
            try:
                return decode(_outcome_of(first))
            except RaftKVError as failure:
                step = self._judge_first(call, first, failure, loop.time())
            if first.group is not None:  # else a one-shot command has paused already, to import this module
                await self._back_off(call, first.group, first.address, step, any_replica)
        while True:
            if self.pool.closed:
                raise call.judge_final(call.unavailable("the client was closed"))
            route = await route_of(call)
            replicas = route.replicas
            now = loop.time()
            if not call.has_time(now):
                raise call.deadline_error(
                    replicas.silence, "controllers" if replicas.role == "controller" else "replicas"
                )
            address = self._pick_any(call, replicas, now) if any_replica else replicas.pick(now)
            relayed = not any_replica and address == replicas.relay
            if relayed:
                self._redial_leader(replicas, now)
            try:
                channel = self.pool.ready(address)
                if channel is not None and channel.opened_s < call.dead_connection_s and not channel.in_flight:
                    # A new dial detects that sooner than a timeout.
                    channel.abort("the connection may be dead, like the previous one")
                    channel = None
                if channel is None:
                    dial_s = DIAL_TIMEOUT_S if len(replicas.addresses) > 1 else CONNECT_TIMEOUT_S
                    limit_s = min(CONNECT_TIMEOUT_S, max(dial_s, call.timeout_s / 4), call.deadline - now)
                    try:
                        channel = await self.pool.get(address, timeout_s=limit_s, soft_timeout_s=dial_s)
                    except Busy:  # unlike the refusal of a request, this may come from a follower
                        replicas.failed(address, loop.time(), silent=False)
                        raise
                    except asyncio.CancelledError:
                        after_soft_timeout(now + dial_s - loop.time(), partial(self._check_dial, replicas, address))
                        raise
                    now = loop.time()
                    if call.task_deadline is not None and now >= call.task_deadline.deadline_s:
                        continue  # cancelled while dialling: the caller's permission may have been revoked
                channel.check_server(replicas.role, replicas.gid)
                if call.has_hashes:
                    channel.check_secrecy()
                verb, body = encode(request(route) if callable(request) else request, route.config_num)
                if relayed:
                    verb, body = in_relay(verb, body)
                timeout_s, replies_before = max(call.attempt_s(now), 0.001), channel.replies_received
                call.in_flight = True
                try:
                    until_s = call.deadline + call.transfer_s
                    reply = await channel.request(
                        verb, body, timeout_s=timeout_s, on_interim=call.on_interim, until_s=until_s
                    )
                except NoAnswer:
                    if timeout_s < call.silence_s and (channel.in_flight or not call.is_search):
                        loop.call_later(call.silence_s - timeout_s, _abort_if_silent, channel, replies_before)
                    elif _abort_if_silent(channel, replies_before):
                        call.dead_connection_s = loop.time()
                    raise
                except asyncio.CancelledError:
                    self._await_late_reply(call, _Attempt(replicas, channel, replies_before), now, timeout_s)
                    raise
                decoded = decode(reply)
            except HandshakeRefused as refusal:
                self._note_refusal(call, replicas, address, refusal, loop.time())
                step = "redirect"
            except RaftKVError as error:
                self._note_failure(replicas, address, error, loop.time(), relayed=relayed)
                step = call.judge(error, address)
                if not self.waits_for_space and not call.unknown and is_out_of_space(error):
                    raise
                if call.denial is not None and self._redirects_to_refusal(call, address, error):
                    call.refused.add(address)
                    _raise_if_all_refuse(call, replicas, call.denial)
                elif call.denial is not None and address in call.unreached:
                    _raise_if_all_refuse(call, replicas, call.denial)
            else:
                call.in_flight = False
                if replicas.failing_since is not None:
                    replicas.works()
                if not any_replica and not relayed:
                    replicas.answered(address)
                return decoded
            await self._back_off(call, replicas, address, step, any_replica)

    def _judge_first(self, call: Call, first: FirstAttempt, error: RaftKVError, now: float) -> Step:
        if first.group is not None:
            self._note_failure(first.group, first.address, error, now, relayed=False)
        first.may_have_applied = not error.definite
        step = call.judge(error, first.address)
        if isinstance(error, NoAnswer):
            call.dead_connection_s = now
        return step

    def _await_late_reply(self, call: Call, attempt: _Attempt, sent_s: float, timeout_s: float) -> None:
        """Judge the server of a cancelled attempt as if the caller had waited. Any reply on the connection clears it.

        A caller that always cancels before an attempt times out would otherwise never leave a silent leader.
        """
        look_s = sent_s + call.wait_s + LOOK_AROUND_S
        if look_s <= self.loop.time():  # a timer would come after the caller's next request
            attempt.look_around()
        else:
            self.loop.call_at(look_s, attempt.look_around)
        self.loop.call_at(sent_s + max(timeout_s, call.silence_s), attempt.time_out)

    def _check_dial(self, replicas: Replicas, address: str) -> None:
        """Judge a dial whose request was cancelled, at the time when that request would have moved on."""
        if self.pool.ready(address) is None:
            replicas.failed(address, self.loop.time(), silent=False)

    def _redial_leader(self, replicas: Replicas, now: float) -> None:
        """Periodically redial an unreachable leader, while another replica relays requests to it.

        Once the leader can be reached, requests go to it directly.
        """
        address = replicas.leader_to_redial(now)
        if address is not None:
            self._start_redial(replicas, address)

    def _pick_any(self, call: Call, replicas: Replicas, now: float) -> str:
        """Return the replica for a follower read. One that has failed is dialled in the background, if another one
        is connected."""
        address = replicas.pick_any(now)
        if replicas.has_failed(address) and self.pool.ready(address) is None:
            for other in replicas.addresses:
                if other not in call.visited and self.pool.ready(other) is not None:
                    replicas.failed(address, now, silent=False)
                    self._start_redial(replicas, address)
                    return other
        return address

    def _start_redial(self, replicas: Replicas, address: str) -> None:
        task = asyncio.get_running_loop().create_task(self._redial(replicas, address), name=f"look for {address}")
        self._redials.add(task)
        task.add_done_callback(self._redials.discard)

    async def _redial(self, replicas: Replicas, address: str) -> None:
        try:
            await self.pool.get(address, timeout_s=CONNECT_TIMEOUT_S)
        except RaftKVError:
            replicas.still_unreachable(address)
        else:
            replicas.reachable(address)

    def _note_failure(self, replicas: Replicas, address: str, error: RaftKVError, now: float, *, relayed: bool) -> None:
        if isinstance(error, NotLeader):
            can_relay = self.pool.ready(address) is not None
            replicas.not_leader(address, error.leader_address, now, can_relay=can_relay)
        elif isinstance(error, (ConnectFailed, NoAnswer)):  # a lost connection is inconclusive: the next dial decides
            replicas.failed(address, now, silent=isinstance(error, NoAnswer))
        elif error.retry == "redirect":
            replicas.not_leader(address, None, now)
        else:
            replicas.works()
            if error.final and not relayed:
                replicas.answered(address)

    def _redirects_to_refusal(self, call: Call, address: str, error: RaftKVError) -> bool:
        """Whether a node without a controller, which can't check logins, names a leader that has refused the client."""
        channel = self.pool.ready(address)
        is_redirector = channel is not None and not channel.server_hello.store_id
        return is_redirector and isinstance(error, NotLeader) and error.leader_address in call.refused

    def _note_refusal(self, call: Call, replicas: Replicas, address: str, error: HandshakeRefused, now: float) -> None:
        """Record that the wrong node answers at this address, or that it refuses the client's TLS or login.

        Other replicas of the group may still accept the request: this one may not have the latest user table.
        """
        call.in_flight = False
        error.withheld = self.pool.withheld
        if isinstance(error, TlsRequired):  # the client's own decision, which no retry changes
            raise call.judge_final(error)
        call.last_error = error
        call.note_tried(address, error)
        call.refused.add(address)
        replicas.failed(address, now, silent=False)
        if isinstance(error, (TlsRefused, NotAuthenticated)):
            call.denial = error
        _raise_if_all_refuse(call, replicas, error)

    async def _back_off(self, call: Call, replicas: Replicas, address: str, step: Step, any_replica: bool) -> None:
        """Back off before the next attempt, so that servers aren't flooded.

        A redirected request continues immediately if there is a replica that it hasn't tried since the last backoff.
        """
        loop = asyncio.get_running_loop()
        self.retries += 1
        if call.last_error is not None and _logger.getEffectiveLevel() <= logging.DEBUG:
            _log_retry(call.what, address, call.last_error)
        is_repeated = address in call.visited  # a follower read skips suspect replicas, so it may never visit all
        call.visited.add(address)
        now = loop.time()
        if step == "redirect" and not any_replica and replicas.pick(now) not in call.visited:
            return
        if step == "redirect" and any_replica and not is_repeated and not call.visited.issuperset(replicas.addresses):
            return
        call.visited.clear()
        pause_s = min(call.next_backoff_s(), call.deadline - now)
        if pause_s > 0:
            await asyncio.sleep(pause_s)


def _log_retry(what: str, address: str, error: RaftKVError) -> None:
    if isinstance(error, NotLeader) and error.leader_address is not None:
        log(logging.DEBUG, "%s: redirected from %s to %s", what, address, error.leader_address)
    else:
        log(logging.DEBUG, "%s: retrying after %s at %s: %s", what, type(error).__name__, address, brief(error))


def _abort_if_silent(channel: Channel, replies_before: int) -> bool:
    """After a timeout without a reply to any request, the connection is half-open, or the server hangs.

    A large transfer that advances postpones the verdict.
    """
    if channel.replies_received != replies_before:
        return False
    loop = asyncio.get_running_loop()
    if not channel.closed and (until_s := channel.transferring_until_s(loop.time())) > loop.time():
        loop.call_at(until_s, _abort_if_silent, channel, replies_before)
        return False
    channel.abort("no answer")
    return True


def _raise_if_all_refuse(call: Call, replicas: Replicas, error: HandshakeRefused) -> None:
    """If all replicas refuse, the group may have moved: refetch its route once. After that, raise `error`.

    After a refusal of the TLS or login, unreachable replicas count as refusing, and controllers get no second round.
    """
    is_denied = isinstance(error, (TlsRefused, NotAuthenticated))
    refusing = call.refused | call.unreached if is_denied else call.refused
    if refusing.issuperset(replicas.addresses) and not call.refused.isdisjoint(replicas.addresses):
        if call.all_refused or (is_denied and replicas.role == "controller"):
            raise call.judge_final(error)
        call.all_refused = True
        call.visited.clear()  # the second round needs no backoff


def _outcome_of(first: FirstAttempt) -> Any:
    """Return or raise what `Channel.request` would have, had it made this attempt."""
    if isinstance(first.failure, TimeoutError):
        raise NoAnswer(f"{first.address}: no answer within {first.spent_s:.3g} s")
    if first.reply is None:
        raise ConnectionLost(f"{first.address}: {os_reason(first.failure) if first.failure else 'interrupted'}")
    try:
        _, error, body = decode_reply(decode_body(first.reply))
    except Malformed as malformed:  # or a refusal that the server sent before closing
        raise ConnectionLost(f"{first.address}: {malformed}") from None
    if error is not None:
        raise error
    return body
