"""Monitors configuration and leader changes in the background while the shell is open.

The watcher has its own client. It long-polls one controller and periodically polls each group's leader, so it also
detects an unreachable cluster. It never prints: it passes notices to the shell, which decides when to show them.

It sends only requests that every user may send, and stops if its login is refused, so it doesn't fill the audit log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.ctl.status.command import all_members
from raftkv.cli.output.results import count
from raftkv.client.admin.members import members_of
from raftkv.client.admin.status import Answers, Poller, leader_address

if TYPE_CHECKING:
    from raftkv.cli.shell.known import Known
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap

CLIENT_TIMEOUT_S = 3.0
"""How long the controllers may be silent before the prompt shows it."""
RETRY_S = 0.5
PAUSE_S = 0.05
"""The pause between two long polls, in case a controller answers them at once."""
LOOK_S = 2.0
"""The time between two checks whether the leader of each group still leads."""
LEADER_TIMEOUT_S = 1.5
SILENT_LOOKS = 2
"""After this many checks without a leader the user is told of it. An election takes less."""
CONTROLLERS = 0
"""The gid by which this module calls the controllers, which have none. Those of groups begin at 1."""


class Notice(NamedTuple):
    """A line that the shell shows to its user. `config_num` is the configuration that it tells of, if it does."""

    text: str
    config_num: int | None = None
    is_refusal: bool = False


class Watcher:
    """Follows the cluster until it is cancelled, and tells the shell of new configurations and leaders.

    `connected`: whether a controller answers; None until that is known.
    """

    def __init__(
        self,
        client: Controllers,
        controllers: Sequence[str],
        known: Known,
        tell: Callable[[Notice], Awaitable[None]],
        changed: Callable[[], None],
    ) -> None:
        self.connected: bool | None = None
        self._client = client
        self._given = tuple(controllers)
        self._controllers = self._given
        self._known = known
        self._tell = tell
        self._changed = changed
        self._leaders: dict[int, str] = {}
        self._terms: dict[int, int] = {}
        self._silent_looks: dict[int, int] = {}

    async def run(self) -> None:
        """Watch, and close the client at the end."""
        from raftkv.client.tasks import gather_ordered
        from raftkv.protocol.errors import NotAuthenticated

        try:
            await gather_ordered([self._follow_map(), self._follow_leaders()], 2)
        except NotAuthenticated as error:
            self._set_connected(True)
            await self._tell(Notice(f"stopped monitoring the cluster: {error}", is_refusal=True))
        except Exception as error:  # a bug: the shell goes on without, and its user should know
            await self._tell(Notice(f"stopped monitoring the cluster: {type(error).__name__}: {error}"))
        finally:
            await self._client.close()

    # ---- the map

    async def _follow_map(self) -> None:
        from raftkv.protocol.errors import NotAuthenticated, RaftKVError

        while True:
            before = self._known.shard_map
            try:
                latest = await self._client.wait_beyond(before.num if before is not None else -1)
            except NotAuthenticated:
                raise
            except (RaftKVError, OSError):
                self._set_connected(False)
                await asyncio.sleep(RETRY_S)
                continue
            self._set_connected(True)
            before = self._known.shard_map  # a Query may have been faster
            self._known.note_map(latest)  # also an equal number: replicas move without a new configuration
            if before is not None and latest.num > before.num:
                await self._tell(Notice(describe_change(before, latest), latest.num))
            await asyncio.sleep(PAUSE_S)

    def _set_connected(self, connected: bool) -> None:
        if connected != self.connected:
            self.connected = connected
            self._changed()

    # ---- the leaders

    async def _follow_leaders(self) -> None:
        while True:
            if self._known.shard_map is not None and self.connected:
                groups = {CONTROLLERS: tuple(self._controllers), **self._known.shard_map.groups}
                for gid in self._leaders.keys() - groups.keys():
                    del self._leaders[gid]
                    self._known.members.pop(str(gid), None)
                await asyncio.gather(*(self._look_at(gid, addresses) for gid, addresses in groups.items()))
            self._changed()  # a transaction may have lost its locks meanwhile, and the prompt says so
            await asyncio.sleep(LOOK_S)

    async def _look_at(self, gid: int, addresses: Sequence[str]) -> None:
        """Find the leader of a group, and tell the user if it has changed, or if none answers for some time.

        It asks the last known leader, and all replicas only if that one doesn't lead any more.
        """
        known = self._leaders.get(gid, "")
        answers = await self._ask([known]) if known in addresses else {}
        if leader_address(answers) is None:
            answers = await self._ask(addresses)
        leader, term = leader_among(answers)
        detailed = {address: answer for address, answer in answers.items() if answer and "term" in answer}
        if leader is None:
            if gid == CONTROLLERS:  # the user may have named only some of them
                self._controllers = tuple(all_members(addresses, detailed))
            self._silent_looks[gid] = self._silent_looks.get(gid, 0) + 1
            if self._silent_looks[gid] == SILENT_LOOKS and self.connected:
                await self._tell(Notice(f"{_name(gid)}: no leader responds"))
            return
        was_said = self._silent_looks.pop(gid, 0) >= SILENT_LOOKS
        if leader in detailed and term < self._terms.get(gid, 0):
            return  # an old leader, which doesn't know of the new one
        self._leaders[gid], self._terms[gid] = leader, term
        if answer := detailed.get(leader):
            membership = members_of(answer)
            self._known.members["controller" if gid == CONTROLLERS else str(gid)] = membership
            if gid == CONTROLLERS:  # they may move one by one while the shell is open
                living = (member.address for member in membership.members)
                self._controllers = tuple(dict.fromkeys((*self._given, *living)))
        if was_said or (known and known != leader):
            await self._tell(Notice(f"{_name(gid)}: {leader} is now the leader"))

    async def _ask(self, addresses: Sequence[str]) -> Answers:
        """Without `monitor`, the answers have no terms and no members. A replica may not know a new user yet."""
        from raftkv.protocol.errors import RaftKVError

        try:
            return await Poller(self._client.health_of, LEADER_TIMEOUT_S).poll_group(self._client, addresses)
        except RaftKVError:  # `_follow_map` reports that
            return {}


def leader_among(answers: Answers) -> tuple[str | None, int]:
    """Return the leader's address and term, or (None, 0). Without terms, the highest address wins a tie."""
    address = leader_address({address: answers[address] for address in sorted(answers, reverse=True)})
    leader = None if address is None else answers[address]
    return address, 0 if leader is None else leader.get("term", 0)


def _name(gid: int) -> str:
    return "the controllers" if gid == CONTROLLERS else f"group {gid}"


def describe_change(before: ShardMap, after: ShardMap) -> str:
    """Return a line that says what differs between two configurations."""
    parts = []
    for verb, gids in (("joined", after.groups.keys() - before.groups), ("left", before.groups.keys() - after.groups)):
        if gids:
            parts.append(f"{'group' if len(gids) == 1 else 'groups'} {', '.join(map(str, sorted(gids)))} {verb}")
    moved = sum(old != new for old, new in zip(before.owners, after.owners, strict=False))
    if moved:
        parts.append(f"{count(moved, 'shard')} reassigned")
    return f"configuration {after.num}: {'; '.join(parts) or 'no changes'}"
