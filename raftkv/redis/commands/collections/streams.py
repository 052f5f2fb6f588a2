"""Commands on streams. Trimming is exact also with `~`, up to its LIMIT."""

from __future__ import annotations

import re
from functools import partial
from typing import Any, Final, NamedTuple

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation
from raftkv.redis.commands.collections.arguments import check_pairs, ok, refused_if_present, wait_s
from raftkv.redis.commands.expiry import unix_ms
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.command import Blocking, Served
from raftkv.redis.execution.databases import split
from raftkv.redis.execution.plans import Plan
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NO_ARRAY, SYNTAX, NamedArrays, Refusal

BLOCKED_COUNT_DEFAULT: Final = 1_000
"""How many entries of a stream an XREAD with BLOCK but without COUNT returns. Redis has this limit after a wait."""
TRIM_LIMIT_DEFAULT: Final = 10_000
"""How many entries `~` without LIMIT removes at once, as in Redis. So a long stream shrinks in steps."""

_PART_MAX: Final = (1 << 64) - 1
_ID_MAX: Final = (1 << 128) - 1
_ID: Final = re.compile(rb"\+?(\d{1,60})(?:-\+?(\d{1,60}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"


def _id(text: bytes, sequence_default: int = 0) -> int:
    found = _ID.fullmatch(text)
    if found is None or int(found[1]) > _PART_MAX or int(found[2] or 0) > _PART_MAX:
        raise Refusal(_INVALID_ID)
    return int(found[1]) << 64 | (sequence_default if found[2] is None else int(found[2]))


def _packed(number: int) -> bytes:
    return number.to_bytes(16)


def _shown(entry_id: bytes | None) -> bytes | None:
    return None if entry_id is None else b"%d-%d" % (int.from_bytes(entry_id[:8]), int.from_bytes(entry_id[8:]))


def _entries(entries: list[Any]) -> list[object]:
    return [[_shown(entry_id), fields] for entry_id, fields in entries]


# ---- writes


def xadd(args: Request) -> Plan:
    flags, trim, at = _options(args, is_add=True)
    text = args[at] if at < len(args) else b"*"
    if text == b"*":
        flags, entry_id = flags | op.NEXT_ID, unix_ms() << 64
    elif text.endswith(b"-*"):
        flags, entry_id = flags | op.NEXT_SEQUENCE, _id(text[:-1] + b"0")
    else:
        entry_id = _id(text)
    check_pairs(args, at + 1)
    if not entry_id and not flags & op.NEXT_SEQUENCE:
        raise Refusal("ERR The ID specified in XADD must be greater than 0-0")
    return Plan([op.STREAM_ADD, flags, _packed(entry_id), *trim, *args[at + 1 :]], _shown)


def xtrim(args: Request) -> Plan:
    return Plan([op.STREAM_TRIM, *_options(args, is_add=False)[1]])


def _options(args: Request, is_add: bool) -> tuple[int, list[object], int]:
    """Parse the options of XADD or XTRIM. Return the flags, the fields that say how to trim, and where they end."""
    flags, length_max, id_min, at = 0, -1, 0, 2
    limit: int | None = None
    has_strategy = is_approximate = False
    while at < len(args):
        option, has_value = args[at].upper(), at + 1 < len(args)
        if option in (b"MAXLEN", b"MINID") and has_value:
            if has_strategy:
                raise Refusal(f"{SYNTAX}, MAXLEN and MINID options at the same time are not compatible")
            has_mark = at + 2 < len(args) and args[at + 1] in (b"~", b"=")
            has_strategy, is_approximate = True, has_mark and args[at + 1] == b"~"
            at += 1 + has_mark
            if option == b"MINID":
                id_min = _id(args[at])
            elif (length_max := integer(args[at])) < 0:
                raise Refusal("ERR The MAXLEN argument must be >= 0.")
        elif option == b"LIMIT" and has_value:
            at += 1
            if (limit := integer(args[at])) < 0:
                raise Refusal("ERR The LIMIT argument must be >= 0.")
        elif not is_add:
            raise Refusal(SYNTAX)
        elif option == b"NOMKSTREAM":
            flags = op.ONLY_OLD
        else:
            break
        at += 1
    if limit and not has_strategy:
        raise Refusal(f"{SYNTAX}, LIMIT cannot be used without specifying a trimming strategy")
    if not is_add and not has_strategy:
        raise Refusal(f"{SYNTAX}, XTRIM must be called with a trimming strategy")
    if limit is not None and not is_approximate:
        raise Refusal(f"{SYNTAX}, LIMIT cannot be used without the special ~ option")
    if limit is None:
        limit = TRIM_LIMIT_DEFAULT if is_approximate else 0
    return flags, [length_max, _packed(id_min), limit], at


def xdel(args: Request) -> Plan:
    try:
        return Plan([op.STREAM_REMOVE, *[_packed(_id(text)) for text in args[2:]]])
    except Refusal as refusal:
        return refused_if_present([op.STREAM_LAST_ID], refusal, 0)


def xsetid(args: Request) -> Plan:
    entry_id = _id(args[2])
    if len(args) > 3:
        raise Refusal("ERR ENTRIESADDED and MAXDELETEDID are not supported, because there are no consumer groups")
    return Plan([op.STREAM_SET_ID, op.ONLY_OLD, _packed(entry_id)], ok)


# ---- reads


def xrange(is_reversed: bool, args: Request) -> Plan:
    first, last = _bound(args[2 + is_reversed], False), _bound(args[3 - is_reversed], True)
    count = -1
    for at in range(4, len(args), 2):
        if args[at].upper() != b"COUNT" or at + 1 == len(args):
            raise Refusal(SYNTAX)
        count = max(0, integer(args[at + 1]))
    if count == 0:
        return Plan([op.STREAM_LAST_ID], lambda last_id: [] if last_id is None else NO_ARRAY)
    return Plan([op.STREAM_RANGE, _packed(first), _packed(last), int(is_reversed), count], _entries)


def _bound(text: bytes, is_last: bool) -> int:
    if text in (b"-", b"+"):
        return 0 if text == b"-" else _ID_MAX
    is_excluded = text.startswith(b"(")
    bound = _id(text[is_excluded:], _PART_MAX if is_last else 0) + (-is_excluded if is_last else is_excluded)
    if not 0 <= bound <= _ID_MAX:
        raise Refusal(f"ERR invalid {'end' if is_last else 'start'} ID for the interval")
    return bound


class _Read(NamedTuple):
    """An XREAD of the entries `after` an ID in each key, where None stands for `$`. It waits if `timeout_s` isn't 0."""

    keys: Request
    after: list[int | None]
    count_max: int
    timeout_s: float


def read_keys(args: Request) -> slice:
    at = 1
    while at < len(args) and args[at].upper() in (b"COUNT", b"BLOCK"):
        at += 2
    is_valid = at < len(args) and args[at].upper() == b"STREAMS" and (len(args) - at) % 2
    return slice(at + 1, at + 1 + (len(args) - at) // 2) if is_valid else slice(0, 0)


def xread(view: View, args: Request) -> Any:
    served = _try_read(_resolved(_parse_read(args), view), b"", False, view)
    return NO_ARRAY if served is None else served.reply


def blocking_read(args: Request) -> Blocking | None:
    read = _parse_read(args)
    return _blocking(read) if read.timeout_s else None


def _parse_read(args: Request) -> _Read:
    count, timeout_s, at = 0, 0.0, 1
    while at + 1 < len(args) and args[at].upper() in (b"COUNT", b"BLOCK"):
        if args[at].upper() == b"COUNT":
            count = max(0, integer(args[at + 1]))
        elif (timeout_ms := parse_int(args[at + 1])) is None:
            raise Refusal("ERR timeout is not an integer or out of range")
        else:
            timeout_s = wait_s(timeout_ms)
        at += 2
    if at + 1 >= len(args) or args[at].upper() != b"STREAMS":
        raise Refusal(SYNTAX)
    keys = args[read_keys(args)]
    if not keys:
        raise Refusal("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    if b">" in args[-len(keys) :]:
        raise Refusal(
            "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
        )
    return _Read(keys, [None if text == b"$" else _id(text) for text in args[-len(keys) :]], count, timeout_s)


def _blocking(read: _Read) -> Blocking:
    if None in read.after:
        return Blocking(read.keys, op.STREAM, read.timeout_s, lambda _, __, view: _blocking(_resolved(read, view)))
    plan = partial(_plan_alone, read) if len(read.keys) == 1 else None
    fewer = min(read.count_max or BLOCKED_COUNT_DEFAULT, BLOCKED_COUNT_DEFAULT) // 2
    smaller = partial(_blocking, read._replace(count_max=fewer)) if fewer else None
    return Blocking(read.keys, op.STREAM, read.timeout_s, partial(_try_read, read), plan, smaller)


def _resolved(read: _Read, view: View) -> _Read:
    after: list[int | None] = [
        int.from_bytes(view.apply(key, [op.STREAM_LAST_ID]) or b"") if known is None else known
        for key, known in zip(read.keys, read.after, strict=True)
    ]
    return read._replace(after=after)


def _range_after(read: _Read, position: int) -> Operation:
    after = read.after[position] or 0
    count = read.count_max or (BLOCKED_COUNT_DEFAULT if read.timeout_s else -1)
    return [op.STREAM_RANGE, _packed(min(after + 1, _ID_MAX)), _packed(_ID_MAX), 0, count if after < _ID_MAX else 0]


def _plan_alone(read: _Read, _: bytes) -> Plan:
    return Plan(_range_after(read, 0), lambda entries: _served(read, [entries]))


def _try_read(read: _Read, _: bytes, has_waited: bool, view: View) -> Served | None:
    found: list[list[Any]] = [
        [] if has_waited and view.kind(key) != op.STREAM else view.apply(key, _range_after(read, position))
        for position, key in enumerate(read.keys)
    ]
    view.inspected += read.keys
    return _served(read, found)


def _served(read: _Read, found: list[list[Any]]) -> Served | None:
    named = [[split(key)[1], _entries(entries)] for key, entries in zip(read.keys, found, strict=True) if entries]
    return Served(read.keys[0], NamedArrays(named)) if named else None
