"""What watchers learn about a write to a collection: the name of the keyspace event that Redis sends for it.

The history has each event as its index in EVENTS. Clients decode those, so new names are only ever appended.
"""

from __future__ import annotations

from typing import Final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import OPERATIONS, Operation

EVENTS: Final = (
    "del", "expire", "persist",
    "hset", "hdel", "hincrby", "hincrbyfloat",
    "sadd", "srem", "spop",
    "lpush", "rpush", "lpop", "rpop", "lset", "linsert", "lrem", "ltrim",
    "zadd", "zincr", "zrem", "zremrangebyrank", "zremrangebyscore", "zremrangebylex", "zpopmin", "zpopmax",
    "xadd", "xtrim", "xdel", "xsetid",
)  # fmt: skip
_NUMBERS: Final = {name: number for number, name in enumerate(EVENTS)}
DELETED: Final = _NUMBERS["del"]
TRIMMED: Final = _NUMBERS["xtrim"]


def event_of(operation: Operation) -> int:
    """Return the event of an operation that has changed its key."""
    number: int = operation[op.NUMBER]
    if number == op.LIST_PUSH:
        name = "lpush" if operation[op.FLAGS] & op.LEFT else "rpush"
    elif number == op.LIST_POP or number == op.LIST_TAKE:
        name = "lpop" if operation[op.FLAGS] & op.LEFT else "rpop"
    elif number == op.SORTED_POP or number == op.SORTED_TAKE:
        name = "zpopmin" if operation[op.FLAGS] & op.LEFT else "zpopmax"
    elif number == op.SORTED_ADD:
        name = "zincr" if operation[op.FLAGS] & op.INCREMENT else "zadd"
    elif number == op.SORTED_REMOVE_RANGE:
        _, by, *_ = operation
        name = "zremrangeby" + ("rank" if by == op.BY_RANK else "lex" if by == op.BY_LEX else "score")
    elif number == op.EXPIRE:
        _, ttl_ms, *_ = operation
        name = "expire" if ttl_ms else "persist"
    else:
        name = OPERATIONS[number].name
    return _NUMBERS[name]
