"""Records the client operations on a simulated or real cluster as a history for the checkers."""

from __future__ import annotations

from dataclasses import replace

from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.sim.check.history import History, Kind, Operation, Output, Status
from raftkv.sim.probes import Probes
from raftkv.sim.process import World


class Recorder:
    """Writes the history of a run, and keeps the operations that are still open."""

    def __init__(self, world: World, probes: Probes) -> None:
        self.history = History()
        self.completed = 0
        self.unknown = 0
        self.failed = 0
        self.longest_s = 0.0
        self.probes = probes
        self._world = world
        self._open: dict[int, Operation] = {}
        self._tokens = 0
        self.users = 0

    def now_ns(self) -> int:
        return round(self._world.scheduler.now * 1e9)

    def token(self) -> bytes:
        """A value that is unique in the run, and easy to find in a time-line."""
        self._tokens += 1
        return b"%d." % self._tokens

    def name(self, host: str) -> str:
        self.users += 1
        return f"{host}/{self.users}"

    def begin(
        self,
        client: str,
        kind: Kind,
        key: bytes,
        value: bytes | None,
        expected: bytes | None = None,
        if_version: int | None = None,
        *,
        batched: bool = False,
    ) -> Operation:
        """Note that a client calls an operation. Until `end` is called, its outcome counts as unknown."""
        operation = Operation(
            client, kind, key, self.now_ns(), None, Status.UNKNOWN, value, expected, if_version, batched=batched
        )
        self._open[id(operation)] = operation
        return operation

    def end(self, operation: Operation, output: Output | None, error: RaftKVError | None) -> bool:
        """Note that an operation was answered or failed. Return whether its outcome is unknown now."""
        del self._open[id(operation)]
        returned_ns = self.now_ns()
        self.longest_s = max(self.longest_s, (returned_ns - operation.call_ns) / 1e9)
        if error is not None:
            self.probes.hit(f"client got {type(error).__name__}")
        if output is not None:
            self.completed += 1
            self.history.add(replace(operation, status=Status.OK, return_ns=returned_ns, output=output))
            return False
        if operation.kind is Kind.GET:
            self.failed += 1
            return False  # a read without an answer says nothing
        if isinstance(error, OutcomeUnknown) or error is None or not error.definite:
            self.unknown += 1
            self.history.add(operation)
            return True
        self.failed += 1
        return False

    def ended(self, client: str, call_ns: int, now_ns: int, status: Status) -> None:
        """Count a transaction that has ended."""
        self.longest_s = max(self.longest_s, (now_ns - call_ns) / 1e9)
        self.completed += status is Status.OK
        self.failed += status is Status.FAIL
        self.unknown += status is Status.UNKNOWN

    def in_flight(self) -> list[Operation]:
        """Return the open writes, whose outcome would be unknown if the run ended now."""
        return [operation for operation in self._open.values() if operation.kind is not Kind.GET]

    def give_up(self, host: str) -> None:
        """End the open operations of a process that is gone: nobody will hear what became of them."""
        for key, operation in list(self._open.items()):
            if operation.client.startswith(f"{host}/"):
                del self._open[key]
                if operation.kind is not Kind.GET:
                    self.unknown += 1
                    self.history.add(operation)

    def close(self) -> None:
        """Give up all operations that are still open at the end of the run."""
        for host in sorted({operation.client.split("/")[0] for operation in self._open.values()}):
            self.give_up(host)
