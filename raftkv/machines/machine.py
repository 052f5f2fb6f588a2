"""The interface between the replica runtime and a state machine, and the base class of machines with client sessions.

A machine is a function of the log. It never raises on client input, however malformed: every command in the log gets a
result, which is the same on every replica. Only a command from a newer release stops the machine. A machine never reads
a clock, and keeps nothing in memory that `load` can't rebuild from the engine.

Commands are msgpack arrays: a number, followed by the fields that `commands.py` lists.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

import msgpack

from raftkv.machines.commands import CommandTable, Sender
from raftkv.machines.header import NUMBER
from raftkv.machines.leveled import Leveled
from raftkv.machines.results import Result, raise_if_refused
from raftkv.machines.sessions import SESSION_CACHE_WEIGHT, SESSION_LIFETIME_MS, SessionTable
from raftkv.protocol import errors
from raftkv.protocol.item_count import check_item_count
from raftkv.raft.entry import Entry, EntryKind

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

Command = list[Any]


_CORRUPT = (ValueError, TypeError, msgpack.UnpackException)


class Machine(Protocol):
    """What the replica runtime needs of a replicated state machine."""

    above: frozenset[int]
    """The numbers of the commands that must not get into the log yet, because the group's level doesn't have them."""

    def set_level(self, level: int) -> None:
        """Note the group's level, which says which commands the group may use.

        The runtime calls this after `load`, and at each entry that raises the level.
        """

    def too_early(self, number: int) -> Result:
        """Return the refusal of a command that the group's level doesn't have yet (its number is in `above`)."""

    def load(self, engine: StorageEngine) -> None:
        """Replace what is in memory by the state that the engine holds: at boot, and after a snapshot was installed."""

    def decode(self, data: bytes | memoryview) -> list[Command]:
        """Return the commands in the data of a COMMANDS entry. Data that is no array has none, and no effect."""

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        """Return the engine keys for which `apply` will probably call `head`, so that they can be prefetched."""

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        """Apply one entry of any kind, put every change of the state into `view`, and return one result per command.

        `commands` is the decoded data, if the caller has it already. The caller has to write the view's changes to the
        engine before it applies or reads anything else. If that write stalls, it repeats the write, never the apply; if
        it gives up, it calls `load`. Raise UnknownCommand at a command of a later release: then nothing of the entry
        may be written.
        """

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        """Return ranges of engine keys, [start, end) each, that have no live rows: their disk space can be freed."""

    def is_loading(self) -> bool:
        """Whether the machine is being bulk loaded and serves no clients, so that only write throughput matters."""


def decode_command(encoded: bytes) -> Command:
    """Decode one command from the bytes that a client sent. Raise BadRequest.

    This has to be called before the bytes are joined with others into an entry: malformed bytes would keep the whole
    entry from being decoded.
    """
    check_item_count(encoded)
    try:
        command = msgpack.unpackb(encoded)
    except _CORRUPT:
        raise errors.BadRequest("the command is not valid msgpack") from None
    if type(command) is not list:
        raise errors.BadRequest("the command is not an array")
    return command


def decode_commands(data: bytes | memoryview) -> list[Command]:
    """Return the commands in the data of an entry; an empty list if the data isn't a msgpack array."""
    try:
        commands = msgpack.unpackb(data)
    except _CORRUPT:
        return []
    return commands if type(commands) is list else []


