"""One client's command pipeline: admits commands, starts them in order, and encodes the replies in order. No I/O.

Consecutive commands with the same route form a run. A run starts when the previous run has finished.
If the cluster's state makes a command fail, those that the client has already sent behind it are refused.

Clients time out and resend after a few seconds. To avoid applying a command twice, it is dropped if it hasn't entered a
log by its deadline. It is also dropped if its client has disconnected, unless its batch has already run.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from inspect import isawaitable
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, final

from raftkv.client.rpc.deadlines import set_task_deadline
from raftkv.daemons.monitoring.inspection.slow_log import SlowLog
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.users import ADMIN
from raftkv.redis.admission import admit
from raftkv.redis.commands import pubsub, scripts, slowlog, transactions
from raftkv.redis.execution.command import COSTLY_MAX, Command, Kind
from raftkv.redis.execution.local import LOAD_STEP
from raftkv.redis.execution.queues import SCRIPTS_MAX
from raftkv.redis.execution.router import Route, Runs, discarded, route_of
from raftkv.redis.permissions import Forbidden, is_within
from raftkv.redis.session.login import NotReady, refuse
from raftkv.redis.session.state import Session
from raftkv.redis.wire.errors import (
    DISCONNECT,
    Transient,
    behind_a_failure,
    ends_pipeline,
    like_a_restart,
    outcome_of,
    refusal_of,
    suits_a_worker,
    within_a_pipeline,
    without_txids,
)
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import NIL_BYTES, OK, OK_BYTES, Encoded, Refusal, encode

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway

log = logging.getLogger("raftkv.daemons.redis.pipeline")

HALF_CLOSED_TIMEOUT_S: Final = 0.5
"""Replaces `--redis-timeout` if a client has closed its sending side. Most have gone, but some, like `nc`, read on."""
HOLD_S: Final = 3.0
"""How long commands wait for a daemon that has just started to confirm its user table."""
RUN_MAX: Final = 1_024
RUN_ARGUMENTS_MAX: Final = 4 * RUN_MAX
RUN_BYTES_MAX: Final = 4 * 1024 * 1024
"""The limits of a run. Its first command may exceed them."""
HTTP_LINES: Final = (b"post", b"host:")
"""A web page can make a browser send an HTTP request to any port, with Redis commands in its body. So a line that
begins like this closes the connection."""


@final
class Pipeline:
    """The owner appends requests to `queue`, calls `step` unless `is_busy`, and takes the replies from `output`.

    `wake()` tells it that the pipeline is no longer busy.
    """

    def __init__(self, gateway: Gateway, session: Session, wake: Callable[[], None]) -> None:
        self.queue: deque[Request] = deque()
        """The requests that have no reply yet, including those in flight."""
        self.output: list[bytes] = []
        self.output_bytes = 0
        self.is_busy = False
        self.is_half_closed = False
        self._gateway = gateway
        self._session = session
        self._wake = wake
        self._executor = gateway.executor
        self._pause = gateway.pause
        self._errors_reconnect: bool = gateway.options.redis_errors == "reconnect"
        self._timeout_s: float = gateway.options.redis_timeout_s
        self._now_s: Callable[[], float] = gateway.now_s
        self._runs = Runs(gateway.executor, session.timeout, self._finish)
        self._audited = 0
        """In trial mode, the look-ahead has audited the requests before this position in the queue."""
        self._overdue = 0
        """The requests before this position have waited for HOLD_S."""
        self._pipelined_until = 0
        """The client has sent its requests up to this number without waiting for replies."""
        self._refused_until = 0
        """The requests up to this number were sent behind one that has failed."""
        self._large_read: Command | None = None
        """The command in flight, if a worker is to run it in case it reads too much for the event loop."""
        self._slow_log: SlowLog = gateway.slow_log
        self._timed: Command | None = None
        """The first command of the run that began at `_began_s`. Blocking commands aren't timed."""
        self._began_s = 0.0

    def discard(self) -> None:
        """Break the reference cycles of a lost connection. Collecting thousands at once would stall the event loop."""
        login = self._session.login
        self._wake = login.close = discarded
        login.is_within = lambda: True
        if not self.is_busy:
            self._runs.discard()

    def step(self) -> None:
        """Answer the first request of the queue, or start a run with it."""
        session, request = self._session, self.queue[0]
        session.active_s = self._now_s()
        if len(self.queue) > 1:
            self._pipelined_until = session.requests + len(self.queue)
        if session.confirm_reply is not None:
            session.confirm()
        try:
            command = self._admit(request, 0)
            spec = command.spec
            session.last_command = spec.name if spec.subcommands is None else spec.permission_of(request)[0]
            session.timeout.deadline_s = session.active_s + (
                HALF_CLOSED_TIMEOUT_S if self.is_half_closed else self._timeout_s
            )
            if command.spec.is_collection:
                self._note_collections(command)
            if session.requests < self._refused_until and (command.kind <= Kind.SCAN or spec.may_write):
                raise behind_a_failure()
            if self._is_paused(command):
                self.is_busy = True
                self._pause.waiting[session.id] = self._resume
            elif session.multi.is_open and command.spec.name not in transactions.NEVER_QUEUED:
                self._finish(None, [transactions.enqueue(self._gateway, session, command)])
            elif command.spec.block is not None and self._block(command):
                pass
            elif command.spec.is_plain:
                route = route_of(self._executor, command)
                self._timed, self._began_s = command, self._slow_log.clock()
                self.is_busy = True
                if (command.spec.is_collection and route is not Route.OPERATE) or command.kind is Kind.TRANSACTION:
                    self._large_read = command
                self._runs.start(route, self._gather(command, route))
            else:
                self._timed, self._began_s = command, self._slow_log.clock()
                self._start_other(command)
        except Refusal as refusal:
            if request[0].lower() in HTTP_LINES:
                log.warning("%s sent an HTTP request to the Redis port; closed the connection", session.peername)
                session.close()
            elif isinstance(refusal, NotReady) and not self._overdue and not self._gateway.logins.current.is_set():
                self.is_busy = True
                self._gateway.tasks.start(self._hold(), "redis-hold")
            else:
                self._finish(None, [transactions.note_refusal(session, request, refusal)])

    def _note_collections(self, command: Command) -> None:
        self._session.uses_collections = True
        if command.spec.consumes:
            self._session.is_consumer = True

    def _block(self, command: Command) -> bool:
        """Start a blocking command. Return False if these arguments don't make it one."""
        assert command.spec.block is not None
        session, blocking = self._session, command.spec.block(command.args)
        if blocking is not None:
            self._executor.check_slot(command.keys, command.follower_ok)
            self.is_busy = session.is_blocked = True
            session.unblocked_with = DISCONNECT if self.is_half_closed else None
            serving = self._gateway.blocking.serve(session, command, blocking, partial(self._finish_one, None))
            self._gateway.tasks.start(serving, "redis-blocking")
        return blocking is not None

    def is_within_permissions(self) -> bool:
        """Whether the session's permissions cover what it has set up, and the commands that may be in flight."""
        for request in islice(self.queue, RUN_MAX if self.is_busy else 0):
            try:
                if admit(self._session, request).kind > Kind.SCRIPT and request[0].lower() not in pubsub.TOPICS:
                    break  # it runs alone
            except Refusal as refusal:
                if isinstance(refusal, Forbidden):
                    return False
                break
        return is_within(self._session)

    def _admit(self, request: Request, position: int) -> Command:
        """Admit the request at this position of the queue, and audit a missing permission once. Raise Refusal."""
        try:
            return admit(self._session, request)
        except Forbidden as forbidden:
            logins = self._gateway.logins
            if logins.is_enforced(self._session.login):
                if not position:
                    refuse(logins, self._session, forbidden.lack)
                raise
            if position >= self._audited:
                self._audited = position + 1
                refuse(logins, self._session, forbidden.lack)
            return forbidden.command

    async def _hold(self) -> None:
        try:
            await asyncio.wait_for(self._gateway.logins.current.wait(), HOLD_S)
        except TimeoutError:
            self._overdue = len(self.queue)
        self._finish(None, [])

    def half_close(self) -> bool:
        """Note that the client sends no more. Return whether it still has replies to get."""
        self.is_half_closed = True
        self._session.unblock(DISCONNECT)
        if self.is_busy:
            self._session.timeout.deadline_s -= self._timeout_s - HALF_CLOSED_TIMEOUT_S
        return bool(self.queue) and self._session.id not in self._pause.waiting

    def _gather(self, first: Command, route: Route | None) -> list[Command]:
        """Return the run that begins with `first`. Without a route it has only commands of the same name."""
        run = [first]
        if len(self.queue) == 1 or route is Route.LOCAL or route is Route.REMOTE:
            return run
        arguments, size_bytes = len(first.args), first.size_bytes
        arguments_max = LOAD_STEP if route is Route.READ else RUN_ARGUMENTS_MAX
        for request in islice(self.queue, 1, SCRIPTS_MAX if first.kind is Kind.SCRIPT else RUN_MAX):
            arguments += len(request)
            if arguments > arguments_max:
                break  # before `admit`: a huge command would be admitted again for each run in front of it
            try:
                command = self._admit(request, len(run))
                if route is None:
                    joins = command.spec is first.spec
                else:
                    joins = self._joins(command, route, first)
            except Refusal:
                break
            size_bytes += command.size_bytes
            is_full = size_bytes > RUN_BYTES_MAX or (command.spec.is_costly and len(run) >= COSTLY_MAX)
            if not joins or is_full or self._is_paused(command):
                break
            run.append(command)
        return run

    def _joins(self, command: Command, route: Route, first: Command) -> bool:
        spec = command.spec
        if spec.is_collection:
            if spec.block is not None:
                return False
            if route is Route.OPERATE and self._gateway.is_cluster and command.keys != first.keys:
                return False
            self._note_collections(command)
        return spec.is_plain and (route_of(self._executor, command) is route or route is Route.FORWARD)

    def _start_other(self, command: Command) -> None:
        gateway, session = self._gateway, self._session
        if command.needs_worker:
            commands = self._gather(command, None) if command.kind is Kind.SCRIPT else [command]
            self._await_all(scripts.start(gateway, session, commands))
        elif command.spec.name in pubsub.PUBLISHING:
            self._await_all([gateway.call(session, each) for each in self._gather(command, None)])
        elif command.kind is Kind.SCAN:
            if not command.spec.may_write:
                session.timeout.deadline_s = float("inf")  # each page has a timeout of its own
            self.is_busy = True
            self._executor.remote.start(gateway.call(session, command), session.timeout, self._finish_one, None)
        else:
            reply = gateway.call(session, command)
            if isinstance(reply, NotReady):
                raise reply
            if session.silent_for and command.spec.name in pubsub.SUBSCRIBING and isinstance(reply, Encoded):
                session.push(bytes(reply))  # CLIENT REPLY doesn't suppress confirmations
            self._finish_one(None, reply)

    def _is_paused(self, command: Command) -> bool:
        if not self._pause.holds_writes:
            return False
        if self._pause.holds_all:
            return command.spec.name not in ("client", "hello")  # so that an operator can end the pause
        queued = self._session.multi.queued if command.spec.name == "exec" else [command]
        return any(each.spec.may_write for each in queued)

    def _resume(self) -> None:
        if self.is_half_closed:  # the client has timed out, and may have resent the command
            self._session.close()
        self._finish(None, [])

    # ---- replies

    def _finish(self, _: None, results: list[Any]) -> None:
        """Answer the first requests of the queue with these replies or errors, and continue with the next."""
        if self._large_read is not None:
            command, self._large_read = self._large_read, None
            is_rerun = len(results) == 1 and suits_a_worker(results[0], command.spec.is_collection)
            if is_rerun and self._session.client is not None:
                try:
                    self._await_all(scripts.start(self._gateway, self._session, [command]))
                    return
                except Refusal as moved:
                    results = [moved.with_traceback(None)]
        self.is_busy = False
        timed, self._timed = self._timed, None
        if timed is not None and results and self._slow_log.clock() - self._began_s >= self._slow_log.threshold_s:
            slowlog.add(self._slow_log, self._session, timed, results[-1], self._began_s)
        if self._session.script_lacks:
            self._session.script_lacks.clear()
        if self._session.client is not None:
            self._gateway.commands_processed += len(results)
            for result in results:
                self._answer(result)
            self._wake()

    def _finish_one(self, _: None, reply: Any) -> None:
        if isinstance(reply, asyncio.Future):  # a callback is cheaper than a task
            self.is_busy = True
            reply.add_done_callback(self._finish_future)
        elif isawaitable(reply):
            self._await_all([reply])
        else:
            self._finish(None, [reply])

    def _finish_future(self, reply: asyncio.Future[Any]) -> None:
        self._finish_one(None, reply.result())

    def _await_all(self, replies: Sequence[Awaitable[Any]]) -> None:
        self.is_busy = True
        self._gateway.tasks.start(self._answer_in_order(replies), "redis-replies")

    async def _answer_in_order(self, replies: Sequence[Awaitable[Any]]) -> None:
        session = self._session
        set_task_deadline(session.timeout)
        for pending in replies[:-1]:
            reply = await outcome_of(pending)
            session.push(b"")  # so that the reply is flushed before the run ends
            self._gateway.commands_processed += 1
            self._answer(reply)
            if session.client is not None and not self.is_half_closed:  # each reply restarts the client's timeout
                session.timeout.deadline_s = self._now_s() + self._timeout_s
        self._finish(None, [await outcome_of(replies[-1])])

    def _answer(self, result: Any) -> None:
        session = self._session
        if (self._errors_reconnect or session.uses_collections) and isinstance(result, (RaftKVError, Transient)):
            result = like_a_restart(result)
        if result is DISCONNECT:
            session.close()
        if session.client is None:
            return
        request = self.queue.popleft()
        session.requests += 1
        if self._audited or self._overdue:
            self._audited, self._overdue = max(0, self._audited - 1), max(0, self._overdue - 1)
        if isinstance(result, Exception) and ends_pipeline(result):
            self._refused_until = session.requests + len(self.queue)
            if not session.client.buffers().is_reading:  # the end of the pipeline is unknown
                session.close_after_reply = True
        if session.silent_for:
            session.silent_for -= session.silent_for > 0
        elif result is OK:
            self.send(OK_BYTES)
        elif type(result) is bytes:
            self.send(b"$%d\r\n%b\r\n" % (len(result), result))
        elif result is None:
            self.send(NIL_BYTES[session.resp3])
        elif type(result) is int:
            self.send(b":%d\r\n" % result)
        else:
            reply: Any = refusal_of(result) if isinstance(result, RaftKVError) else result
            if isinstance(reply, Refusal):
                self._gateway.oversized.note(session, reply)
            if session.requests <= self._pipelined_until and isinstance(reply, Refusal):
                reply = reply if request[0].lower() == b"exec" else within_a_pipeline(reply)
            if session.login.is_checked and isinstance(reply, Refusal) and not session.login.permissions.allows(ADMIN):
                reply = without_txids(reply)
            self.send(encode(reply, session.resp3))

    def send(self, data: bytes) -> None:
        self.output.append(data)
        self.output_bytes += len(data)
