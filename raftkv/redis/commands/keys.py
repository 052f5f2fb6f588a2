"""Generic key commands, which don't depend on the value: RENAME, COPY, MOVE and OBJECT.

Like the commands in `strings.py`, they are functions of a view. Only `View.copy` knows what is stored for a key.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from raftkv.machines.collections.operations import STRING, TYPE_NAMES
from raftkv.redis.execution.databases import moved_to, number_of
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import OK, SYNTAX, Refusal, Status

_SAME = "ERR source and destination objects are the same"
_EMBEDDED_BYTES_MAX = 44
"""Redis calls the encoding of a string "embstr" up to this length."""
_ENCODINGS = {"hash": b"hashtable", "list": b"quicklist", "set": b"hashtable", "zset": b"skiplist", "stream": b"stream"}
"""The names that Redis has for large collections."""


def rename(view: View, args: Request) -> Status:
    _rename(view, args[1], args[2], replace=True)
    return OK


def renamenx(view: View, args: Request) -> int:
    return _rename(view, args[1], args[2], replace=False)


def _rename(view: View, source: bytes, target: bytes, *, replace: bool) -> int:
    if not view.has(source):
        raise Refusal("ERR no such key")
    if source == target or (not replace and view.has(target)):
        return 0
    view.copy(source, target)
    view.delete(source)
    return 1


def move(view: View, args: Request) -> int:
    target = _target(args)
    if target == args[1]:
        raise Refusal(_SAME)
    return _rename(view, args[1], target, replace=False) if view.has(args[1]) else 0


def copy(view: View, args: Request) -> int:
    target = _target(args)
    if target == args[1]:
        raise Refusal(_SAME)
    _, replace = _options(args)
    if not view.has(args[1]) or (not replace and view.has(target)):
        return 0
    view.copy(args[1], target)
    return 1


def source_and_target(args: Request) -> Request:
    """Return the store's keys that a COPY or MOVE is about. Of a wrong command that is the first key only."""
    with suppress(Refusal):
        return [args[1], _target(args)]
    return [args[1]]


def check_target_database(args: Request, is_cluster: bool) -> None:
    """Raise Refusal if a COPY or MOVE names another database than 0 in cluster mode."""
    if is_cluster and _options(args)[0]:
        what = "MOVE" if _is_move(args) else "Copying to another database"
        raise Refusal(f"ERR {what} is not allowed in cluster mode")


def _is_move(args: Request) -> bool:
    return args[0].upper() == b"MOVE"


def _target(args: Request) -> bytes:
    name = args[1 if _is_move(args) else 2]
    database, _ = _options(args)
    return name if database is None else moved_to(database, name)


def _options(args: Request) -> tuple[int | None, bool]:
    """Return the database that a COPY or MOVE names, if any, and whether it may replace a key."""
    if _is_move(args):
        return number_of(args[2]), False
    database, replace = None, False
    rest = iter(args[3:])
    for word in rest:
        if word.upper() == b"REPLACE":
            replace = True
        elif word.upper() == b"DB" and (number := next(rest, None)) is not None:
            database = number_of(number)
        else:
            raise Refusal(SYNTAX)
    return database, replace


def object_(view: View, args: Request) -> Any:
    subcommand, kind = args[1].lower(), view.kind(args[2])
    if not view.has(args[2]):
        return None
    if subcommand == b"refcount":
        return 1
    if subcommand != b"encoding":
        raise Refusal("ERR key access time and frequency are not tracked, because keys are never evicted")
    if kind != STRING:
        return _ENCODINGS[TYPE_NAMES[kind]]
    value = view.get(args[2]) or b""
    if len(value) > _EMBEDDED_BYTES_MAX:
        return b"raw"
    return b"embstr" if parse_int(value) is None else b"int"
