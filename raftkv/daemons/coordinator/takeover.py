"""A new coordinator leader's recovery of the transactions that earlier leaders left unfinished.

It resumes those that have a record in the coordinators' log. Then it asks each group for those that are prepared there,
because a transaction that its votes decide has no record.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from raftkv.daemons.coordinator.broadcasts import BACKOFF_S_MAX, BACKOFF_S_MIN
from raftkv.daemons.coordinator.fences import Fences
from raftkv.daemons.coordinator.leader import Leader
from raftkv.daemons.coordinator.logged_commits import LoggedCommits
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.machines.commands.coordinator import TakeOver
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.replies.in_doubt import decode_resolve_reply

log = logging.getLogger("raftkv.daemons.transactions")

DEPARTED_BACKOFF_S_MAX = 10.0
"""The longest pause between requests to a group that has left the cluster, and may be gone permanently."""


class Takeover:
    """The recovery of one leader. `recover_votes` is `TwoPhaseCommit.recover`."""

    def __init__(
        self,
        leader: Leader,
        commits: LoggedCommits,
        fences: Fences,
        recover_votes: Callable[[Mapping[bytes, list[int]]], None],
    ) -> None:
        self.has_resumed = False
        """Whether the transactions in the log have been resumed. Until then the leader refuses requests."""
        self._leader = leader
        self._commits = commits
        self._fences = fences
        self._recover_votes = recover_votes
        self._started_gids: set[int] = set()
        """The groups for which `_resolve_group` has been started."""

    async def run(self) -> None:
        """Log the takeover, which aborts undecided logged commits. Then resume the records that haven't ended."""
        leader = self._leader
        await leader.propose_until_applied(TakeOver())
        await leader.failpoints.reach("coordinator took over")
        unfinished = sorted(leader.machine.open.items())
        if unfinished:
            log.info("%s: taking over %d transactions", leader.name, len(unfinished))
        for txid, record in unfinished:
            txn = leader.logged.by_txid[txid] = OpenTransaction.inherited(txid, record.digest, record.shards)
            leader.groups.start(self._fences.drive(txn, record.state), "take-over of a transaction")
        self.has_resumed = True
        self.resolve_groups()

    def resolve_groups(self) -> None:
        """Start `_resolve_group` for each group in the known shard maps, once per term."""
        if not self.has_resumed:
            return
        for gid in self._leader.locations.groups():
            if gid not in self._started_gids:
                self._started_gids.add(gid)
                self._leader.groups.start(self._resolve_group(gid), f"resolve group {gid}")

    async def _resolve_group(self, gid: int) -> None:
        """Make a group reject prepares from earlier leaders, and decide the transactions that it prepared for them."""
        leader = self._leader
        backoff_s = BACKOFF_S_MIN
        while True:
            try:
                prepared, voters = decode_resolve_reply(await leader.groups.announce(gid))
                self._recover_votes(voters)
                break
            except RaftKVError:
                longest_s = BACKOFF_S_MAX / 4 if leader.locations.is_member(gid) else DEPARTED_BACKOFF_S_MAX
                backoff_s = await leader.back_off(backoff_s, longest_s)
        await leader.failpoints.reach("coordinator resolved a group")
        if prepared:
            await self._commits.decide(prepared)
