"""Polls daemons for their status, and finds the leaders among the replies.

`Controllers.status_of` returns a plain dict. The rest of the package gets its replies through this module, typed as
`StatusReply`, so that mypy checks the field names.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

from raftkv.protocol.errors import Denied, HandshakeRefused, NotAuthenticated, NotLeader, RaftKVError

if TYPE_CHECKING:
    from raftkv.protocol.replies.status import StatusReply

STATUS_TIMEOUT_S = 3.0
"""How long a replica may take to respond before it counts as down."""
SEE_NODES = "`raftkv-ctl Nodes` shows what repair is waiting for"
"""The advice about a replica that a node runs."""
UNFORMED = "unformed"
"""The state of a daemon that belongs to no group yet."""

Answers = Mapping[str, "StatusReply | None"]
"""The status of each polled daemon, by address; None if it didn't respond."""
GroupKey = TypeVar("GroupKey")


class StatusSource(Protocol):
    """The part of `Controllers` that is used here."""

    async def status_of(self, address: str) -> Mapping[str, Any]: ...
    async def _controller_addresses(self) -> Sequence[str]: ...


async def read_status(client: StatusSource, address: str) -> StatusReply:
    """Return the status of the daemon at `address`. Raise RaftKVError if there is none."""
    return cast("StatusReply", await client.status_of(address))


class Poller:
    """Polls daemons with `request`, which is a client's `status_of` or `health_of`.

    It records, by address, the errors of daemons that are running but reject this client: NotAuthenticated and Denied
    in `refusals`, and other failed handshakes in `handshake_errors`. `redirectors` are nodes without a controller.
    """

    def __init__(self, request: Callable[[str], Awaitable[Mapping[str, Any]]], timeout_s: float | None) -> None:
        self._request = request
        self._timeout_s = timeout_s
        self.refusals: dict[str, RaftKVError] = {}
        self.handshake_errors: dict[str, HandshakeRefused] = {}
        self.redirectors: set[str] = set()

    async def poll(self, addresses: Iterable[str]) -> dict[str, StatusReply | None]:
        """Poll all addresses concurrently. The status is None if a daemon fails, refuses the client or times out."""

        async def one(address: str) -> StatusReply | None:
            try:
                return await self.poll_one(address)
            except (NotAuthenticated, Denied) as error:
                refusal = self.refusals[address] = type(error)(f"{error.reason} (at {address})")
                if isinstance(refusal, HandshakeRefused) and isinstance(error, HandshakeRefused):
                    refusal.withheld = error.withheld
                return None

        wanted = tuple(addresses)
        return dict(zip(wanted, await asyncio.gather(*map(one, wanted)), strict=True))

    async def poll_group(self, client: StatusSource, addresses: Iterable[str]) -> dict[str, StatusReply | None]:
        """Like `poll`, for the addresses of one group. Use it for the controllers' addresses that a user has given.

        Those may be nodes that only redirect, and they are omitted. If no other address responds then, the current
        controllers are polled instead. Raise RaftKVError if those can't be found.
        """
        polled = await self.poll(addresses)
        answers = {address: answer for address, answer in polled.items() if answer or address not in self.redirectors}
        if len(answers) < len(polled) and not any(answers.values()):
            return await self.poll(await client._controller_addresses())
        return answers

    async def poll_one(self, address: str) -> StatusReply | None:
        """Return a daemon's status, or None if it fails or times out. NotAuthenticated and Denied are raised."""
        try:
            async with asyncio.timeout(self._timeout_s):
                return cast("StatusReply", await self._request(address))
        except (NotAuthenticated, Denied):
            raise
        except HandshakeRefused as error:
            self.handshake_errors[address] = error
            return None
        except NotLeader:  # every daemon answers for itself
            self.redirectors.add(address)
            return None
        except (RaftKVError, OSError, TimeoutError):
            return None

    def raise_refusal(self) -> None:
        """Raise the first of the `refusals`, if there is one."""
        if self.refusals:
            raise next(iter(self.refusals.values()))


async def poll_status(
    client: StatusSource, addresses: Iterable[str], timeout_s: float
) -> dict[str, StatusReply | None]:
    """Poll all addresses once, as `Poller.poll` does. Raise NotAuthenticated or Denied if any daemon refuses."""
    poller = Poller(client.status_of, timeout_s)
    answers = await poller.poll(addresses)
    poller.raise_refusal()
    return answers


def responding(answers: Answers) -> dict[str, StatusReply]:
    """Return the statuses of the daemons that responded."""
    return {address: answer for address, answer in answers.items() if answer is not None}


def is_managed(answers: Answers) -> bool:
    """Return whether a node runs any of the daemons that responded."""
    return any(answer and "node_directory" in answer for answer in answers.values())


def leader_address(answers: Answers) -> str | None:
    """Return the address of one group's leader. If several replicas claim to lead, the highest term wins.

    A HEALTH reply may have no term.
    """
    terms = {at: answer.get("term", 0) for at, answer in answers.items() if answer and answer["state"] == "leader"}
    return max(terms, key=terms.__getitem__, default=None)


def leader_of(answers: Answers) -> StatusReply | None:
    """Return the status of one group's leader, which `leader_address` selects."""
    address = leader_address(answers)
    return None if address is None else answers[address]


def leaders_of(groups: Mapping[GroupKey, Iterable[str]], answers: Answers) -> dict[GroupKey, StatusReply]:
    """Return the status of each group's leader, given the groups' addresses. Groups without a leader are omitted."""
    leaders = {key: leader_of({at: answers.get(at) for at in addresses}) for key, addresses in groups.items()}
    return {key: leader for key, leader in leaders.items() if leader is not None}


def current_leader(gid: int, answers: Iterable[StatusReply | None]) -> StatusReply | None:
    """Return the status of shardkv group `gid`'s leader, or None if no leader of the highest reported term responded.

    This is stricter than `leader_of`. A deposed leader claims to lead until it learns of the new term, and lacks the
    latest transactions.
    """
    group = [answer for answer in answers if answer and (answer["role"], answer["gid"]) == ("shardkv", gid)]
    term = max((answer["term"] for answer in group), default=0)
    return next((answer for answer in group if answer["state"] == "leader" and answer["term"] == term), None)
