"""`Cluster`: the connections, routing and sessions that `RaftKV` and `Controllers` share."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import random
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Sequence
from contextvars import ContextVar
from datetime import timedelta
from sys import modules
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from raftkv.client import forks
from raftkv.client.rpc.calls import Caller, log
from raftkv.client.rpc.deadlines import as_seconds, set_task_deadline
from raftkv.client.rpc.direct import attempt_timeout_s
from raftkv.client.rpc.pool import Pool
from raftkv.client.rpc.retry import Call
from raftkv.client.rpc.routing import Router
from raftkv.client.rpc.sessions import Sessions
from raftkv.client.settings import TIMEOUT_S_DEFAULT as TIMEOUT_S_DEFAULT
from raftkv.client.settings import insecure_variable
from raftkv.machines.commands.base import CONTROLLERS_SHARD, SessionCommand
from raftkv.machines.results import CODE, OK, RETURNED
from raftkv.protocol.addresses import parse_addresses
from raftkv.protocol.credentials import Credentials
from raftkv.protocol.errors import BadRequest, Expired, Malformed, RaftKVError, ServerError, from_result
from raftkv.protocol.requests.commands import ControlRequest, WriteRequest
from raftkv.protocol.requests.reads import ReadRequest
from raftkv.protocol.runtime.long_work import note_work
from raftkv.protocol.security.reloading import reloaders_of

if TYPE_CHECKING:
    import ssl

T = TypeVar("T")


class ReadAt(Protocol):
    """Sends a read, with the client's own flags added, and returns its reply as `decode` returns it."""

    def __call__(self, call: Call, request: ReadRequest, decode: Callable[[Any], T], /) -> Awaitable[T]: ...


last_write: ContextVar[list[str] | None] = ContextVar("last write", default=None)
"""If set, the list receives the name of this context's latest write that has, or may have, been applied."""


class _NoSpan:
    """A faster `nullcontext`: both methods are a C function that accepts any arguments, and returns a false value."""

    __enter__ = __exit__ = "".format


NO_SPAN = cast("contextlib.AbstractContextManager[object]", _NoSpan())


def is_tracing() -> bool:
    """Whether the program may have set an OpenTelemetry tracer provider. Every call checks this, so it imports nothing.

    The public `get_tracer_provider` costs too much for that. Without the private name, calls only get slower.
    """
    try:
        return "opentelemetry.trace" in modules and modules["opentelemetry.trace"]._TRACER_PROVIDER is not None
    except AttributeError:
        return modules["opentelemetry.trace"] is not None


