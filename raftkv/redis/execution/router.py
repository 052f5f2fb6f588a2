"""Routes plain commands to a store, and executes consecutive commands of a pipeline together as one *run*.

Local reads, blind writes and a single forwarded GET, SET or DEL can't conflict, so they go directly to their store.
Every other command becomes a job for the executor.

A connection's commands take effect in order. So a run commits as a whole, or its commands wait in one key's queue, or
they run one after the other. A write must never be in flight beside a later one that could succeed without it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import IntEnum
from typing import Any, Final, final

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.replica.waiting import Deliver
from raftkv.daemons.replica.writes import BATCH_COMMANDS_MAX
from raftkv.machines.commands.keys import REMOVE, RunStep, WriteRun
from raftkv.machines.results import RETURNED
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import BadRequest, Busy, Conflict, RaftKVError, Timeout, TooLarge, Unavailable, WrongType
from raftkv.protocol.limits import TXN_KEYS_MAX, WRITE_HIGH_WATER_BYTES
from raftkv.redis.execution.command import Command, Kind
from raftkv.redis.execution.executor import Executor
from raftkv.redis.execution.jobs import CommandJob, Job, OperationJob, PipelineJob, RunJob
from raftkv.redis.execution.local import LOAD_BYTES, LOAD_STEP, TooMuchToLoad, error_in, step_of
from raftkv.redis.execution.view import View, check_value
from raftkv.redis.wire.errors import can_forward, ends_pipeline, refusal_of, timed_out
from raftkv.redis.wire.replies import OK, WRONG_TYPE, Refusal

BULK_COMMANDS_MIN: Final = 16
"""So many writes are forwarded as one transaction if they can't commit together here. Fewer run key by key."""
RUN_CONFLICTS_MAX: Final = 3
"""How often a run is attempted here, while other clients write its keys."""
SINGLE_COMMANDS_MAX: Final = 32
"""If a low disk refuses a pipeline's transaction, so many of its commands are forwarded one by one."""

_NO_REPLIES: Final[list[Any]] = []


class Route(IntEnum):
    """Where a command runs, and with which of the commands behind it."""

    READ = 0
    """Here, with other such reads: one read barrier, and one applied state."""
    WRITE = 1
    """Here, with other blind writes: as one log command."""
    UPDATE = 2
    """Here, with other updates: as one log command, or in their queue if all have the same key."""
    LOCAL = 3
    """Here, alone."""
    FORWARD = 4
    """Through the SDK, with any plain commands: as one transaction."""
    REMOTE = 5
    """Through the SDK, alone."""
    OPERATE = 6
    """In the state machine, with other writes to the same collection."""


def route_of(executor: Executor, command: Command) -> Route:
    """Return a plain command's route, and set its `shard`. Raise Refusal if it is too large, or for another daemon."""
    local, keys, kind, write = executor.local, command.keys, command.kind, command.write
    if write is not None and write.item is not None:
        check_value(write.item.value)
    elif len(keys) > TXN_KEYS_MAX and kind is not Kind.READ and len(set(keys)) > TXN_KEYS_MAX:
        raise refusal_of(TooLarge("the number of the transaction's keys", TXN_KEYS_MAX))
    is_large_read = kind is Kind.READ and len(command.args) > LOAD_STEP
    for key in keys[:1] if is_large_read else keys:  # a large read locates its other keys in steps, as it loads them
        command.shard = local.shard_here(key)
        if command.shard < 0:
            break
    is_here, leads, is_cluster = command.shard >= 0, local.leads, executor.redirect is not None
    if not keys:  # its arguments are malformed, and running it says how
        return Route.REMOTE
    if is_cluster and not (is_here and leads and len(keys) == 1):
        executor.check_slot(keys, command.follower_ok)
    if kind is Kind.UPDATE and command.spec.plan is not None:
        return Route.OPERATE
    if is_here and kind is Kind.READ and (leads or command.follower_ok or not is_cluster):
        return Route.LOCAL if is_large_read else Route.READ
    if not (is_here and leads):
        return Route.REMOTE if is_cluster else Route.FORWARD
    if kind is Kind.WRITE:
        if local.is_throttled(keys):
            return Route.REMOTE
        return Route.REMOTE if write is not None and local.has_lock_waiters(command.shard, write.key) else Route.WRITE
    return Route.UPDATE if kind is Kind.UPDATE else Route.LOCAL


def _on_first_key(commands: list[Command]) -> int:
    """Return how many commands at the start have the same key. Each has only one."""
    key, count = commands[0].keys[0], 1
    while count < len(commands) and commands[count].keys[0] == key:
        count += 1
    return count


def discarded(*arguments: Any) -> None:
    """Replaces a callback of a connection that has ended."""


