"""A session's transaction: the commands queued since MULTI, and the keys watched since WATCH."""

from __future__ import annotations

from typing import final

from raftkv.redis.execution.command import Command
from raftkv.redis.execution.view import State
from raftkv.redis.wire.parser import ARGUMENT_COST_BYTES, Request
from raftkv.redis.wire.replies import Refusal

QUEUED_MAX = 10_000
QUEUED_BYTES_MAX = 16 * 1024 * 1024
QUEUED_ARGUMENTS_MAX = 256 * 1024
"""The limits of one MULTI. EXEC runs all its commands in one event-loop iteration."""
WATCHED_MAX = 1_000


@final
class Multi:
    """One transaction, which has not begun until `is_open`."""

    def __init__(self) -> None:
        self.is_open = False
        self.has_failed = False
        """Whether a command could not be queued. EXEC is then refused."""
        self.is_unguarded = False
        """Whether a WATCH was refused. The client may believe that it watches the key, so EXEC is refused."""
        self.database = 0
        """The database of the next queued command."""
        self.queued: list[Command] = []
        self.watched: dict[bytes, State] = {}
        self.first_key: Request = []
        """In cluster mode all keys must share the hash slot of this one."""
        self._size_bytes = self._arguments = 0

    @property
    def held_bytes(self) -> int:
        return self._size_bytes + self._arguments * ARGUMENT_COST_BYTES

    def add(self, command: Command) -> None:
        """Queue a command. Raise Refusal if the transaction is full."""
        size_bytes, arguments = self._size_bytes + command.size_bytes, self._arguments + len(command.args)
        if len(self.queued) >= QUEUED_MAX or size_bytes > QUEUED_BYTES_MAX:
            raise Refusal(f"ERR a MULTI holds at most {QUEUED_MAX} commands and {QUEUED_BYTES_MAX} bytes; split it")
        if arguments > QUEUED_ARGUMENTS_MAX:
            raise Refusal(f"ERR a MULTI holds at most {QUEUED_ARGUMENTS_MAX} arguments; split it")
        self.queued.append(command)
        self.first_key = self.first_key or command.keys[:1]
        self._size_bytes, self._arguments = size_bytes, arguments
