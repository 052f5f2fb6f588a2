"""Finds replicas that talk on their old connections but accept no new ones, as after a wrong DNS record.

Raft never notices them, but new clients can't use such a leader. So a leader under a node regularly opens a new
connection to each follower, and has the follower open one in return. The leader decides alone, because the controllers
can't reach it either. It must never hand over when all dials fail everywhere: its old clients still get through.

A leader that can dial no follower may have a broken resolver, or the followers' names may be wrong. To find out, it
connects to the IP addresses from which they have connected, and has them dial each other.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.group_calls import named_client
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.errors import Busy, RaftKVError, Unavailable, WrongPeer
from raftkv.protocol.replies.nodes import Unreachable
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.nodes import DialBack, DialPeer
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.typed import encodable

INTERVAL_S: Final = 2.0
DIAL_S: Final = 3.0
ROUNDS: Final = 3
"""A failure counts once it has occurred in this many rounds in a row."""
PROBLEM_CHARACTERS_MAX: Final = 200


class _Finding(NamedTuple):
    """Why the dial to a follower failed, and why its dial back did; empty after success. `back` is None if unknown."""

    member: int
    there: str
    back: str | None
    is_dialable: bool = False
    """Whether another follower could dial it. That is checked only if the leader can dial none."""


class Reachability:
    def __init__(self, options: DaemonOptions, replica: Replica, peers: Peers, tasks: Tasks) -> None:
        self._options = options
        self._replica = replica
        self._links = peers.transport.links
        self._tasks = tasks
        self._hello = named_client(options, replica.store)
        self._channels: dict[int, Channel] = {}
        """The latest connection to each follower. It carries the question when a new one can't be opened."""
        self._failures: dict[int, tuple[int, str]] = {}
        self._own_failures = 0

    def unreachable(self) -> tuple[Unreachable, ...]:
        return tuple(Unreachable(member, text) for member, (count, text) in self._failures.items() if count >= ROUNDS)

    async def run(self) -> None:
        try:
            while True:
                await asyncio.sleep(INTERVAL_S)
                findings = await asyncio.gather(*map(self._examine, self._heard()))
                if len(findings) > 1 and all(each.there for each in findings):
                    findings = await asyncio.gather(*map(self._cross_check, findings, findings[1:] + findings[:1]))
                heard = self._heard()
                self._judge([each for each in findings if each.member in heard])
                for member in self._channels.keys() - heard:
                    self._channels.pop(member).close()
        finally:
            for channel in self._channels.values():
                channel.close()

    def _heard(self) -> list[int]:
        """Return the followers that this replica hears; none unless it leads."""
        replica, raft = self._replica, self._replica.raft
        if not replica.is_leader:
            return []
        unheard = raft.state.plans.unheard(replica.now_ms())
        return [member for member in raft.membership.members if member != raft.replica and member not in unheard]

    async def _examine(self, member: int) -> _Finding:
        return _Finding(member, await self._reconnect(member), await self._ask(member, DialBack()))

    async def _cross_check(self, finding: _Finding, witness: _Finding) -> _Finding:
        if witness.back is None and (link := self._links.get(witness.member)) is not None:
            await self._reconnect(witness.member, link.seen_at)
        return finding._replace(is_dialable=await self._ask(witness.member, DialPeer(finding.member)) == "")

    async def _ask(self, member: int, request: DialBack | DialPeer) -> str | None:
        if (channel := self._channels.get(member)) is not None:
            with suppress(RaftKVError):
                return str(await channel.request(*encode(request), timeout_s=3 * DIAL_S))
        return None

    async def _reconnect(self, member: int, via: str = "") -> str:
        channel = await self._dial(member, via)
        if isinstance(channel, str):
            return channel
        if member in self._channels:
            self._channels[member].close()
        self._channels[member] = channel
        return ""

    async def _dial(self, member: int, via: str = "") -> Channel | str:
        """Return a new connection, or why there is none. That is empty if the daemon is merely overloaded."""
        address, store = self._replica.address_of(member), self._replica.raft.membership.store_of(member)
        if address is None:
            return ""
        try:
            channel = await Channel.open(
                address, self._hello(), ssl=self._options.client_ssl, timeout_s=DIAL_S, via=via
            )
            if store not in (None, b"", channel.server_hello.store_id):
                channel.close()
                raise WrongPeer(f"{address} leads to another daemon, {channel.server_hello.address}")
        except Busy:
            return ""
        except RaftKVError as error:
            text = str(error) if address in str(error) else f"{address}: {error}"
            return encodable(text[:PROBLEM_CHARACTERS_MAX])
        return channel

    def _judge(self, findings: list[_Finding]) -> None:
        before = self._failures
        self._failures = {
            each.member: (before.get(each.member, (0, ""))[0] + 1, each.there) for each in findings if each.there
        }
        voters = self._replica.raft.membership.voters
        verdict = own_fault([each for each in findings if each.member in voters])
        self._own_failures = 0 if verdict is None else self._own_failures + 1
        if verdict is not None and self._own_failures >= ROUNDS:
            successors, reason = verdict
            with suppress(RaftKVError):
                self._replica.transfer(successors[self._own_failures % len(successors)])
                events = self._replica.events
                events.add("repair", f"{events.own_name} is transferring its leadership, because {reason}")

    def dial_for_leader(self, client: ClientConnection, request_id: int, request: DialBack | DialPeer) -> None:
        leader = self._replica.raft.leader
        if leader is None:
            raise Unavailable("this replica knows no leader")

        async def answer() -> None:
            channel = await self._dial(request.member if isinstance(request, DialPeer) else leader)
            if isinstance(channel, Channel):
                channel.close()
            client.reply(request_id, channel if isinstance(channel, str) else "")

        self._tasks.start(answer(), "dial back")


def own_fault(findings: list[_Finding]) -> tuple[list[int], str] | None:
    """Return the voters that would be better leaders, and why; None if nothing points to the leader."""
    answers = [each for each in findings if each.back is not None]
    failed = [each for each in answers if each.back]
    if 2 * len(failed) > len(answers) and (dialled := [each.member for each in answers if not each.there]):
        return dialled, f"it accepts no new connections ({failed[0].back})"
    # If this replica and the failed ones were most of a successor's followers, the rule above would make it hand back.
    if 2 * (len(failed) + 1) <= len(findings) and (
        able := [each.member for each in answers if each.is_dialable and not each.back]
    ):
        return able, f"it can't open new connections ({findings[0].there})"
    return None
