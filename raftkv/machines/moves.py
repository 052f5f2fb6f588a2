"""Validates the shape of shard migration commands.

`commands.py` describes the commands and their fields; `imports.py` and `exports.py` execute them. Only groups send
these commands. If a malformed one enters a log anyway, it is rejected when it is applied, like any other command.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from raftkv.machines.commands import EXPORT_ASK as EXPORT_ASK
from raftkv.machines.commands import EXPORT_LIST as EXPORT_LIST
from raftkv.machines.commands import EXPORT_RELEASE as EXPORT_RELEASE
from raftkv.machines.commands import GROUP_COMMANDS
from raftkv.machines.commands import IMPORT_ASK as IMPORT_ASK
from raftkv.machines.commands import IMPORT_CHUNK as IMPORT_CHUNK
from raftkv.machines.commands import IMPORT_DROP as IMPORT_DROP
from raftkv.machines.commands import IMPORT_INSTALL as IMPORT_INSTALL
from raftkv.machines.commands import IMPORT_RELEASED as IMPORT_RELEASED
from raftkv.machines.commands import IMPORT_START as IMPORT_START
from raftkv.machines.rows import KIND_CHANGE_LIST
from raftkv.protocol.limits import ARRAY_LEN_MAX, GID_MAX, NUMBER_MAX, SHARDS_MAX
from raftkv.protocol.move_messages import ATTEMPT_MAX


def _number_up_to(limit: int) -> Callable[[Any], bool]:
    return lambda value: type(value) is int and 0 <= value <= limit


def _is_gid(value: Any) -> bool:
    return type(value) is int and 0 < value <= GID_MAX


def _is_attempt(value: Any) -> bool:
    return type(value) is int and 0 < value <= ATTEMPT_MAX


def _is_cursor(value: Any) -> bool:
    return value is None or type(value) is bytes


def _are_rows(value: Any) -> bool:
    return type(value) is list and len(value) <= ARRAY_LEN_MAX and all(map(_is_row, value))


def _is_row(row: Any) -> bool:
    """Whether `row` is [suffix, row or None] and may move with its shard.

    The source's change list may not: its rows stay at the source.
    """
    if type(row) is not list or len(row) != 2:
        return False
    suffix, stored = row
    return (
        type(suffix) is bytes
        and suffix[:1] not in (b"", KIND_CHANGE_LIST)
        and (stored is None or type(stored) is bytes)
    )


_Check = tuple[str, Callable[[Any], bool]]
"""How one field is checked: what a refusal calls the field, and a function that says whether a value is valid for
it."""

_COUNT: Final[_Check] = ("a numeric field", _number_up_to(NUMBER_MAX))
_CHECKS: Final[dict[str, _Check]] = {
    "shard": ("the shard", _number_up_to(SHARDS_MAX - 1)),
    "config_num": ("the configuration number", _number_up_to(NUMBER_MAX)),
    "attempt": ("the attempt", _is_attempt),
    "source_gid": ("the gid", _is_gid),
    "to_gid": ("the gid", _is_gid),
    "rows": ("the rows", _are_rows),
    "cursor": ("the cursor", _is_cursor),
}
"""How the fields of the commands that move shards are checked, by field name. Any other field is checked by
`_COUNT`."""

MOVE_OPS: Final = frozenset(
    (
        IMPORT_START,
        IMPORT_CHUNK,
        IMPORT_ASK,
        IMPORT_INSTALL,
        IMPORT_DROP,
        IMPORT_RELEASED,
        EXPORT_LIST,
        EXPORT_ASK,
        EXPORT_RELEASE,
    )
)
_SHAPES: Final = {
    number: tuple([_CHECKS.get(field, _COUNT) for field in GROUP_COMMANDS[number].fields]) for number in MOVE_OPS
}


def shape_problem(command: list[Any]) -> str | None:
    """Return what is wrong with the shape of a command that moves a shard (one of MOVE_OPS), or None."""
    number, *fields = command
    shape = _SHAPES[number]
    if not 0 <= len(shape) - len(fields) <= GROUP_COMMANDS[number].optional:
        return "wrong number of items in the command"
    for value, (name, good) in zip(fields, shape, strict=False):
        if not good(value):
            return f"invalid value for {name}"
    return None
