"""The base classes of all commands."""

from __future__ import annotations

from typing import ClassVar, Final

from msgspec.structs import astuple

from raftkv.machines.results import Result
from raftkv.protocol.fields import Id, Number, Operation, Positive
from raftkv.protocol.frames import encode_body, pack

CONTROLLERS_SHARD: Final = -1
"""The `shard` in the header of a command for the controllers, which serve no shard."""


class Command(Operation):
    """One command in a log entry."""

    since: ClassVar[int] = 0
    """The cluster version from which a group may log the command."""

    @classmethod
    def number(cls) -> int:
        tag = cls.__struct_config__.tag
        assert isinstance(tag, int), f"{cls.__name__} has no number"
        return tag

    def encode(self) -> bytes:
        return pack(self)

    def to_array(self) -> list[object]:
        """Return the array that `encode` encodes."""
        return [self.__struct_config__.tag, *astuple(self)]

    def _encode_array(self) -> bytes:
        """The `encode` of a command that overrides `to_array`."""
        return encode_body(self.to_array())


class Invalid(Command):
    """Stands for a malformed command, whose result is `refusal`. `unknown_number` is set if no class has its number."""

    refusal: Result
    unknown_number: int | None = None


class SessionCommand(Command):
    """A client's command that is applied once, however often it is sent (`machines/sessions.py`).

    `seq` counts from 1 for each client and shard. `first_unacked` is the lowest sequence number whose reply the client
    hasn't received. `first_sent_ms` is the cluster time of the first attempt; retries keep it.
    """

    shard: int
    client_id: Id
    seq: Positive
    first_unacked: Positive
    first_sent_ms: Number

    def set_session(self, shard: int, client_id: bytes, seq: int, first_unacked: int, first_sent_ms: int) -> None:
        """Fill in the header of a command that was created with NO_SESSION."""
        self.shard = shard
        self.client_id = client_id
        self.seq = seq
        self.first_unacked = first_unacked
        self.first_sent_ms = first_sent_ms


NO_SESSION: Final = (0, b"", 0, 0, 0)
"""The header of a session command until it is sent, as in `Delete(*NO_SESSION, key)`."""
