"""Commands on hashes."""

from __future__ import annotations

from raftkv.machines import floats
from raftkv.machines.collections import operations as op
from raftkv.redis.commands.collections.arguments import check_pairs, first, members_of, ok
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.plans import Plan
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import NOT_A_FLOAT, Refusal


def hset(args: Request) -> Plan:
    check_pairs(args, 2)
    return Plan([op.HASH_PUT, 0, *args[2:]])


def hmset(args: Request) -> Plan:
    return Plan(hset(args).operation, ok)


def hsetnx(args: Request) -> Plan:
    return Plan([op.HASH_PUT, 1, args[2], args[3]])


def hdel(args: Request) -> Plan:
    return Plan([op.HASH_REMOVE, *args[2:]])


def hincrby(args: Request) -> Plan:
    return Plan([op.HASH_INCR, args[2], integer(args[3])])


def hincrbyfloat(args: Request) -> Plan:
    try:
        by = floats.parse(args[3])
    except ValueError:
        raise Refusal(NOT_A_FLOAT) from None
    if by is None:
        raise Refusal("ERR value is NaN or Infinity")
    return Plan([op.HASH_INCR_FLOAT, args[2], args[3]])


def hget(args: Request) -> Plan:
    return Plan([op.HASH_GET, args[2]], first)


def hmget(args: Request) -> Plan:
    return Plan([op.HASH_GET, *args[2:]])


def hexists(args: Request) -> Plan:
    return Plan([op.HASH_HAS, args[2]], first)


def hstrlen(args: Request) -> Plan:
    return Plan([op.HASH_GET, args[2]], lambda values: len(values[0] or b""))


def hgetall(args: Request) -> Plan:
    return Plan([op.HASH_ALL], _as_map)


def hkeys(args: Request) -> Plan:
    return Plan([op.HASH_ALL], members_of)


def hvals(args: Request) -> Plan:
    return Plan([op.HASH_ALL], lambda pairs: pairs[1::2])


def _as_map(pairs: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(pairs[::2], pairs[1::2], strict=True))