@final
class Runs:
    """Executes one session's runs, one at a time.

    Each ends with `deliver(None, results)`: the replies or errors of its first commands, at least one. The caller
    starts the others again. That call may come before `start` returns.
    """

    def __init__(self, executor: Executor, timeout: CancelScope, deliver: Deliver) -> None:
        self._executor = executor
        self._local = executor.local
        self._timeout = timeout
        self._deliver = deliver
        self._commands: list[Command] = []
        self._results = _NO_REPLIES
        self._pending = 0
        """How many commands of the run have no result yet."""
        self._conflicts = 0
        self._on_readable: Callable[[None, RaftKVError | None], None] = self._readable  # bound once
        self._on_written: Callable[[Any, Any], None] = self._written
        self._on_result: Callable[[int, Any], None] = self._result

    def discard(self) -> None:
        """Drop the callbacks, which form reference cycles. No run may be in flight or start later."""
        self._deliver = self._on_readable = self._on_written = self._on_result = discarded

    def start(self, route: Route, commands: list[Command]) -> None:
        if route is Route.WRITE and len(commands) > 1:
            commands = commands[:BATCH_COMMANDS_MAX]
        self._commands = commands
        if route is Route.READ:
            self._local.when_readable(self._on_readable, None)
        elif route is Route.FORWARD or route is Route.REMOTE:
            self._forward(commands)
        elif route is Route.OPERATE:
            self._operate(commands)
        elif route is Route.WRITE:
            self._write(commands)
        elif len(commands) == 1 or _on_first_key(commands) == len(commands):
            self._update(len(commands))
        else:
            self._conflicts = 0
            self._commit_run()

    def _expect(self, count: int) -> None:
        self._results = [None] * count
        self._pending = count

    def _result(self, position: int, result: Any) -> None:
        self._results[position] = result
        self._pending -= 1
        if not self._pending:
            self._finish(self._results)

    def _finish(self, results: list[object]) -> None:
        self._commands = self._results = _NO_REPLIES
        self._deliver(None, results)

    # ---- local reads

    def _readable(self, _: None, error: RaftKVError | None) -> None:
        if error is None and self._local.waits.is_cold:
            self._local.prefetch_reads(self._commands, self._timeout, self._read)
        else:
            self._read(None, error)

    def _read(self, _: None, error: RaftKVError | None) -> None:
        replies: list[object] = []
        if isinstance(error, Busy):
            replies.append(error)
        elif error is None:
            try:
                self._read_into(replies)
            except TooMuchToLoad:
                if not replies:
                    self.start(Route.LOCAL, self._commands[:1])
                    return
            except (TooLarge, BadRequest) as refusal:
                if not replies:
                    replies.append(refusal.with_traceback(None))
            except RaftKVError:
                pass  # the first unanswered command is locked, or has moved
        if replies:
            self._finish(replies)
        elif self._executor.redirect is None and not self._local.leads_all(self._commands[0].keys):
            self._forward(self._commands)
        else:
            self._forward(self._commands[:1])

    def _read_into(self, replies: list[object]) -> None:
        """Answer reads from the applied state, as many as fit into one event-loop iteration and the output buffer."""
        local = self._local
        local.check_readable()
        loaded_bytes = reply_bytes = 0
        was_cold = local.waits.is_cold
        for command in self._commands:
            if command.spec.is_get:
                try:
                    value = local.value(command.shard, command.keys[0])
                except WrongType:
                    replies.append(Refusal(WRONG_TYPE))
                    continue
                replies.append(value)
                reply_bytes += 0 if value is None else len(value)
            else:
                view = View(local.load(command.keys), local.fetch_page)
                replies.append(command.run(view))
                loaded_bytes += local.loaded_bytes
                reply_bytes += view.sent_bytes
                if view.read_budget is not None:
                    loaded_bytes += view.read_budget.work_bytes
                    reply_bytes += view.read_budget.sent_bytes
            if reply_bytes > WRITE_HIGH_WATER_BYTES or loaded_bytes > LOAD_BYTES or local.waits.is_cold != was_cold:
                break

    # ---- local writes

    def _write(self, commands: list[Command]) -> None:
        if len(commands) > 1:
            self._write_run(commands)
            return
        command = commands[0]
        write = command.take_write()
        if write is not None:
            self._local.write(command.shard, write, self._on_written, write.item is None)
            return
        view = View({})
        reply = command.run(view)
        if not self._local.commit(view, self._on_written, False):
            self._finish([reply])

    def _written(self, is_deletion: bool, result: Any) -> None:
        error = error_in(result)
        if error is None:
            self._finish([int(result[RETURNED]) if is_deletion else OK])
        elif can_forward(error):  # its shard has moved, or a key is locked
            self._forward(self._commands)
        else:
            self._finish([error])

    def _write_run(self, commands: list[Command]) -> None:
        steps: list[RunStep] = []
        for command in commands:
            write = command.take_write()
            if write is not None:
                steps.append(step_of(command.shard, write.key, write.item, None))
        if len(steps) == len(commands) and self._local.has_write_runs:
            self._local.write_run(WriteRun(steps), self._run_written, steps)
        else:  # an MSET, or any run below cluster version 6, needs a transaction
            self._conflicts = 0
            self._commit_run()

    def _run_written(self, steps: list[RunStep], result: Any) -> None:
        error = error_in(result)
        if error is not None:
            self._run_failed(error)
            return
        replies: list[object] = [0 if step.action == REMOVE else OK for step in steps]
        for position in result[RETURNED]:
            replies[position] = 1
        self._finish(replies)

    def _update(self, count: int) -> None:
        """Queue the first `count` commands, which have the same keys."""
        self._expect(count)
        commands, timeout, deliver = self._commands, self._timeout, self._on_result
        self._executor.submit([CommandJob(commands[at], True, timeout, deliver, at) for at in range(count)])

    def _commit_run(self) -> None:
        self._executor.submit([RunJob(self._commands, self._timeout, self._run_ended)])

    def _run_ended(self, _: None, result: Any) -> None:
        if isinstance(result, list):
            self._finish(result)
        elif isinstance(result, Conflict) and self._conflicts + 1 < RUN_CONFLICTS_MAX:
            self._conflicts += 1
            self._commit_run()  # which joins the queue of the winner, if that is a run
        else:
            self._run_failed(result)

    def _run_failed(self, error: RaftKVError) -> None:
        """Continue after this replica has failed to commit the run as a whole."""
        commands = self._commands
        if not error.definite or isinstance(error, Timeout) or (isinstance(error, Busy) and not is_out_of_space(error)):
            self._finish([error] * len(commands))
        elif asyncio.get_running_loop().time() >= self._timeout.deadline_s:  # the client may have resent the run
            self._finish([timed_out()] * len(commands))
        elif len(commands) >= BULK_COMMANDS_MIN and (
            self._executor.redirect is None or all(self._local.leads_all(command.keys) for command in commands)
        ):
            self._forward(commands)
        elif commands[0].kind is Kind.WRITE:
            self.start(Route.WRITE, commands[:1])
        else:
            self._update(_on_first_key(commands))

    # ---- writes to collections

    def _operate(self, commands: list[Command]) -> None:
        key, count = commands[0].keys[0], _on_first_key(commands)
        if count < BULK_COMMANDS_MIN <= len(commands) and self._executor.redirect is None:
            self._forward(commands)
            return
        self._expect(count)
        jobs: list[Job] = []
        for position in range(count):
            command = commands[position]
            try:
                job = OperationJob(key, command.plan(), self._timeout, self._on_result, position)
            except Refusal as refusal:
                self._result(position, refusal.with_traceback(None))
            else:
                job.identity = command.identity
                jobs.append(job)
        if jobs:
            self._executor.submit(jobs)

    # ---- through the SDK

    def _forward(self, commands: list[Command]) -> None:
        if len(commands) > 1:
            commands = commands[: self._executor.remote.committable(commands)]
        self._commands = commands
        if len(commands) > 1:
            self._executor.submit([PipelineJob(commands, self._timeout, self._forwarded)])
        elif commands[0].kind is Kind.UPDATE and commands[0].spec.plan is not None:  # what is left of a shortened run
            self._operate(commands)
        else:
            self._expect(1)
            self._forward_one(0, self._on_result)

    def _forwarded(self, _: None, result: Any) -> None:
        commands = self._commands
        if isinstance(result, TooLarge):
            self._forward(commands[: len(commands) // 2])
        elif is_out_of_space(result):  # the reads, pops and deletions among the commands must still succeed
            self._commands, self._results = commands[:SINGLE_COMMANDS_MAX], []
            self._forward_one(0, self._forwarded_one)
        elif isinstance(result, Unavailable) and self._executor.remote.committable(commands) < len(commands):
            self._forward(commands)  # the attempt has fetched a newer shard map
        else:
            self._finish(result if isinstance(result, list) else [result] * len(commands))

    def _forwarded_one(self, position: int, result: Any) -> None:
        self._results.append(result)
        if position + 1 == len(self._commands) or ends_pipeline(result):
            self._finish(self._results)
        else:
            self._forward_one(position + 1, self._forwarded_one)

    def _forward_one(self, position: int, deliver: Deliver) -> None:
        command, executor = self._commands[position], self._executor
        try:
            executor.check_slot(command.keys, command.follower_ok)
            plan = None if command.spec.plan is None else command.spec.plan(command.args)
        except Refusal as refusal:
            asyncio.get_running_loop().call_soon(deliver, position, refusal.with_traceback(None))
            return
        remote, write = executor.remote, command.take_write()
        if write is not None:
            remote.start(remote.write(write), self._timeout, deliver, position)
        elif plan is not None and not command.spec.may_write:
            remote.start(remote.query(command.keys[0], plan), self._timeout, deliver, position)
        elif command.spec.is_get:
            remote.start(remote.value(command.keys[0]), self._timeout, deliver, position)
        else:
            executor.submit([CommandJob(command, False, self._timeout, deliver, position)])
