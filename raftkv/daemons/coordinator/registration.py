"""Delays the registration of a new coordinator group while another one may have a logged commit in doubt.

Clients with different lists of coordinator groups send one txid to different groups. That is harmless if the votes
decide the transaction. But one group's fence would abort a transaction that another group's log has committed
(`logged_commits.py`). See docs/decisions/0044-throughput.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.replies.config import ConfigReply
from raftkv.protocol.requests.cluster import GetStatus

log = logging.getLogger("raftkv.daemons.coordinator")


class Registration:
    """`waits_for` says why the group can't register yet; it is empty otherwise. `calls` asks other coordinators."""

    def __init__(self, options: DaemonOptions, calls: GroupCalls) -> None:
        self.waits_for = ""
        self._options = options
        self._calls = calls

    async def may_register(self, reply: ConfigReply) -> bool:
        obstacle = "" if self._options.gid in reply.coordinators else await self._obstacle(reply)
        if obstacle and obstacle != self.waits_for:
            log.warning("%s: can't register yet: %s", self._options.name, obstacle)
        self.waits_for = obstacle
        return not obstacle

    async def _obstacle(self, reply: ConfigReply) -> str:
        ready = await asyncio.gather(*(self._decides_by_votes(gid, at) for gid, at in reply.coordinators.items()))
        self._calls.close()
        for gid, is_ready in zip(reply.coordinators, ready, strict=True):
            if not is_ready:
                return (
                    f"coordinator group {gid} must confirm that it has cluster version {FLOOR.number}, and no earlier "
                    "transaction open; see `raftkv-ctl status`"
                )
        return ""

    async def _decides_by_votes(self, gid: int, addresses: Sequence[str]) -> bool:
        """Whether the group has no logged commit open. Any replica at the floor can tell: none begins after that."""

        async def confirms(address: str) -> bool:
            try:
                status = await self._calls.ask_replica(gid, address, GetStatus())
            except RaftKVError:
                return False
            return bool(status["level"] >= FLOOR.number and not status["logged_commits"])

        return any(await asyncio.gather(*map(confirms, addresses)))
