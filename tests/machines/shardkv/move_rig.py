"""A group's state machine, and the configurations that move one shard between groups."""

from __future__ import annotations

from typing import Any

from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from tests import wire as op
from tests.machines.support import ADDRESSES, Replica, config_command

SHARD = 3
KEYS = [key for key in (b"key-%d" % number for number in range(400)) if shard_of(key, 10) == SHARD]
BUSY, UNAVAILABLE, SUPERSEDED, LIST_LOST, NOT_HOLDER = 6, 10, 27, 28, 29


def owned_by(num: int, *owners: int) -> ShardMap:
    """Return configuration `num` of groups 1 to 4: SHARD belongs to the last of `owners`, all others to group 1."""
    held = tuple(owners[-1] if shard == SHARD else 1 for shard in range(10))
    return ShardMap(num, held, {gid: tuple(ADDRESSES) for gid in (1, 2, 3, 4)})


class Group(Replica[KvMachine]):
    """A group that has applied a configuration for each of `owners` of SHARD, numbered from 1."""

    def __init__(self, gid: int, *owners: int) -> None:
        super().__init__(KvMachine(gid))
        for num, owner in enumerate(owners, 1):
            self.take(num, owner)

    def take(self, num: int, owner: int) -> None:
        assert self.run_one(config_command(owned_by(num, owner))) == [0, num]

    def is_in(self, state: ShardState) -> bool:
        return self.machine.shards.state(SHARD) is state

    def start_list(self, to_gid: int, num: int, attempt: int = 1) -> list[Any]:
        return self.run_one([op.EXPORT_LIST, SHARD, to_gid, num, attempt])

    def freeze(self, to_gid: int, num: int, list_id: int, attempt: int = 1, base: int = 10**6) -> list[Any]:
        return self.run_one([op.EXPORT_ASK, SHARD, to_gid, num, attempt, list_id, base])

    def release(self, to_gid: int, num: int) -> list[Any]:
        return self.run_one([op.EXPORT_RELEASE, SHARD, to_gid, num])

    def rows_of_shard(self) -> list[bytes]:
        return [key for key in self.engine.rows if key[:3] in (b"s\x00\x03", b"m\x00\x03")]

    def start(self, num: int, source: int = 1, list_id: int = 70, attempt: int = 1) -> list[Any]:
        return self.run_one([op.IMPORT_START, SHARD, num, attempt, source, list_id])

    def chunk(self, num: int, number: int, rows: list[Any], cursor: bytes | None, index: int = 80) -> list[Any]:
        return self.run_one([op.IMPORT_CHUNK, SHARD, num, 1, 70, number, rows, cursor, index])

    def request_handoff(self, num: int) -> list[Any]:
        return self.run_one([op.IMPORT_ASK, SHARD, num, 1, 70])

    def install(self, num: int, number: int, rows: list[Any], *final: int) -> list[Any]:
        return self.run_one([op.IMPORT_INSTALL, SHARD, num, 1, 70, number, rows, *final])

    def drop(self, num: int, attempt: int = 1, list_id: int = 70) -> list[Any]:
        return self.run_one([op.IMPORT_DROP, SHARD, num, attempt, list_id])
