"""Commands on sets. Those on several keys are computed in the gateway, as a transaction."""

from __future__ import annotations

from typing import Any, Final

from raftkv.machines.collections import operations as op
from raftkv.redis.commands.collections.arguments import first, not_negative, sample_count, seed
from raftkv.redis.execution.plans import Plan, check_elements
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import SYNTAX, Members, Refusal

SORTED_INTEGERS_MAX: Final = 512
"""Redis returns a set of up to so many integers in ascending order, and programs have come to rely on that."""


def sadd(args: Request) -> Plan:
    return Plan([op.SET_ADD, *args[2:]])


def srem(args: Request) -> Plan:
    return Plan([op.SET_REMOVE, *args[2:]])


def sismember(args: Request) -> Plan:
    return Plan([op.SET_HAS, args[2]], first)


def smismember(args: Request) -> Plan:
    return Plan([op.SET_HAS, *args[2:]])


def smembers(args: Request) -> Plan:
    return Plan([op.SET_ALL], _as_set)


def spop(args: Request) -> Plan:
    if len(args) > 3:
        raise Refusal(SYNTAX)
    if len(args) == 2:
        return Plan([op.SET_POP, seed(), 1], first)
    return Plan([op.SET_POP, seed(), not_negative(args[2])], Members)


def srandmember(args: Request) -> Plan:
    if len(args) > 3:
        raise Refusal(SYNTAX)
    if len(args) == 2:
        return Plan([op.SET_SAMPLE, seed(), 1], first)
    return Plan([op.SET_SAMPLE, seed(), sample_count(args[2])])


def _as_set(members: list[bytes]) -> Members:
    is_sorted = len(members) <= SORTED_INTEGERS_MAX and all(parse_int(member) is not None for member in members)
    return Members(sorted(members, key=int) if is_sorted else members)


# ---- several keys


def smove(view: View, args: Request) -> Any:
    _, source, target, member = args
    check_elements([op.SET_ADD, member])
    if not view.apply(source, [op.LENGTH, op.SET]):
        return 0
    view.apply(target, [op.LENGTH, op.SET])
    if source == target:
        return view.apply(source, [op.SET_HAS, member])[0]
    is_moved = view.apply(source, [op.SET_REMOVE, member])
    if is_moved:
        view.apply(target, [op.SET_ADD, member])
    return is_moved


def combine(view: View, args: Request) -> Members:
    """Execute SINTER, SUNION or SDIFF."""
    return _as_set(_combined(view, args[0].lower(), args[1:]))


def store(view: View, args: Request) -> int:
    """Execute SINTERSTORE, SUNIONSTORE or SDIFFSTORE."""
    members = _combined(view, args[0].lower(), args[2:])
    view.delete(args[1])
    if members:
        view.apply(args[1], [op.SET_ADD, *members])
    return len(members)


def sintercard(view: View, args: Request) -> int:
    count = parse_int(args[1])
    if count is None or count < 1:
        raise Refusal("ERR numkeys should be greater than 0")
    if count > len(args) - 2:
        raise Refusal("ERR Number of keys can't be greater than number of args")
    limit = 0
    for at in range(2 + count, len(args), 2):
        if args[at].upper() != b"LIMIT" or at + 1 == len(args):
            raise Refusal(SYNTAX)
        limit = not_negative(args[at + 1], "ERR LIMIT can't be negative")
    found = len(_combined(view, b"sinter", args[2 : 2 + count]))
    return min(found, limit or found)


def counted_keys(args: Request) -> slice:
    count = parse_int(args[1]) or 0
    return slice(2, 2 + count if 0 < count <= len(args) - 2 else 2)


def _combined(view: View, name: bytes, keys: Request) -> list[bytes]:
    """An intersection or difference reads one set, and only looks its members up in the others."""
    lengths = {key: view.apply(key, [op.LENGTH, op.SET]) for key in keys}
    if name.startswith(b"sunion"):
        return list(dict.fromkeys([member for key in lengths for member in view.apply(key, [op.SET_ALL])]))
    is_intersection = name.startswith(b"sinter")
    keys = sorted(lengths, key=lambda key: lengths[key]) if is_intersection else keys
    members: list[bytes] = view.apply(keys[0], [op.SET_ALL])
    for key in keys[1:]:
        if lengths[key] < len(members):
            theirs = set(view.apply(key, [op.SET_ALL]))
            members = [member for member in members if (member in theirs) == is_intersection]
        elif members:
            flags = view.apply(key, [op.SET_HAS, *members])
            members = [member for member, flag in zip(members, flags, strict=True) if flag == is_intersection]
    return members