class SessionedMachine(Leveled, ABC):
    """Base of the machines whose clients have sessions: those of the groups that serve shards, and of the controllers.

    A command passes through `_refuse_shape` first. Then one without a session's header goes to its handler in
    `_system`, and any other to `_answer`, which executes a request once, however often it comes.
    """

    def __init__(
        self,
        table: CommandTable,
        session_lifetime_ms: int = SESSION_LIFETIME_MS,
        cache_weight: int = SESSION_CACHE_WEIGHT,
    ) -> None:
        """Make a machine that carries out the commands in `table`.

        Clients' sessions live for `session_lifetime_ms`, which must be the same on every replica. `cache_weight` limits
        how many of them are kept in memory, and need not be the same.
        """
        super().__init__(table)
        self._system: dict[int, Callable[..., Result]] = {}
        """The handlers of the commands that belong to no client's session, by number. They get the view and a command's
        fields."""
        self._session_lifetime_ms = session_lifetime_ms
        self._sessions = SessionTable(cache_weight)
        self._map_time_ms = 0
        self._horizon_ms = 0

    @property
    def sweep_pending(self) -> bool:
        """Whether the last sweep of old sessions stopped at its limit, so that old sessions may be left.

        The next MAP_TIME command continues the sweep, or the next TICK entry at the controllers, even if no time has
        passed.
        """
        return self._sessions.sweep_pending

    @property
    def sessions_in_memory(self) -> int:
        """How many sessions are cached. A client that has written lately has one for each shard."""
        return self._sessions.cached_rows

    @property
    def map_time_ms(self) -> int:
        """Map time, by which old sessions are dropped: a lower bound of the controllers' replicated time, in ms."""
        return self._map_time_ms

    def decode(self, data: bytes | memoryview) -> list[Command]:
        return decode_commands(data)

    def header_reads(self, commands: Sequence[Command]) -> list[bytes]:
        return []

    def dead_ranges(self) -> list[tuple[bytes, bytes]]:
        return []

    def is_loading(self) -> bool:
        return False

    def apply(self, view: Overlay, entry: Entry, commands: Sequence[Command] | None = None) -> list[Result]:
        self._begin_entry(view, entry)
        results: list[Result] = []
        if entry.kind == EntryKind.COMMANDS:
            if commands is None:
                commands = decode_commands(entry.data)
            results = [self._run(view, command) for command in commands]
        self._flush(view)
        return results

    def validate(self, command: Command) -> None:
        """Check a client's command before it gets into the log. Raise BadRequest or TooLarge.

        Only the command itself matters here, and state that never changes. So any replica may call this at any time.
        """
        refusal = self._refuse_shape(command)
        raise_if_refused(refusal)
        if command[NUMBER] in self._system or self.table[command[NUMBER]].sender is Sender.LEADER:
            raise errors.BadRequest("clients may not send this command")

    def _set_map_time(self, map_time_ms: int) -> None:
        self._map_time_ms = map_time_ms
        self._horizon_ms = map_time_ms - self._session_lifetime_ms

    def _run(self, view: Overlay, command: Command) -> Result:
        refusal = self._refuse_shape(command)
        if refusal is not None:
            self.stop_if_unknown(command)
            return refusal
        number = command[NUMBER]
        if self.above and number in self.above:
            return self.too_early(number)
        if number in self._system:
            self._flush(view)  # the handler may scan rows that are kept back until the entry's end
            return self._execute_system(view, command)
        return self._answer(view, command)

    def _execute_system(self, view: Overlay, command: Command) -> Result:
        """Carry out a command that belongs to no client's session, such as a new configuration."""
        number, *fields = command
        return self._system[number](view, *fields)

    @abstractmethod
    def load(self, engine: StorageEngine) -> None:
        """Replace what is in memory by the state that the engine holds; see `Machine.load`."""

    @abstractmethod
    def _begin_entry(self, view: Overlay, entry: Entry) -> None:
        """Note the time at which an entry was made, before its commands are run. Entries of all kinds come here."""

    @abstractmethod
    def _refuse_shape(self, command: Command) -> Result | None:
        """Return the refusal of a malformed command, whatever state the machine is in; None if it is well-formed.

        `command` may be anything that msgpack decodes to.
        """

    @abstractmethod
    def _answer(self, view: Overlay, command: Command) -> Result:
        """Carry out a command of a client's session, or return the reply that it got before.

        `SessionTable.answer_once` does this.
        """

    @abstractmethod
    def _flush(self, view: Overlay) -> None:
        """Put into `view` the rows that are written only once for several commands, such as those of sessions."""