class Cluster:
    """The connections, routing and sessions of one client. It belongs to the event loop in which it is first used.

    In the child of a fork it becomes a new client, with its own id and connections. `process` is the id of the process
    that it belongs to.
    """

    __slots__ = ("__dict__", "__weakref__", "timeout_s")  # a view shares the dict, so it follows a reset after a fork

    traces_keys = False
    refusal: str | None = None
    """While this is set, every request raises BadRequest with this text."""

    def __init__(
        self,
        controllers: Sequence[str],
        *,
        timeout_s: float | timedelta = TIMEOUT_S_DEFAULT,
        ssl: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
        credentials: Credentials | None = None,
        insecure: bool | None = None,
    ) -> None:
        """Raise BadRequest if there is no address, one isn't HOST:PORT, or the timeout isn't positive and finite."""
        addresses = parse_addresses(controllers)
        if not addresses:
            raise BadRequest("no controller address was given")
        self.timeout_s = _as_timeout(timeout_s, "timeout_s")
        self.addresses = addresses
        for reloader in reloaders_of(ssl, credentials):
            reloader.log = reloader.log or log  # a gateway's files are its daemon's
        if insecure is not None and not isinstance(insecure, bool):  # the text "false" would be true
            raise BadRequest(f"insecure must be True, False or None, not {insecure!r}")
        pool = Pool(ssl, credentials, bool(insecure_variable(os.environ)) if insecure is None else insecure)
        self._begin(rng if rng is not None else random.SystemRandom(), pool)
        forks.watch(self)

    def _begin(self, rng: random.Random, pool: Pool, is_blocking: bool = False) -> None:
        self.rng = rng
        self.pool = pool
        self.caller = Caller(pool, rng)
        self.router = Router(self.addresses, self.caller, rng)
        self.router.is_blocking = is_blocking
        self.sessions = Sessions(rng)
        self.on_close: dict[Callable[[], object], None] = {}
        """Functions that stop tasks which use the connections. `close` calls them before it closes the connections."""
        self._releases: dict[asyncio.Task[None], bool] = {}
        """The tasks of `release_later`, and whether `close` waits for each."""
        self.shared_polls: dict[Hashable, list[Any]] = {}
        """For each selection of keys and each group, the watches that have a poll in flight, which others may join."""
        self._unsettled: dict[Call, asyncio.Task[Any] | None] = {}
        self.process = os.getpid()

    def reset_after_fork(self) -> None:
        """In the child of a fork, forget the parent's connections and sessions.

        The random generator is replaced, too: one that was given would produce the same client ID in each child.
        """
        if self.process != os.getpid():
            with forks.resetting():
                if self.process != os.getpid():
                    self._begin(random.SystemRandom(), self.pool.inherited(), self.router.is_blocking)

    def call(
        self,
        name: str,
        key: bytes | None = None,
        *,
        is_write: bool = False,
        timeout_s: float | None = None,
        command: str | None = None,
    ) -> Call:
        """Return a new request. In the child of a fork, first make this object a new client: every request begins here.

        `name` is what errors call the request. `command` is the name of the corresponding CLI command, if that differs.
        """
        if self.process != os.getpid():
            self.reset_after_fork()
        if self.refusal is not None:
            raise BadRequest(self.refusal)
        timeout_s = self.timeout_s if timeout_s is None else timeout_s
        return self.caller.call(name, key, is_write=is_write, timeout_s=timeout_s, command=command)

    def span(
        self, name: str, key: bytes | None = None, keys: int = 0, nests: bool = False
    ) -> contextlib.AbstractContextManager[object]:
        """Return a context manager that traces a call, if the program uses OpenTelemetry. See `tracing.current`."""
        if not is_tracing():
            return NO_SPAN
        from raftkv.client import tracing

        return tracing.current(tracing.start(self, name, key, keys), nests=nests)

    def scan_span(self, name: str, prefix: bytes) -> contextlib.AbstractContextManager[object]:
        """Like `span`, for a generator: the program's code runs between the yields, and is not part of the call."""
        if not is_tracing():
            return NO_SPAN
        from raftkv.client import tracing

        return tracing.ending(tracing.start(self, name, prefix))

    async def write(self, call: Call, shard: int, command: SessionCommand, result_type: type[T]) -> T:
        """Fill in the command's header, execute it exactly once, and return its result, which must be a `result_type`.

        All attempts carry the same client ID, sequence number and timestamp, by which servers deduplicate them. The
        timestamp is the latest cluster time that this client knows. If the command was definitely refused because its
        timestamp is too old, it is resent once with a new timestamp.
        """
        router, session = self.router, self.sessions.of_shard(shard)
        seq, has_failed = None, False
        if call.first is not None:  # the fast path holds the sequence number
            assert call.first.command is not None
            command.set_session(*call.first.command[1:6])
            assert command.to_array() == call.first.command
        else:
            await router.freshen_cluster_time(call)
            seq = session.try_begin()
            if seq is None:
                seq = await call.before_deadline(session.begin(), "earlier writes of the same client did not complete")
            command.set_session(shard, self.sessions.client_id, seq, session.first_unacked, router.cluster_time_ms)
        self._unsettled[call] = asyncio.current_task(self.caller.loop)
        try:
            try:
                return await self._send(call, command, result_type)
            except Expired:  # nothing has applied: else the error would be OutcomeUnknown
                await router.renew_cluster_time(call)
                command.first_sent_ms = router.cluster_time_ms
                return await self._send(call, command, result_type)
        except BaseException:
            has_failed = True
            raise
        finally:
            self._settle(call, has_failed)
            if seq is not None:
                session.end(seq)

    def unsettled(self, call: Call) -> _Unsettled:
        """Return a context manager that includes the write `call` in `unsettled_writes` while the block runs."""
        return _Unsettled(self, call)

    def _settle(self, call: Call, has_failed: bool) -> None:
        self._unsettled.pop(call, None)  # in the child of a fork it is gone already
        if (noted := last_write.get()) is not None and (call.may_have_applied or not has_failed):
            noted[:] = [call.what]

    def unsettled_writes(self, of: asyncio.Task[Any] | None = None) -> list[str]:
        """Return the writes in progress that may have applied already, as text for the user who stops them with Ctrl-C.

        If `of` is given, return only the writes of that task. Any thread may call this.
        """
        writes = list(self._unsettled.items())
        return [call.what for call, task in writes if call.may_have_applied and of in (None, task)]

    def release_later(
        self, release: Callable[[], Coroutine[Any, Any, object]], expires_s: float, *, is_awaited: bool = False
    ) -> None:
        """Retry a failed release in the background, until what it releases has expired anyway."""

        async def run() -> None:
            set_task_deadline(None)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(expires_s):
                    await release()

        if not self.pool.closed:
            loop = asyncio.get_running_loop()
            task = loop.create_task(run(), name="release")
            self._releases[task] = is_awaited
            task.add_done_callback(self._releases.pop)
            if on_release := getattr(loop, "on_release", None):  # the blocking client's loop would stop
                on_release(task, expires_s if is_awaited else 0.0)

    async def close(self, *, awaits_releases: bool = True) -> None:
        self.reset_after_fork()
        self.caller.running_loop()
        try:
            if awaits_releases and (awaited := [task for task, is_awaited in self._releases.items() if is_awaited]):
                await asyncio.wait(awaited)
        finally:
            self.pool.closed = True  # before the next wait, so that nothing joins `on_close` later
            for stop in [*self.on_close, *(task.cancel for task in self._releases)]:
                stop()
            await self.router.close()
            await self.pool.close()

    def _send(self, call: Call, command: SessionCommand, result_type: type[T]) -> Awaitable[T]:
        encoded, shard = command.encode(), command.shard
        note_work(len(encoded))  # a gateway forwards writes on its replica's event loop
        decode = result_of(result_type)
        if shard == CONTROLLERS_SHARD:
            return self.caller.ask(call, self.router.controllers_route, ControlRequest(encoded), decode)
        return self.caller.ask(call, lambda call: self.router.route(call, shard), WriteRequest(encoded), decode)


