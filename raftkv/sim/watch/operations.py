"""A model of the `operations` that a watcher must get for a write to a collection.

It derives them from the logged command and the number of elements, without the state machine's events. It covers the
writes that simulated clients make, whose elements are unique.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raftkv.machines.collections import operations as op
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import ExpireIf, Operate
from raftkv.machines.commands.transactions import TxnCommit
from raftkv.machines.records import item_from_wire
from raftkv.machines.shardkv.transactions.locks import Prepared
from raftkv.sim.commands import Requeued

_ADDITIONS: Final = {op.HASH_PUT: "hset", op.HASH_INCR: "hincrby", op.SET_ADD: "sadd", op.STREAM_ADD: "xadd"}
"""No simulated client removes elements of these types."""


def operations_on(key: bytes, command: Command, prepared: Iterable[Prepared]) -> list[op.Operation]:
    """Return the operations of a command that has changed `key`. `prepared` are its shard's votes before that."""
    if isinstance(command, Operate):
        return op.decode_operations(command.operations)
    if isinstance(command, Requeued):
        return [command.undo]
    if isinstance(command, ExpireIf):
        return [[op.EXPIRE, command.ttl_ms]]
    parts = [each.writes for each in (command.parts if isinstance(command, TxnCommit) else prepared)]
    item = next((item_from_wire(wire) for writes in parts for written, wire in writes if written == key), None)
    return op.decode_operations(item.value) if item is not None and item.digest else []


def event_names(operations: Iterable[op.Operation], length: int) -> Iterator[str]:
    """Yield Redis' keyspace events for operations on a collection that has `length` elements."""
    for number, *fields in operations:
        existed = length > 0
        if number in _ADDITIONS:
            length += 1
            yield _ADDITIONS[number]
        elif number == op.LIST_PUSH:
            length += len(fields) - 1
            yield "lpush" if fields[0] & op.LEFT else "rpush"
        elif number == op.SORTED_ADD:
            length += len(fields) // 2
            yield "zadd"
        elif existed and number in (op.LIST_POP, op.LIST_TAKE):
            length -= min(length, fields[1]) if number == op.LIST_POP else 1
            yield "lpop" if fields[0] & op.LEFT else "rpop"
        elif existed and number in (op.SORTED_POP, op.SORTED_TAKE):
            length -= min(length, fields[1]) if number == op.SORTED_POP else 1
            yield "zpopmin" if fields[0] & op.LEFT else "zpopmax"
        elif existed and number == op.LIST_TRIM:  # clients remove only from the start
            length = max(0, length - fields[0])
            yield "ltrim"
        elif existed and number == op.SORTED_REMOVE_RANGE:
            length = max(0, length - fields[2] - 1)
            yield "zremrangebyrank"
        elif existed and number == op.EXPIRE:
            yield "expire" if fields[0] else "persist"
        elif number == op.DELETE:
            length = 0
        if existed and not length:
            yield "del"
