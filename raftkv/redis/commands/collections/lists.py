"""Commands on lists."""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import ABSENT
from raftkv.redis.commands.collections.arguments import first, not_negative, ok, refused_if_present, timeout_s
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.command import Blocking, Served, wrong_arity
from raftkv.redis.execution.plans import Plan, refusal_for
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import NO_ARRAY, NOT_AN_INT, SYNTAX, Refusal

_ENDS: Final = {b"LEFT": op.LEFT, b"RIGHT": 0}


def push(flags: int, args: Request) -> Plan:
    return Plan([op.LIST_PUSH, flags, *args[2:]])


def pop(flags: int, args: Request) -> Plan:
    if len(args) == 2:
        return Plan([op.LIST_POP, flags, 1], first)
    if len(args) > 3:
        raise wrong_arity(args[0].decode().lower())
    return Plan([op.LIST_POP, flags, not_negative(args[2])], lambda found: NO_ARRAY if found is None else found)


def lrange(args: Request) -> Plan:
    return Plan([op.LIST_RANGE, integer(args[2]), integer(args[3])])


def lindex(args: Request) -> Plan:
    index = parse_int(args[2])
    if index is None:
        return refused_if_present([op.LENGTH, op.LIST], Refusal(NOT_AN_INT), None)
    return Plan([op.LIST_RANGE, index, index], first)


def lset(args: Request) -> Plan:
    index = parse_int(args[2])
    if index is None:
        return refused_if_present([op.LENGTH, op.LIST], Refusal(NOT_AN_INT), refusal_for(op.NO_SUCH_KEY))
    return Plan([op.LIST_SET, index, args[3]], ok)


def linsert(args: Request) -> Plan:
    if args[2].upper() not in (b"BEFORE", b"AFTER"):
        raise Refusal(SYNTAX)
    return Plan([op.LIST_INSERT, int(args[2].upper() == b"AFTER"), args[3], args[4]])


def lrem(args: Request) -> Plan:
    return Plan([op.LIST_REMOVE, integer(args[2]), args[3]])


def ltrim(args: Request) -> Plan:
    return Plan([op.LIST_TRIM, integer(args[2]), integer(args[3])], ok)


def lpos(args: Request) -> Plan:
    rank, count, compared_max = 1, -1, 0
    for at in range(3, len(args), 2):
        option = args[at].upper() if at + 1 < len(args) else b""
        if option == b"RANK":
            rank = integer(args[at + 1])
            if not rank:
                raise Refusal(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
                    "or use negative to start from the end of the list"
                )
        elif option == b"COUNT":
            count = not_negative(args[at + 1], "ERR COUNT can't be negative")
        elif option == b"MAXLEN":
            compared_max = not_negative(args[at + 1], "ERR MAXLEN can't be negative")
        else:
            raise Refusal(SYNTAX)
    return Plan([op.LIST_FIND, args[2], rank, abs(count), compared_max], first if count < 0 else None)


# ---- LMOVE, RPOPLPUSH and their blocking forms


def move(view: View, args: Request) -> bytes | None:
    if args[0][:1].upper() == b"B":
        blocking_move(args)
    return _move(view, args[1], args[2], *_ends(args))


def blocking_move(args: Request) -> Blocking:
    ends = _ends(args)
    return Blocking([args[1]], op.LIST, timeout_s(args[-1]), partial(_try_move, args[1], args[2], ends))


def _ends(args: Request) -> tuple[int, int]:
    if len(args) < 5:
        return 0, op.LEFT
    if args[3].upper() not in _ENDS or args[4].upper() not in _ENDS:
        raise Refusal(SYNTAX)
    return _ENDS[args[3].upper()], _ENDS[args[4].upper()]


def _try_move(source: bytes, target: bytes, ends: tuple[int, int], _: bytes, has_waited: bool, view: View) -> Any:
    if has_waited and view.kind(source) != op.LIST:
        view.inspected.append(source)
        return None
    element = _move(view, source, target, *ends)
    return None if element is None else Served(source, element)


def _move(view: View, source: bytes, target: bytes, from_end: int, to_end: int) -> bytes | None:
    """The commit checks both types, so looking at one here doesn't have to make it depend on the key's version."""
    if view.kind(target) not in (op.LIST, ABSENT) and view.apply(source, [op.LENGTH, op.LIST]):
        view.apply(target, [op.LENGTH, op.LIST])  # raises, before anything is popped
    left_ms = view.left_ms(source) if source == target else None
    element: bytes | None = first(view.apply(source, [op.LIST_POP, from_end, 1]))
    if element is not None:
        is_emptied = not view.has(source)
        view.apply(target, [op.LIST_PUSH, to_end | op.QUIET, element])
        if source == target:
            view.inspected.append(source)
            if is_emptied and left_ms is not None:
                view.expire(source, left_ms)
    return element
