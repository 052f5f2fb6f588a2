"""Handles SHARD: the source group's side of a migration. The destination's leader (`moves.py`) sends the requests.

Pages of rows are read from the applied state after a read barrier. The other requests become commands in the log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgpack

from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.map_follower import MapFollower
from raftkv.daemons.shardkv.serving import Serving
from raftkv.machines import moves as op
from raftkv.machines.kv import KvMachine
from raftkv.machines.machine import Command
from raftkv.machines.results import raise_if_refused
from raftkv.machines.shard_states import ShardState
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.protocol.move_messages import ShardBody, ShardOp, decode_shard_body
from raftkv.storage.store import Store

PageRequest = tuple[ClientConnection, int, ShardBody]
"""A PULL or CHANGES in progress: (client, request ID, request)."""

_COMMANDS: dict[int, Callable[[ShardBody], Command]] = {
    ShardOp.LIST: lambda body: [op.EXPORT_LIST, body.shard, body.to_gid, body.config_num, body.attempt],
    ShardOp.ASK: lambda body: [
        op.EXPORT_ASK, body.shard, body.to_gid, body.config_num, body.attempt, body.list_id, body.since,
    ],
    ShardOp.RELEASE: lambda body: [op.EXPORT_RELEASE, body.shard, body.to_gid, body.config_num],
}  # fmt: skip
"""For each operation that is logged, the function that builds its command."""


class ExportRequests:
    """The SHARD handler of one replica."""

    def __init__(self, machine: KvMachine, store: Store, serving: Serving, follower: MapFollower) -> None:
        self._machine = machine
        self._store = store
        self._serving = serving
        self._follower = follower

    def handle(self, client: ClientConnection, request_id: int, body: list[Any]) -> None:
        replica = self._serving.require_leader()
        request = decode_shard_body(body)
        self._check_cluster_version(client, request)
        if request.op in (ShardOp.PULL, ShardOp.CHANGES):
            replica.read(self._after_barrier, (client, request_id, request))
            return
        if request.op == ShardOp.LIST:
            raise_if_refused(self._machine.exports.refusal(request.shard, request.to_gid, request.config_num))
        command = _COMMANDS[request.op](request)
        replica.submit(msgpack.packb(command), command, client.deliver, request_id)

    def _check_cluster_version(self, client: ClientConnection, request: ShardBody) -> None:
        """Raise Unavailable if the destination is at a lower cluster version, and so may be unable to read the rows.

        Once this group is about to raise its version, it freezes no more shards for a destination that is below the new
        one. A shard that is already frozen may still migrate there.
        """
        level = self._store.level.number
        if request.op == ShardOp.RELEASE:
            return
        if request.op == ShardOp.ASK and self._machine.shards.state(request.shard) is not ShardState.EXPORTING:
            level = max(level, self._follower.next_level)
        if client.level < level:
            raise Unavailable(
                f"group {request.to_gid} is at level {client.level}: the shard waits until it is at {level}"
            )

    def _after_barrier(self, page_request: PageRequest, error: RaftKVError | None) -> None:
        client, request_id, _ = page_request
        if error is not None:
            client.refuse(request_id, error)
        else:
            client.when_writable(self._send_page, page_request)

    def _send_page(self, page_request: PageRequest) -> None:
        client, request_id, request = page_request
        exports, engine = self._machine.exports, self._store.engine
        claim = (request.to_gid, request.config_num, request.attempt, request.list_id)
        try:
            replica = self._serving.require_replica()
            replica.check_readable()
            self._check_cluster_version(client, request)
            if request.op == ShardOp.PULL:
                (rows, cursor), final = exports.pull(engine, request.shard, claim, request.cursor), None
            else:
                (rows, cursor), final = exports.changed_rows(
                    engine, request.shard, claim, request.since, request.cursor
                )
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)
        else:
            clock_ms = 0 if final is None else exports.clock_ms(request.shard)
            client.reply(request_id, [replica.applied_index, rows, cursor, final, clock_ms])
