"""Validates the shape of the backup and restore commands, for both the controllers and the shard groups.

`commands.py` describes the commands and their fields; `control/restore_book.py` and `group/restores.py` execute them.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.machines.collections.operations import HASH, STREAM
from raftkv.machines.commands import (
    BACKED_UP,
    RESTORE_BEGIN,
    RESTORE_CLOSE,
    RESTORE_END,
    RESTORE_FILL,
    RESTORE_MARK,
    RESTORE_OPEN,
    RESTORE_PIECES,
)
from raftkv.machines.results import Result, bad_request
from raftkv.protocol.limits import ID_BYTES, KEY_BYTES_MAX, NUMBER_MAX, VALUE_BYTES_MAX

FLOOR_MS_MAX: Final = 1 << 48
"""The latest cluster time at which a restored cluster may open. Its versions stay below the bits that mark versions."""
MARK_BYTES_MAX: Final = 16_384
BACKUP_OPS: Final = frozenset(
    (RESTORE_CLOSE, RESTORE_FILL, RESTORE_PIECES, RESTORE_OPEN, RESTORE_BEGIN, RESTORE_MARK, RESTORE_END, BACKED_UP)
)
_GENERATION_BYTES: Final = 8
RESTORE_IS_OVER: Final = "the restore has been completed or cancelled by another client"

# Positions in a pair, [key, value, remaining time in ms or 0], and in a piece, which continues with [type, pages]
PAIR_KEY: Final = 0
PAIR_VALUE: Final = 1
PAIR_LEFT: Final = 2
PIECE_KIND: Final = 3


def refuse_backup_fields(op: int, fields: list[Any]) -> Result | None:
    """Return the refusal if the fields of a command in BACKUP_OPS, after its header if it has one, are malformed."""
    first, last = fields[0], fields[-1]
    if op == RESTORE_BEGIN:
        good = type(first) is bytes and len(first) == ID_BYTES and _is_within(last, 1, FLOOR_MS_MAX)
    elif not _is_within(first, 1, NUMBER_MAX):
        good = False
    elif op == RESTORE_CLOSE:
        _, config_num = fields[:2]
        good = _is_within(config_num, 1, NUMBER_MAX) and _is_within(last, 1, FLOOR_MS_MAX)
    elif op == RESTORE_FILL:
        good = type(last) is list and all(_is_pair(pair) for pair in last)
    elif op == RESTORE_PIECES:
        good = type(last) is list and all(_is_piece(piece) for piece in last)
    elif op == RESTORE_MARK:
        good = type(last) is bytes and len(last) <= MARK_BYTES_MAX
    else:
        good = op == BACKED_UP or type(last) is bool
    return None if good else bad_request("a field of the command has the wrong type or is out of range")


def _is_pair(pair: Any) -> bool:
    if type(pair) is not list or len(pair) != 3:
        return False
    items: list[Any] = pair  # compiled code indexes a list faster than it unpacks an object
    key, value, left_ms = items[PAIR_KEY], items[PAIR_VALUE], items[PAIR_LEFT]
    if type(key) is not bytes or type(value) is not bytes:
        return False
    return len(key) <= KEY_BYTES_MAX and len(value) <= VALUE_BYTES_MAX and _is_within(left_ms, 0, NUMBER_MAX)


def _is_piece(piece: Any) -> bool:
    if type(piece) is not list or len(piece) != 5:
        return False
    key, value, left_ms, kind, pages = piece
    if not _is_pair([key, value, left_ms]) or not _is_within(kind, HASH, STREAM) or type(pages) is not list:
        return False
    return len(value) > _GENERATION_BYTES and all(_is_page(page) for page in pages)


def _is_page(page: Any) -> bool:
    if type(page) is not list or len(page) != 2:
        return False
    number, content = page
    return _is_within(number, 1, NUMBER_MAX) and type(content) is bytes


def _is_within(number: Any, least: int, most: int) -> bool:
    return type(number) is int and least <= number <= most
