"""An empty cluster of state machines without Raft, behind the interface of a `BackupClient`."""

from __future__ import annotations

import asyncio
import random
from typing import TypeVar

from raftkv.backup.requests import BackupClient
from raftkv.client.rpc.cluster import result_of
from raftkv.machines.commands.base import CONTROLLERS_SHARD, NO_SESSION, Command
from raftkv.machines.commands.controller import ControlCommand, InitCluster, Join
from raftkv.machines.commands.maintenance import ApplyConfig
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.results import Result
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.replies.config import ConfigReply
from raftkv.raft.entry import Entry, EntryKind
from raftkv.storage.disk import Disk
from raftkv.storage.engine import Overlay
from raftkv.storage.memory import MemoryEngine

T = TypeVar("T")

CONTROLLERS = 0
DELAY_S = 0.002
REPEATED_SHARE, RELOADED_SHARE = 0.3, 0.1


class Target(BackupClient):
    """Commands arrive again at any later time, and machines are reloaded. The share `failing` of the requests fails."""

    def __init__(self, disk: Disk, rng: random.Random) -> None:
        super().__init__(["target:1"], rng=rng)
        self.failing = 0.0
        self.controllers = ShardMapMachine()
        self.groups = {gid: KvMachine(gid) for gid in range(1, rng.randint(1, 3) + 1)}
        self.engines = {gid: MemoryEngine(disk, f"target{gid}") for gid in (CONTROLLERS, *self.groups)}
        self._rng = rng
        self._sent: list[tuple[int, bytes]] = []
        self._index = 0
        self._time_ms = rng.choice((1, 10**7))
        for gid in self.engines:
            self._load(gid)
        self.apply(CONTROLLERS, InitCluster(bytes(ID_BYTES), rng.choice((1, 3, 7, 16))))
        self.apply(CONTROLLERS, self._in_session(Join(*NO_SESSION, [(gid, [f"g{gid}:1"]) for gid in self.groups])))
        for gid in self.groups:
            self.apply(gid, ApplyConfig(self.controllers.config(1).encode()))

    def _machine(self, gid: int) -> KvMachine | ShardMapMachine:
        return self.groups.get(gid) or self.controllers

    def _load(self, gid: int) -> None:
        self._machine(gid).load(self.engines[gid])
        self._machine(gid).set_cluster_version(PRESENT.highest)

    def apply(self, gid: int, command: Command) -> Result:
        self._index += 1
        view, entry = Overlay(self.engines[gid]), Entry.make(1, self._index, EntryKind.COMMANDS, self._time_ms, b"")
        (result,) = self._machine(gid).apply(view, entry, [command])
        self.engines[gid].write(view.changes, view.range_deletes)
        return result

    def repeat_some(self, count: int) -> None:
        """Deliver earlier requests again. A late `RestoreBegin` would begin another restore once this one is over."""
        for gid, command in self._rng.sample(self._sent, min(count, len(self._sent))):
            if gid != CONTROLLERS or not self.controllers.restore.completed:
                self.apply(gid, self._machine(gid).codec.decode(command))

    def _in_session(self, command: ControlCommand) -> ControlCommand:
        command.set_session(CONTROLLERS_SHARD, self._rng.randbytes(ID_BYTES), 1, 1, self.controllers.cluster_time_ms)
        return command

    async def _request(self, gid: int, command: bytes, result_type: type[T]) -> T:
        rng = self._rng
        self._sent.append((gid, command))
        await asyncio.sleep(rng.random() * DELAY_S)
        self.repeat_some(rng.random() < REPEATED_SHARE)
        if rng.random() < RELOADED_SHARE:
            self._load(gid)
        if rng.random() < self.failing or (gid == CONTROLLERS and self.controllers.restore.completed):
            raise Unavailable("the request may arrive later")
        return result_of(result_type)(self.apply(gid, self._machine(gid).codec.decode(command)))

    async def _change(self, name: str, change: ControlCommand, command: str | None = None) -> int:
        return await self._request(CONTROLLERS, self._in_session(change).encode(), int)

    async def _log_at(self, shard_map: ShardMap, gid: int, command: bytes, result_type: type[T]) -> T:
        return await self._request(gid, command, result_type)

    async def standing(self) -> ConfigReply:
        """Only the map and the restore are set."""
        blank = ConfigReply._make([None] * len(ConfigReply._fields))
        return blank._replace(encoded_map=self.controllers.config(-1).encode(), restore=self.controllers.restore)