class _Unsettled:
    __slots__ = ("_call", "_cluster")

    def __init__(self, cluster: Cluster, call: Call) -> None:
        self._cluster = cluster
        self._call = call

    def __enter__(self) -> None:
        self._cluster._unsettled[self._call] = asyncio.current_task(self._cluster.caller.loop)

    def __exit__(self, kind: object, error: BaseException | None, where: object) -> None:
        self._cluster._settle(self._call, error is not None)


class ClusterView(Cluster):
    """The same client as `base`, with another timeout.

    A short timeout doesn't show that a connection is dead. Aborting it then could starve the client's other requests.
    """

    __slots__ = ("base", "silence_s")

    def __init__(self, cluster: Cluster, timeout_s: float | timedelta) -> None:
        self.__dict__ = cluster.__dict__
        self.timeout_s = _as_timeout(timeout_s, "the argument of with_timeout")
        self.base: Cluster = cluster.base if isinstance(cluster, ClusterView) else cluster
        self.silence_s = min(self.base.timeout_s, attempt_timeout_s(self.base.timeout_s, False))

    def call(self, name: str, key: bytes | None = None, **options: Any) -> Call:
        call = super().call(name, key, **options)
        call.silence_s = self.silence_s
        return call


def _as_timeout(duration: float | timedelta, name: str) -> float:
    timeout_s = as_seconds(duration, name)
    if not 0 < timeout_s < math.inf:
        raise BadRequest(f"the timeout must be a finite number of seconds above 0, not {timeout_s:g}")
    return timeout_s


def result_of(result_type: type[T]) -> Callable[[Any], T]:
    """Return a decoder for a command's result [0, value, …]. It returns the value, which must be of `result_type`.

    The decoder raises the error that any other result stands for.
    """

    def decode(result: Any) -> T:
        if type(result) is not list or not result or type(result[CODE]) is not int:
            raise bad_reply("a write")
        if result[CODE] != OK:
            try:
                error = from_result(result)
            except Malformed:
                raise bad_reply("a write") from None
            raise error
        if len(result) < 2 or type(result[RETURNED]) is not result_type:
            raise bad_reply("a write")
        value: T = result[RETURNED]
        return value

    return decode


def bad_reply(to: str) -> RaftKVError:
    """Return the error for an invalid reply, after which the outcome is unknown.

    `to` names the request, for instance 'a write'.
    """
    return ServerError(ServerError.code, f"invalid reply to {to}")
