"""Predicts the value rows whose headers a request will read, so that the runtime can prefetch them.

A wrong prediction only costs time. A transaction's decision needs none, because its vote has listed the rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Delete, DeleteIf
from raftkv.machines.commands.transactions import TxnCommit, TxnLock, TxnPrepare, TxnVote, WithParts
from raftkv.machines.group.keyspace import locate
from raftkv.machines.group.shards import Shards
from raftkv.machines.slots import shard_of
from raftkv.protocol.parts import Part

_READERS: Final = frozenset((Delete, DeleteIf, TxnLock, TxnCommit, TxnPrepare, TxnVote))


def rows_of_keys(shards: Shards, keys: Sequence[bytes]) -> list[bytes]:
    """Return the rows of those keys that this group serves."""
    rows: list[bytes] = []
    for key in keys:
        _add(rows, shards, shard_of(key, shards.count or 1), key)
    return rows


def rows_of_commands(shards: Shards, commands: Sequence[Command]) -> list[bytes]:
    rows: list[bytes] = []
    for command in commands:
        if type(command) not in _READERS:  # faster than isinstance, for the puts
            continue
        if isinstance(command, (Delete, DeleteIf)):
            _add(rows, shards, command.shard, command.key)
        elif isinstance(command, TxnLock):
            for key in command.keys:
                _add(rows, shards, command.shard, key)
        else:
            for part in cast(WithParts, command).parts:
                _add_part(rows, shards, part)
    return rows


def _add_part(rows: list[bytes], shards: Shards, part: Part) -> None:
    number = part.shard
    for key, _ in part.reads:
        _add(rows, shards, number, key)
    for key, item in part.writes:
        if type(item) is not bytes:  # a value without a TTL replaces its row unread
            _add(rows, shards, number, key)


def _add(rows: list[bytes], shards: Shards, number: int, key: bytes) -> None:
    shard = shards.serving.get(number)
    if shard is not None:
        rows.append(locate(shard, key))
