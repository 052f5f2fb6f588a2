"""Raises a group to the *floor*, the lowest cluster version at which its role runs.

Every log begins at version 0, and the data of an earlier release may be at any version. A replica below the floor takes
part in Raft and replays its log, but serves no requests. Its leader logs one CLUSTER_VERSION entry. It waits for no
silent member, because handshakes refuse every daemon that doesn't support the floor.

The release that introduced the floor's version also serves below it, and its operator may not have run `upgrade` yet.
While such a voter responds, the leader hands the group to it instead, so that the group keeps serving. Coordinators
may also have to wait for that release's controllers (`coordinator/floor_wait.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from raftkv.daemons.context import Context
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.proposals import caught_up, raise_cluster_version
from raftkv.protocol.errors import RaftKVError

log = logging.getLogger("raftkv.daemons.replica")

RETRY_S = 0.02
OBSTACLE_RETRY_S = 0.5
NOTICE_S = 2.0
"""How often a replica checks whether it waits for the operator."""

RoleObstacle = Callable[[bool], Awaitable[str | None]]
"""Given whether the leader already waits, returns what the operator must do before the raise; None if nothing."""


class Floor:
    """The work of a replica until `is_reached`."""

    def __init__(self, context: Context, peers: Peers, role_obstacle: RoleObstacle | None) -> None:
        self._context = context
        self._replica = context.replica
        self._store = context.replica.store
        self._cluster_version = self._store.release.floor
        self._peers = peers
        self._role_obstacle = role_obstacle
        self._raising: asyncio.Task[None] | None = None
        if not self.is_reached:
            context.tasks.start(self._log_obstacles(), "floor-notice")

    @property
    def is_reached(self) -> bool:
        return self._store.cluster_version.number >= self._cluster_version.number

    def role_changed(self, role: str) -> None:
        self.stop()
        if role == "leader":
            self._raising = self._context.tasks.start(self._raise(), "floor")

    def stop(self) -> None:
        if self._raising is not None:
            self._raising.cancel()
            self._raising = None
        self._peers.versions.role_obstacle = None

    async def _raise(self) -> None:
        replica, failpoints, versions = self._replica, self._context.failpoints, self._peers.versions
        while True:
            with suppress(RaftKVError):
                await caught_up(replica)  # after a crash, the entry may be in the log already
                if self.is_reached:
                    return
                if self._role_obstacle is not None:
                    versions.role_obstacle = await self._role_obstacle(versions.role_obstacle is not None)
                earlier = versions.earlier_voters()
                if responding := [voter for voter in earlier if not versions.is_silent(voter)]:
                    replica.transfer(self._context.rng.choice(responding))
                elif versions.role_obstacle:
                    await asyncio.sleep(OBSTACLE_RETRY_S)
                elif self._peers.outbound.all_tried and 2 * len(earlier) < len(replica.raft.membership.voters):
                    await failpoints.reach("leader will log floor")
                    await raise_cluster_version(replica, self._cluster_version, checks_members=False)
            await asyncio.sleep(RETRY_S)

    async def _log_obstacles(self) -> None:
        logged = None
        while not self.is_reached:
            obstacle = self._peers.versions.floor_obstacle()
            if obstacle not in (None, logged):
                logged = obstacle
                log.warning("%s: not serving: %s", self._replica.name, obstacle)
            await asyncio.sleep(NOTICE_S)
