"""The rows of the command table for collections."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from raftkv.machines.collections import operations as op
from raftkv.protocol.users import READ, WRITE
from raftkv.redis import permissions
from raftkv.redis.commands.collections import arguments, hashes, lists, pops, sets, sorted_sets, streams
from raftkv.redis.execution.command import Kind, Spec
from raftkv.redis.execution.plans import Plan
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Pairs

_ONE: Final = (1, 1, 1)
_TWO: Final = (1, 2, 1)
_ALL: Final = (1, -1, 1)


def _read(name: str, arity: int, flags: str, plan: Callable[[Request], Plan]) -> Spec:
    return Spec(name, arity, Kind.READ, f"readonly {flags}", None, _ONE, needs=READ, plan=plan, is_collection=True)


def _write(name: str, arity: int, flags: str, plan: Callable[[Request], Plan], **more: Any) -> Spec:
    flags = f"write {flags}"
    return Spec(name, arity, Kind.UPDATE, flags, None, _ONE, needs=WRITE, plan=plan, is_collection=True, **more)


def _of_keys(name: str, arity: int, flags: str, run: Any, keys: tuple[int, int, int], **more: Any) -> Spec:
    kind, needs = (Kind.TRANSACTION, WRITE) if "write" in flags else (Kind.READ, READ)
    return Spec(name, arity, kind, flags, run, keys, needs=needs, is_collection=True, **more)


def _blocking_pop(name: str, flags: str, kind: int, end: int) -> Spec:
    run, block = partial(pops.pop_now, kind, end), partial(pops.blocking_pop, kind, end)
    return _of_keys(name, -3, f"write noscript blocking {flags}", run, (1, -2, 1), block=block)


_HASH: Final = (
    _write("hset", -4, "denyoom fast", hashes.hset),
    _write("hmset", -4, "denyoom fast", hashes.hmset),
    _write("hsetnx", 4, "denyoom fast", hashes.hsetnx),
    _write("hdel", -3, "fast", hashes.hdel),
    _write("hincrby", 4, "denyoom fast", hashes.hincrby),
    _write("hincrbyfloat", 4, "denyoom fast", hashes.hincrbyfloat, is_costly=True),
    _read("hget", 3, "fast", hashes.hget),
    _read("hmget", -3, "fast", hashes.hmget),
    _read("hexists", 3, "fast", hashes.hexists),
    _read("hstrlen", 3, "fast", hashes.hstrlen),
    _read("hgetall", 2, "", hashes.hgetall),
    _read("hkeys", 2, "", hashes.hkeys),
    _read("hvals", 2, "", hashes.hvals),
    _read("hlen", 2, "fast", partial(arguments.length, op.HASH)),
    _read("hscan", -3, "", partial(arguments.scan, op.HASH_SCAN, 2)),
    _read("hrandfield", -2, "", partial(arguments.sample, op.HASH_SAMPLE, b"WITHVALUES", Pairs)),
)

_SET: Final = (
    _write("sadd", -3, "denyoom fast", sets.sadd),
    _write("srem", -3, "fast", sets.srem),
    _write("spop", -2, "fast", sets.spop),
    _read("sismember", 3, "fast", sets.sismember),
    _read("smismember", -3, "fast", sets.smismember),
    _read("smembers", 2, "", sets.smembers),
    _read("srandmember", -2, "", sets.srandmember),
    _read("scard", 2, "fast", partial(arguments.length, op.SET)),
    _read("sscan", -3, "", partial(arguments.scan, op.SET_SCAN, 1)),
    _of_keys("smove", 4, "write fast", sets.smove, _TWO),
    *[_of_keys(name, -2, "readonly", sets.combine, _ALL) for name in ("sinter", "sunion", "sdiff")],
    *[
        _of_keys(name, -3, "write denyoom", sets.store, _ALL, find_needs=permissions.store)
        for name in ("sinterstore", "sunionstore", "sdiffstore")
    ],
    _of_keys("sintercard", -3, "readonly movablekeys", sets.sintercard, (0, 0, 0), find_positions=sets.counted_keys),
)

_LIST: Final = (
    _write("lpush", -3, "denyoom fast", partial(lists.push, op.LEFT)),
    _write("rpush", -3, "denyoom fast", partial(lists.push, 0)),
    _write("lpushx", -3, "denyoom fast", partial(lists.push, op.LEFT | op.ONLY_OLD)),
    _write("rpushx", -3, "denyoom fast", partial(lists.push, op.ONLY_OLD)),
    _write("lpop", -2, "fast", partial(lists.pop, op.LEFT)),
    _write("rpop", -2, "fast", partial(lists.pop, 0)),
    _write("lset", 4, "denyoom", lists.lset),
    _write("linsert", 5, "denyoom", lists.linsert),
    _write("lrem", 4, "", lists.lrem),
    _write("ltrim", 4, "", lists.ltrim),
    _read("lrange", 4, "", lists.lrange),
    _read("lindex", 3, "", lists.lindex),
    _read("lpos", -3, "", lists.lpos),
    _read("llen", 2, "fast", partial(arguments.length, op.LIST)),
    _of_keys("lmove", 5, "write denyoom", lists.move, _TWO),
    _of_keys("rpoplpush", 3, "write denyoom", lists.move, _TWO),
    _of_keys("blmove", 6, "write denyoom noscript blocking", lists.move, _TWO, block=lists.blocking_move),
    _of_keys("brpoplpush", 4, "write denyoom noscript blocking", lists.move, _TWO, block=lists.blocking_move),
    _blocking_pop("blpop", "", op.LIST, op.LEFT),
    _blocking_pop("brpop", "", op.LIST, 0),
)

_SORTED_SET: Final = (
    _write("zadd", -4, "denyoom fast", sorted_sets.zadd),
    _write("zincrby", 4, "denyoom fast", sorted_sets.zincrby),
    _write("zrem", -3, "fast", sorted_sets.zrem),
    _write("zpopmin", -2, "fast", partial(sorted_sets.zpop, op.LEFT)),
    _write("zpopmax", -2, "fast", partial(sorted_sets.zpop, 0)),
    _write("zremrangebyrank", 4, "", partial(sorted_sets.in_range, op.SORTED_REMOVE_RANGE, op.BY_RANK)),
    _write("zremrangebyscore", 4, "", partial(sorted_sets.in_range, op.SORTED_REMOVE_RANGE, op.BY_SCORE)),
    _write("zremrangebylex", 4, "", partial(sorted_sets.in_range, op.SORTED_REMOVE_RANGE, op.BY_LEX)),
    _read("zcount", 4, "fast", partial(sorted_sets.in_range, op.SORTED_COUNT, op.BY_SCORE)),
    _read("zlexcount", 4, "fast", partial(sorted_sets.in_range, op.SORTED_COUNT, op.BY_LEX)),
    _read("zscore", 3, "fast", sorted_sets.zscore),
    _read("zmscore", -3, "fast", sorted_sets.zmscore),
    _read("zrank", 3, "fast", partial(sorted_sets.zrank, False)),
    _read("zrevrank", 3, "fast", partial(sorted_sets.zrank, True)),
    _read("zrange", -4, "", partial(sorted_sets.zrange, None, False)),
    _read("zrevrange", -4, "", partial(sorted_sets.zrange, op.BY_RANK, True)),
    _read("zrangebyscore", -4, "", partial(sorted_sets.zrange, op.BY_SCORE, False)),
    _read("zrevrangebyscore", -4, "", partial(sorted_sets.zrange, op.BY_SCORE, True)),
    _read("zrangebylex", -4, "", partial(sorted_sets.zrange, op.BY_LEX, False)),
    _read("zrevrangebylex", -4, "", partial(sorted_sets.zrange, op.BY_LEX, True)),
    _read("zcard", 2, "fast", partial(arguments.length, op.SORTED_SET)),
    _read("zscan", -3, "", partial(arguments.scan, op.SORTED_SCAN, 2)),
    _read("zrandmember", -2, "", partial(arguments.sample, op.SORTED_SAMPLE, b"WITHSCORES", Pairs)),
    _blocking_pop("bzpopmin", "fast", op.SORTED_SET, op.LEFT),
    _blocking_pop("bzpopmax", "fast", op.SORTED_SET, 0),
)

_STREAM: Final = (
    _write("xadd", -5, "denyoom fast", streams.xadd),
    _write("xtrim", -4, "", streams.xtrim),
    _write("xdel", -3, "fast", streams.xdel),
    _write("xsetid", -3, "denyoom fast", streams.xsetid),
    _read("xlen", 2, "fast", partial(arguments.length, op.STREAM)),
    _read("xrange", -4, "", partial(streams.xrange, False)),
    _read("xrevrange", -4, "", partial(streams.xrange, True)),
    _of_keys("xread", -4, "readonly blocking movablekeys", streams.xread, (0, 0, 0),
             find_positions=streams.read_keys, block=streams.blocking_read),
)  # fmt: skip

_BY_CATEGORY: Final = {"hash": _HASH, "set": _SET, "list": _LIST, "sortedset": _SORTED_SET, "stream": _STREAM}
SPECS: Final = tuple(spec for specs in _BY_CATEGORY.values() for spec in specs)
CATEGORIES: Final = {spec.name: category for category, specs in _BY_CATEGORY.items() for spec in specs}
"""The ACL category of each command's type, as COMMAND reports it."""
