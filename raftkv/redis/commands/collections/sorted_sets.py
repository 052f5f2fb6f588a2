"""Commands on sorted sets."""

from __future__ import annotations

from typing import Final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation
from raftkv.redis.commands.collections.arguments import double, first, members_of, not_negative, parse_double
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.plans import Plan
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import SYNTAX, Pairs, Refusal

_ADD_FLAGS: Final = {
    b"NX": op.ONLY_NEW,
    b"XX": op.ONLY_OLD,
    b"GT": op.ONLY_GREATER,
    b"LT": op.ONLY_LESS,
    b"CH": op.COUNT_CHANGED,
    b"INCR": op.INCREMENT,
}
_BY: Final = {b"BYSCORE": op.BY_SCORE, b"BYLEX": op.BY_LEX}


def zadd(args: Request) -> Plan:
    flags, start = 0, 2
    while start < len(args) and args[start][:5].upper() in _ADD_FLAGS:
        flags |= _ADD_FLAGS[args[start].upper()]
        start += 1
    if start == len(args) or (len(args) - start) % 2:
        raise Refusal(SYNTAX)
    if flags & op.ONLY_NEW and flags & op.ONLY_OLD:
        raise Refusal("ERR XX and NX options at the same time are not compatible")
    if flags and (flags & (op.ONLY_NEW | op.ONLY_GREATER | op.ONLY_LESS)).bit_count() > 1:
        raise Refusal("ERR GT, LT, and/or NX options at the same time are not compatible")
    if flags & op.INCREMENT and len(args) - start > 2:
        raise Refusal("ERR INCR option supports a single increment-element pair")
    operation: Operation = [op.SORTED_ADD, flags]
    for at in range(start, len(args), 2):
        operation += [double(args[at]), args[at + 1]]
    return Plan(operation)


def zincrby(args: Request) -> Plan:
    return Plan([op.SORTED_ADD, op.INCREMENT, double(args[2]), args[3]])


def zrem(args: Request) -> Plan:
    return Plan([op.SORTED_REMOVE, *args[2:]])


def zscore(args: Request) -> Plan:
    return Plan([op.SORTED_SCORES, args[2]], first)


def zmscore(args: Request) -> Plan:
    return Plan([op.SORTED_SCORES, *args[2:]])


def zrank(is_reversed: bool, args: Request) -> Plan:
    return Plan([op.SORTED_RANK, args[2], int(is_reversed)])


def zpop(flags: int, args: Request) -> Plan:
    if len(args) > 3:
        raise Refusal(SYNTAX)
    if len(args) == 2:
        return Plan([op.SORTED_POP, flags, 1])
    return Plan([op.SORTED_POP, flags, not_negative(args[2])], Pairs)


def in_range(number: int, by: int, args: Request) -> Plan:
    """Plan ZCOUNT, ZLEXCOUNT, or one of the ZREMRANGE commands."""
    return Plan([number, by, *_bounds(by, args[2], args[3])])


def zrange(by: int | None, is_reversed: bool, args: Request) -> Plan:
    """Plan ZRANGE, for which `by` is None, or one of its older forms."""
    has_options, has_scores, offset, count = by is None, False, 0, -1
    at = 4
    while at < len(args):
        option = args[at].upper()
        if option == b"WITHSCORES":
            has_scores = True
        elif option == b"LIMIT" and at + 2 < len(args):
            offset, count = integer(args[at + 1]), integer(args[at + 2])
            at += 2
        elif option == b"REV" and has_options and not is_reversed:
            is_reversed = True
        elif option in _BY and by is None:
            by = _BY[option]
        else:
            raise Refusal(SYNTAX)
        at += 1
    by = by or op.BY_RANK
    if count != -1 and by == op.BY_RANK:
        raise Refusal(f"{SYNTAX}, LIMIT is only supported in combination with either BYSCORE or BYLEX")
    if has_scores and by == op.BY_LEX:
        raise Refusal(f"{SYNTAX}, WITHSCORES not supported in combination with BYLEX")
    low, high = (args[3], args[2]) if is_reversed and by != op.BY_RANK else (args[2], args[3])
    operation = [op.SORTED_RANGE, by, *_bounds(by, low, high), int(is_reversed), offset if by else 0, count]
    return Plan(operation, Pairs if has_scores else members_of)


def _bounds(by: int, low: bytes, high: bytes) -> list[object]:
    if by == op.BY_RANK:
        return [integer(low), integer(high)]
    if by == op.BY_SCORE:
        return [_score_bound(low, False), _score_bound(high, True)]
    return [_lex_bound(low, False), _lex_bound(high, True)]


def _score_bound(text: bytes, is_high: bool) -> bytes:
    is_excluded = text.startswith(b"(")
    score = parse_double(text[is_excluded:].lstrip() or b"0")
    if score is None:
        raise Refusal("ERR min or max is not a float")
    return op.score_bound(score, is_high != is_excluded)


def _lex_bound(text: bytes, is_high: bool) -> bytes | None:
    if text in (b"-", b"+"):
        return b"" if text == b"-" else None
    if not text.startswith((b"(", b"[")):
        raise Refusal("ERR min or max not valid string range item")
    return text[1:] + b"\x00" if is_high != text.startswith(b"(") else text[1:]
