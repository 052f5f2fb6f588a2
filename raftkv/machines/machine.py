"""The interface between the replica runtime and a state machine, and the base class of machines with client sessions.

A machine is a function of the log. It never raises on client input, however malformed: every command in the log gets a
result, which is the same on every replica. Only a command from a newer release stops the machine. A machine never reads
a clock, and keeps nothing in memory that `load` can't rebuild from the engine.

`commands/` declares the commands, and `codec.py` decodes them.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from raftkv.machines.codec import Codec
from raftkv.machines.commands.base import Command
from raftkv.machines.results import Result, raise_if_refused
from raftkv.machines.rules import refuse
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS, SessionTable
from raftkv.machines.versioned import Versioned
from raftkv.protocol import errors
from raftkv.raft.entry import Entry, EntryKind
from raftkv.storage.read_plan import ReadPlan

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

C = TypeVar("C", bound=Command)


class Machine(Protocol):
    """What the replica runtime needs of a replicated state machine."""

    codec: Codec
    above: frozenset[type[Command]]
    """The commands that must not enter the log yet, because the group's cluster version doesn't have them."""

    def set_cluster_version(self, cluster_version: int) -> None:
        """Set the group's cluster version. The runtime calls this after `load`, and at each entry that raises it."""

    def too_early(self, kind: type[Command]) -> Result:
        """Return the refusal of a command in `above`."""

    def load(self, engine: StorageEngine) -> None:
        """Reload the in-memory state from the engine: at startup, and after a snapshot is installed."""

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        """Return the engine keys for which `apply` will probably call `head`, so that they can be prefetched."""

    def plan_reads(self, commands: Sequence[Command], timestamp_ms: int) -> ReadPlan:
        """Predict all reads of an entry with these commands and this timestamp, for a cold engine."""

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        """Apply one entry of any kind, put all state changes into `view`, and return one result per command.

        `commands` is the decoded data, if the caller already has it. The caller must write the view's changes to the
        engine before it applies or reads anything else. If that write stalls, it retries the write, never the apply; if
        it abandons the write, it calls `load`. Raise UnknownCommand for a command of a later release: no part of the
        entry may then be written.
        """

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return ranges of engine keys, [start, end) each, that have no live rows: their disk space can be freed."""

    def is_loading(self) -> bool:
        """Whether the machine is being bulk loaded and serves no clients, so that only write throughput matters."""


class SessionedMachine(Versioned):
    """The base of the machines whose clients have sessions: those of the shard groups and of the controllers.

    A valid command goes to its handler in `_system` if it has one, and otherwise to `_answer`.
    """

    def __init__(
        self, codec: Codec, session_lifetime_ms: int = SESSION_LIFETIME_MS, cache_weight: int = SESSION_CACHE_WEIGHT
    ) -> None:
        """`session_lifetime_ms` must be the same on every replica. `cache_weight` limits the sessions in memory."""
        super().__init__(codec)
        self._system: dict[type[Command], Callable[[Overlay, Any], Result]] = {}
        """The handlers of the commands that belong to no client's session."""
        self._session_lifetime_ms = session_lifetime_ms
        self._sessions = SessionTable(cache_weight)
        self._cluster_time_ms = 0
        self._horizon_ms = 0

    @property
    def sweep_pending(self) -> bool:
        """Whether the last sweep of old sessions stopped at its limit.

        The next `AdvanceClusterTime`, or the next tick at the controllers, continues it even if no time has passed.
        """
        return self._sessions.sweep_pending

    @property
    def sessions_in_memory(self) -> int:
        """How many sessions are cached. A client has one for each shard that it has recently written."""
        return self._sessions.cached_rows

    @property
    def cluster_time_ms(self) -> int:
        """Cluster time in ms, by which sessions expire: a lower bound of the controllers' group time."""
        return self._cluster_time_ms

    @property
    def shard_count(self) -> int:
        """The number of shards against which keys are checked; 0 for none."""
        return 0

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        return []

    def plan_reads(self, commands: Sequence[Command], timestamp_ms: int) -> ReadPlan:
        return ReadPlan()

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        return []

    def is_loading(self) -> bool:
        return False

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        self._begin_entry(view, entry)
        results: list[Result] = []
        if entry.kind == EntryKind.COMMANDS:
            if commands is None:
                commands = self.codec.decode_entry(entry.data)
            results = [self._run(view, command) for command in commands]
        self._flush(view)
        return results

    def validate(self, command: Command, expected: type[C]) -> C:
        """Check a client's command before it is logged, and return it. Raise BadRequest, TooLarge or Busy.

        `expected` is the base class of the commands that the request may carry. Any replica may call this at any time.
        """
        raise_if_refused(refuse(command, self.shard_count, self.cluster_version))
        if expected not in type(command).__mro__:  # faster than isinstance, because of msgspec's metaclass
            raise errors.BadRequest("this command may not be sent in this request")
        return cast(C, command)

    def _set_cluster_time(self, cluster_time_ms: int) -> None:
        self._cluster_time_ms = cluster_time_ms
        self._horizon_ms = cluster_time_ms - self._session_lifetime_ms

    def _run(self, view: Overlay, command: Command) -> Result:
        refusal = self._refuse_logged(command, self.shard_count)
        if refusal is not None:
            return refusal
        handler = self._system.get(type(command))
        if handler is None:
            return self._answer(view, command)
        self._flush(view)  # the handler may scan rows that are buffered until the entry ends
        return handler(view, command)

    @abstractmethod
    def load(self, engine: StorageEngine) -> None:
        """Reload the in-memory state from the engine; see `Machine.load`."""

    @abstractmethod
    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Record an entry's timestamp before its commands run. This is called for entries of all kinds."""

    @abstractmethod
    def _answer(self, view: Overlay, command: Command) -> Result:
        """Execute a session command, or return its recorded reply, using `SessionTable.answer_once`."""

    @abstractmethod
    def _flush(self, view: Overlay) -> None:
        """Put into `view` the rows that are written only once for several commands, such as those of sessions."""
