"""Decides when a new coordinator group may register (docs/decisions/0044-throughput.md).

Clients with different lists of coordinator groups send one txid to different groups. That is harmless only if the votes
decide every commit: one group's fence would abort a transaction that another group's log has committed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from raftkv.daemons.group_calls import GroupCalls
from raftkv.daemons.options import DaemonOptions
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.levels import ONLY_ONE_COORDINATOR_GROUP, VOTES_LEVEL
from raftkv.protocol.replies.config import ConfigReply
from raftkv.protocol.requests.cluster import GetStatus

log = logging.getLogger("raftkv.daemons.coordinator")


class Registration:
    """`waits_for` says why the group can't register yet; it is empty otherwise. `calls` asks other coordinators."""

    def __init__(self, options: DaemonOptions, calls: GroupCalls) -> None:
        self.waits_for = ""
        self._options = options
        self._calls = calls

    async def may_register(self, reply: ConfigReply, level: int, level_waits_for: str | None) -> bool:
        """`level` is this group's cluster version, and `level_waits_for` says why that is behind."""
        obstacle = ""
        if self._options.gid not in reply.coordinators:
            obstacle = self._own_obstacle(reply, level, level_waits_for) or await self._others_obstacle(reply)
            self._calls.close()
        if obstacle and obstacle != self.waits_for:
            log.warning("%s: can't register yet: %s", self._options.name, obstacle)
        self.waits_for = obstacle
        return not obstacle

    @staticmethod
    def _own_obstacle(reply: ConfigReply, level: int, level_waits_for: str | None) -> str:
        if reply.level.number < VOTES_LEVEL:
            return ONLY_ONE_COORDINATOR_GROUP if reply.coordinators else ""
        return f"it needs cluster version {VOTES_LEVEL} first, but {level_waits_for}" if level < VOTES_LEVEL else ""

    async def _others_obstacle(self, reply: ConfigReply) -> str:
        ready = await asyncio.gather(*(self._decides_by_votes(gid, at) for gid, at in reply.coordinators.items()))
        for gid, is_ready in zip(reply.coordinators, ready, strict=True):
            if not is_ready:
                return (
                    f"coordinator group {gid} must confirm that it has cluster version {VOTES_LEVEL}, and no earlier "
                    "transaction open; see `raftkv-ctl status`"
                )
        return ""

    async def _decides_by_votes(self, gid: int, addresses: Sequence[str]) -> bool:
        """Any replica can tell, because the cluster version never falls."""

        async def confirms(address: str) -> bool:
            try:
                status = await self._calls.ask_replica(gid, address, GetStatus())
            except RaftKVError:
                return False
            return bool(status.get("level", 0) >= VOTES_LEVEL and not status.get("logged_commits"))

        return any(await asyncio.gather(*map(confirms, addresses)))
