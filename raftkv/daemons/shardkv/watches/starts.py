"""Answers a watch's START with a position that follows every acknowledged change of its keys.

A commit is acknowledged before its shards apply it. So after the read barrier, the reply also waits for the prepared
transactions that write a matching key.
"""

from __future__ import annotations

from functools import partial

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.transactions.lock_waits import LockWaits
from raftkv.daemons.shardkv.watches.progress import may_write
from raftkv.machines.shardkv.changes.history import position_after
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.protocol.errors import Locked, RaftKVError
from raftkv.protocol.replies.watches import Filter, bitmap
from raftkv.protocol.requests.reads import FOLLOWER_OK

Start = tuple[ClientConnection, int, Filter, int]
"""A START in progress: (client, request ID, filter, shard)."""


class WatchStarts:
    """The START handler of one replica."""

    def __init__(self, machine: KvMachine, serving: Serving, waits: LockWaits) -> None:
        self._machine = machine
        self._serving = serving
        self._waits = waits
        self._bitmap = b""
        """The cached bitmap of the served shards."""
        self._bitmap_version = -1
        """The value of `Shards.changes` for which the bitmap is valid."""

    def handle(self, client: ClientConnection, request_id: int, keys: Filter, shard: int) -> None:
        start, follower_ok = (client, request_id, keys, shard), keys.flags & FOLLOWER_OK != 0
        self._serving.replica.read(self._after_barrier, start, follower_ok=follower_ok)

    def _after_barrier(self, start: Start, error: RaftKVError | None) -> None:
        client, request_id, _keys, _shard = start
        if error is not None:
            client.refuse(request_id, error)
        else:
            self._await_prepared(start, self._waits.deadline_s())

    def _await_prepared(self, start: Start, deadline_s: float) -> None:
        _client, _request_id, keys, _shard = start
        machine = self._machine
        writers = machine.participants.writers()
        matching = [(shard, txid) for shard, txid in writers if may_write(machine, shard, txid, keys)]
        self._answer(start, list(machine.shards.serving.values()), matching, deadline_s)

    def _answer(self, start: Start, seen: list[Shard], prepared: list[tuple[int, bytes]], deadline_s: float) -> None:
        """Reply with the position once the `prepared` transactions have ended.

        They were found in the shards `seen`. A shard that arrives meanwhile may bring more.
        """
        client, request_id, keys, wanted = start
        shards = self._machine.shards
        for shard, txid in prepared:
            if may_write(self._machine, shard, txid, keys):
                self._waits.wait(
                    (shard, txid, "read"),
                    client.trace(request_id),
                    deadline_s,
                    partial(self._machine.participants.is_prepared, shard, txid),
                    partial(self._answer, start, seen, prepared, deadline_s),
                    partial(client.refuse, request_id, Locked(txid)),
                )
                return
        if prepared and seen != list(shards.serving.values()):
            self._await_prepared(start, deadline_s)
            return
        try:
            replica = self._serving.replica
            replica.check_readable()
            if wanted not in shards.serving:
                raise self._serving.not_served(wanted)
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)
        else:
            if self._bitmap_version != shards.changes:  # this takes 10 ms for SHARDS_MAX shards
                self._bitmap = bitmap(sum([1 << shard for shard in shards.serving]))
                self._bitmap_version = shards.changes
            client.reply(request_id, [position_after(replica.applier.index), shards.config_num, self._bitmap])
