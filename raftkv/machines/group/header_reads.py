"""Predicts the value rows whose headers a request will read, so that the runtime can prefetch them.

A wrong prediction only costs time. A transaction's decision needs none, because its vote has listed the rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.machines.commands import DELETE, DELETE_IF
from raftkv.machines.group.keyspace import locate
from raftkv.machines.group.shards import Shards
from raftkv.machines.header import KEY, NUMBER, SHARD
from raftkv.machines.machine import Command
from raftkv.machines.slots import shard_of
from raftkv.machines.txn_commands import (
    LOCK_KEYS,
    LOCK_SHARD,
    PART_READS,
    PART_SHARD,
    PART_WRITES,
    PARTS,
    TXN_COMMIT,
    TXN_LOCK,
    TXN_PREPARE,
    TXN_VOTE,
)


def rows_of_keys(shards: Shards, keys: Sequence[bytes]) -> list[bytes]:
    """Return the rows of those keys that this group serves."""
    rows: list[bytes] = []
    for key in keys:
        _add(rows, shards, shard_of(key, shards.count or 1), key)
    return rows


def rows_of_commands(shards: Shards, commands: Sequence[Command]) -> list[bytes]:
    rows: list[bytes] = []
    try:
        for command in commands:
            number = command[NUMBER]
            if number in (DELETE, DELETE_IF):
                _add(rows, shards, command[SHARD], command[KEY])
            elif number in (TXN_COMMIT, TXN_VOTE, TXN_PREPARE):
                for part in command[PARTS]:
                    _add_part(rows, shards, part)
            elif number == TXN_LOCK:
                for key in command[LOCK_KEYS]:
                    _add(rows, shards, command[LOCK_SHARD], key)
    except (TypeError, ValueError, LookupError):
        pass  # a malformed command, which `apply` refuses
    return rows


def _add_part(rows: list[bytes], shards: Shards, part: list[Any]) -> None:
    number: int = part[PART_SHARD]
    for key, _ in part[PART_READS]:
        _add(rows, shards, number, key)
    for key, item in part[PART_WRITES]:
        if type(item) is not bytes:  # a value without a TTL replaces its row unread
            _add(rows, shards, number, key)


def _add(rows: list[bytes], shards: Shards, number: int, key: bytes) -> None:
    shard = shards.serving.get(number)
    if shard is not None:
        rows.append(locate(shard, key))
