"""Refuses writes that add data before they fill the disks of a group's majority. This runs on leaders under nodes.

A daemon exits when its disk is full, and then nothing can be deleted either. Deletions need room for their log entries
and for compactions, so they may use the reserve, which is that of migrations. A minority that lacks room must never
stop the group.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from raftkv.daemons.group_calls import GroupCalls, named_client
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.shardkv.move_room import disk_room
from raftkv.machines.collections import operations as ops
from raftkv.machines.commands import keys
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.maintenance import RestoreFill, RestorePieces
from raftkv.machines.commands.transactions import TxnCommit, TxnPrepare, TxnVote
from raftkv.machines.nodes.facts import FREE_BYTES_MIN
from raftkv.protocol.error_texts import RESERVED_FOR_DELETIONS
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.move_messages import DiskRoom, decode_room_reply
from raftkv.protocol.parts import WireItem
from raftkv.protocol.requests.migration import ShardRoom

POLL_S_MIN: Final = 0.2
POLL_S_MAX: Final = 10.0
FILL_BYTES_PER_S: Final = 1 << 30
"""The leader looks again before a disk could have reached the reserve at this rate."""

_ADDING_COMMANDS: Final = (
    keys.Put, keys.PutExpiring, keys.Set, keys.Append, keys.AppendIf, keys.Cas, keys.Incr, keys.IncrExpiring,
    keys.Overwrite, RestoreFill, RestorePieces,
)  # fmt: skip
_ADDING_OPERATIONS: Final = frozenset((
    ops.HASH_PUT, ops.HASH_INCR, ops.HASH_INCR_FLOAT, ops.SET_ADD, ops.LIST_PUSH, ops.LIST_SET, ops.LIST_INSERT,
    ops.SORTED_ADD, ops.STREAM_ADD, ops.STREAM_SET_ID,
))  # fmt: skip


async def keep_reserve(options: DaemonOptions, replica: Replica) -> None:
    """Run until cancelled, which must happen when the replica stops leading."""
    calls = GroupCalls(named_client(options, replica.store), ssl=options.client_ssl)

    rooms: dict[int, DiskRoom] = {}

    async def measure(member: int) -> None:
        """A member that is heard but doesn't answer keeps its last figures."""
        with suppress(RaftKVError, OSError):
            if member == replica.raft.replica:
                rooms[member] = disk_room(options, replica.store)
            elif (address := replica.address_of(member)) is not None:
                request = ShardRoom(shard=0, to_gid=options.gid, config_num=1)
                rooms[member] = decode_room_reply(await calls.ask_replica(options.gid, address, request))

    try:
        while True:
            membership, unheard = replica.raft.membership, replica.raft.node.plans.unheard(replica.now_ms())
            heard = [voter for voter in membership.voters if voter not in unheard]
            await asyncio.gather(*map(measure, heard))
            rooms = {voter: rooms[voter] for voter in heard if voter in rooms}
            known = [(room.free_bytes - max(room.reserve_bytes, FREE_BYTES_MIN), at) for at, room in rooms.items()]
            spare_bytes, member = fullest_needed(known, membership.quorum) if known else (0, -1)
            replica.writes.screen = None
            if spare_bytes < 0:
                replica.writes.screen = Screen(options.place(replica.place_of(member)), rooms[member].free_bytes)
            await asyncio.sleep(min(max(POLL_S_MIN, spare_bytes / FILL_BYTES_PER_S), POLL_S_MAX))
    finally:
        replica.writes.screen = None
        calls.close()


def fullest_needed(known: list[tuple[int, int]], quorum: int) -> tuple[int, int]:
    """Return the (spare bytes, member) with the least room that the group can't do without."""
    return min(sorted(known)[-quorum:])


class Screen:
    def __init__(self, replica: str, free_bytes: int) -> None:
        self.text = (
            f"the disk of replica {replica} is nearly full, and the rest, {free_bytes >> 20} MiB, "
            f"{RESERVED_FOR_DELETIONS}; delete keys or other files"
        )

    def __call__(self, command: Command) -> Busy | None:
        return Busy(self.text) if adds_data(command) else None


def adds_data(command: Command) -> bool:
    if isinstance(command, (TxnCommit, TxnPrepare, TxnVote)):
        return any(_item_adds(item) for part in command.parts for _, item in part.writes)
    if isinstance(command, keys.Operate):
        return _operations_add(command.operations)
    return isinstance(command, _ADDING_COMMANDS)


def _item_adds(item: WireItem) -> bool:
    match item:
        case [bytes(operations), bytes()]:
            return _operations_add(operations)
    return item is not None


def _operations_add(encoded: bytes) -> bool:
    try:
        return any(operation[ops.NUMBER] in _ADDING_OPERATIONS for operation in ops.decode_operations(encoded))
    except RaftKVError:
        return False  # the state machine refuses it, with the right error
