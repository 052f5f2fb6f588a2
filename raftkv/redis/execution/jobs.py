"""Jobs, the units of atomic work: a command, part of a pipeline, an EXEC, or a script."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.replica.waiting import Deliver
from raftkv.machines.records import Found
from raftkv.protocol.limits import KEY_BYTES_MAX
from raftkv.redis.execution.command import Command, Kind
from raftkv.redis.execution.efforts import Effort
from raftkv.redis.execution.plans import Plan
from raftkv.redis.execution.view import State, View, has_changed, state_of
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Refusal

PIPELINE_BYTES_MAX = 4 * 1024 * 1024
"""How many bytes of values a `PipelineJob` may return and write. Its last command may exceed this."""
NEVER: Final = float("inf")

_NONE: Final[list[Any]] = []
_UNWATCHED: Final[dict[bytes, State]] = {}


class Job:
    """Work on `keys`. It ends with `deliver(token, result)`: what `run` has returned, a Refusal or a RaftKVError."""

    def __init__(self, keys: Request, may_write: bool, timeout: CancelScope, deliver: Deliver, token: Any) -> None:
        self.keys = keys
        self.may_write = may_write
        self.timeout = timeout
        self.deliver = deliver
        self.token = token
        self.reads = keys
        """The keys that have to be loaded before `run`."""
        self.prefetch: Request = _NONE
        """Further keys to load, as many as fit into one reply from each group."""
        self.watched = _UNWATCHED
        """The result is NO_ARRAY unless these keys still have these states."""
        self.queue_keys: list[Any] = _NONE
        """The job waits for, and is batched with, the jobs that share one of these."""
        self.identity = b""
        """Only jobs with the same `Command.identity` share a batch."""
        self.lockable: tuple[bytes, ...] = ()
        """See `Login.lockable`. A user who may only read a key must not make its writers wait."""
        self.owner: Any = None
        """The session of a `WorkerJob`."""
        self.weight = 1
        """How much of a batch the job takes, in simple commands."""
        self.is_local = False
        """Whether the next attempt is on the local store."""
        self.runs_alone = False
        self.first_conflict_s = NEVER
        self.collection_conflicts = 0
        """How many conflicts the job has lost in batches that used collections or ranges."""
        self.is_operation = False
        self.is_run = False

    def run(self, view: View) -> Any:
        """Execute the job. Each attempt calls this with a new view, so it must have no other effect."""
        raise NotImplementedError

    def uses(self, result: Any) -> list[tuple[bytes, bool]]:
        """Return each use of a key in a job that has ended with `result`, and whether it may write."""
        return [(key, self.may_write) for key in self.keys]

    def watch_has_failed(self, found: dict[bytes, Found]) -> bool:
        return bool(self.watched) and any(has_changed(state, found[key]) for key, state in self.watched.items())

    def watched_absent(self) -> Request:
        return [key for key, (exists, _) in self.watched.items() if not exists] if self.watched else _NONE

    def queue_by_keys(self) -> None:
        """Queue with the jobs on exactly the same keys. A partial overlap would make the job depend on other groups."""
        if self.may_write and self.reads and not self.watched:
            self.queue_keys = self.keys if len(self.keys) == 1 else [frozenset(self.keys)]


class CommandJob(Job):
    """One command."""

    def __init__(self, command: Command, is_local: bool, timeout: CancelScope, deliver: Deliver, token: Any) -> None:
        keys = command.keys if len(command.keys) == 1 else list(dict.fromkeys(command.keys))
        super().__init__(keys, command.spec.may_write, timeout, deliver, token)
        self.command = command
        self.identity, self.lockable = command.identity, command.lockable
        self.is_local = is_local
        self.weight = len(keys)
        if not command.reads:
            self.reads = _NONE
        self.queue_by_keys()

    def run(self, view: View) -> Any:
        return self.command.run(view)


class OperationJob(Job):
    """A write to one collection, which the state machine executes. Such jobs form batches of their own."""

    def __init__(self, key: bytes, plan: Plan, timeout: CancelScope, deliver: Deliver, token: Any) -> None:
        super().__init__([key], True, timeout, deliver, token)
        self.plan = plan
        self.is_operation = True
        self.queue_keys = self.keys
        for field in plan.operation:
            if type(field) is bytes:
                self.weight += len(field) // 1_024
        self.weight += len(plan.operation) // 8


class FunctionJob(Job):
    """One attempt of a blocking command."""

    def __init__(
        self,
        keys: Request,
        may_write: bool,
        function: Callable[[View], Any],
        timeout: CancelScope,
        deliver: Deliver,
        token: Any,
    ) -> None:
        super().__init__(keys, may_write, timeout, deliver, token)
        self._function = function
        self.queue_by_keys()

    def run(self, view: View) -> Any:
        try:
            return self._function(view)
        except Refusal as refusal:
            return refusal.with_traceback(None)


class PipelineJob(Job):
    """Pipelined commands that are forwarded as one transaction, which keeps their order.

    The result is a list with the replies of as many as fit into a transaction: at least one.
    """

    def __init__(self, commands: list[Command], timeout: CancelScope, deliver: Deliver) -> None:
        super().__init__(_NONE, any(command.spec.may_write for command in commands), timeout, deliver, None)
        self.commands = commands
        self.lockable = commands[0].lockable
        self.reads = commands[0].reads
        self.prefetch = [key for command in commands[1:] for key in command.reads]

    def run(self, view: View) -> Any:
        replies: list[object] = []
        size_bytes = 0
        for command in self.commands:
            if size_bytes > PIPELINE_BYTES_MAX or any(key not in view.loaded for key in command.reads):
                break
            view.sent_bytes = 0
            replies.append(command.run(view))
            if command.spec.is_collection:
                size_bytes += command.size_bytes
            else:
                size_bytes += view.sent_bytes + sum(view.written_bytes(key) for key in command.keys)
        return replies

    def uses(self, result: Any) -> list[tuple[bytes, bool]]:
        answered = self.commands[: len(result)] if isinstance(result, list) else []
        return [(key, command.spec.may_write) for command in answered for key in command.keys]


class RunJob(PipelineJob):
    """Pipelined writes that this replica commits as a whole. The executor neither retries nor forwards them.

    A run of updates queues with all runs that share one of its keys, and would otherwise conflict with it.
    """

    def __init__(self, commands: list[Command], timeout: CancelScope, deliver: Deliver) -> None:
        super().__init__(commands, timeout, deliver)
        self.is_run = self.is_local = True
        self.keys = self.reads + self.prefetch
        self.identity = commands[0].identity
        self.weight = sum([32 if command.spec.is_costly else 1 for command in commands])
        if commands[0].kind is Kind.UPDATE:
            self.queue_keys = self.keys


class WatchJob(Job):
    """Finds the `State` of each key. Its view has no values if it comes from the remote store."""

    def run(self, view: View) -> Any:
        return {key: state_of(found) for key, found in view.loaded.items()}


class ExecJob(Job):
    """The commands of a MULTI. In the resulting list a command without keys stands in place of its reply."""

    def __init__(self, commands: list[Command], watched: dict[bytes, State], timeout: CancelScope, deliver: Deliver):
        keys = list(dict.fromkeys([*watched, *(key for command in commands for key in command.keys)]))
        may_write = any(command.spec.may_write and command.spec.uses_view for command in commands)
        super().__init__(keys, may_write, timeout, deliver, None)
        self.commands = commands
        if commands:
            self.identity, self.lockable = commands[0].identity, commands[0].lockable
        self.watched = watched
        self.weight = sum(32 if command.spec.is_costly else len(command.args) for command in commands)
        self.queue_by_keys()

    def run(self, view: View) -> Any:
        return [command.run(view) if command.spec.uses_view else command for command in self.commands]


class WorkerJob(Job):
    """Commands that a worker process runs. `payload` is for the function that has it do so.

    The job queues with all that may write one of the declared keys that it may write, since scripts often share only a
    few. If there is none, it `is_reader`, and queues only with the same user's readers, which can share a worker.
    """

    def __init__(
        self, payload: Any, commands: list[Command], watched: dict[bytes, State], timeout: CancelScope, deliver: Deliver
    ) -> None:
        self.effort = Effort(timeout, deliver)
        super().__init__(list(watched), True, timeout, self.effort.deliver, None)
        self.payload = payload
        if commands:
            self.identity, self.lockable = commands[0].identity, commands[0].lockable
        self.watched = watched
        self.runs_alone = bool(watched)
        self.prefetch = [key for each in commands for key in each.keys if len(key) <= KEY_BYTES_MAX]
        self.queue_keys = [
            key
            for each in commands
            if each.spec.may_write
            for key in each.keys
            if len(key) <= KEY_BYTES_MAX and key.startswith(each.lockable)
        ]
        self.is_reader = not self.queue_keys
        if self.is_reader:
            self.queue_keys = [(self.identity, key) for key in self.prefetch]
        self.weight = max(8, sum(command.size_bytes for command in commands) // 1_024)
        self.has_moved = False
        """Whether the job has changed queues. It does so at most once, since it goes to the other queue's end."""

    def uses(self, result: Any) -> list[tuple[bytes, bool]]:
        return [(key, not self.is_reader) for key in dict.fromkeys(self.prefetch)]
