"""Decodes the commands of each state machine. Decoding never fails: a malformed command becomes an `Invalid`.

A replica must apply only commands that come from here, because creating a command checks none of its fields. Otherwise
a leader could execute its own malformed command, which its followers refuse.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import reduce
from operator import or_
from types import GenericAlias, ModuleType
from typing import Any, Final, final

import msgpack
from msgspec.msgpack import Decoder

from raftkv.machines.commands import controller, coordinator, keys, maintenance, migration, replicated, transactions
from raftkv.machines.commands.base import Command, Invalid
from raftkv.protocol.errors import BadRequest, RaftKVError
from raftkv.protocol.fields import explain
from raftkv.protocol.item_count import check_item_count

_REFUSED: Final = (ValueError, TypeError, msgpack.UnpackException)  # msgspec's errors are ValueErrors


@final
class Codec:
    """Decodes the commands in `kinds`, which has their classes by number."""

    def __init__(self, kinds: Iterable[type[Command]]) -> None:
        self.kinds: dict[int, type[Command]] = {}
        for kind in kinds:
            assert kind.number() not in self.kinds, kind
            self.kinds[kind.number()] = kind
        union: Any = reduce(or_, self.kinds.values())
        self._command: Callable[[bytes], Command] = Decoder(union).decode
        self._entry: Callable[[bytes | memoryview], list[Command]] = Decoder(GenericAlias(list, union)).decode

    def decode(self, encoded: bytes) -> Command:
        """Decode one command. Bytes that give an `Invalid` must not enter the log: they could corrupt a whole entry."""
        try:
            return self._command(encoded)
        except ValueError:
            pass
        try:
            return self._convert(msgpack.unpackb(encoded))
        except _REFUSED:
            return _invalid(BadRequest("the command is not valid msgpack"))

    def decode_untrusted(self, encoded: bytes) -> Command:
        """Decode a command from the network. Raise BadRequest if that would take too much memory."""
        check_item_count(encoded)
        return self.decode(encoded)

    def decode_entry(self, data: bytes | memoryview) -> list[Command]:
        """Return the commands in the data of a log entry; none if the data isn't a msgpack array."""
        try:
            return self._entry(data)
        except ValueError:
            pass
        try:
            arrays = msgpack.unpackb(data)
        except _REFUSED:
            return []
        return [self._convert(array) for array in arrays] if type(arrays) is list else []

    def _convert(self, array: Any) -> Command:
        """Decode what msgpack has unpacked. It is packed again, because `msgspec.convert` is more lenient."""
        if type(array) is not list or not array or type(array[0]) is not int:
            return _invalid(BadRequest("the command is not an array that begins with its number"))
        number, *fields = array
        kind = self.kinds.get(number)
        if kind is None:
            return Invalid(BadRequest("unknown command").to_result(), unknown_number=number)
        try:
            return self._command(msgpack.packb(array))
        except ValueError:
            return _invalid(explain(kind, kind.display_name().upper(), fields))


def number_of(encoded: bytes) -> int:
    """Return the number of an encoded command without decoding it. If it is malformed, the result is arbitrary."""
    if len(encoded) < 2:
        return -1
    at = 3 if encoded[0] == 0xDC else 5 if encoded[0] == 0xDD else 1  # after an array 16, array 32 or fixarray
    tag = encoded[at] if at < len(encoded) else -1
    if 0xCC <= tag <= 0xD3:  # an integer of 1, 2, 4 or 8 bytes
        return int.from_bytes(encoded[at + 1 : at + 1 + (1 << (tag & 3))])
    return tag


def _invalid(error: RaftKVError) -> Invalid:
    return Invalid(error.to_result())


def _declared_in(*modules: ModuleType) -> list[type[Command]]:
    """Return the classes of these modules that have a number."""
    return [
        kind
        for module in modules
        for kind in vars(module).values()
        if isinstance(kind, type) and issubclass(kind, Command)
        if kind.__module__ == module.__name__ and kind.__struct_config__.tag is not None
    ]


GROUP_COMMANDS: Final = Codec(_declared_in(keys, transactions, migration, maintenance, replicated))
CONTROLLER_COMMANDS: Final = Codec(_declared_in(controller))
COORDINATOR_COMMANDS: Final = Codec(_declared_in(coordinator, replicated))
