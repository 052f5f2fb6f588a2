"""Sends operators' questions to daemons (`protocol/requests/inspection.py`)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.client.admin.members import coordinator_groups
from raftkv.client.rpc.cluster import bad_reply
from raftkv.client.rpc.routing import LATEST
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError, Unavailable
from raftkv.protocol.requests.inspection import InspectRequest

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers


async def inspect(client: Controllers, address: str, request: InspectRequest, *, timeout_s: float) -> Any:
    """Return the reply of the daemon at `address`, which is a dict. The request is not retried.

    Raise Unavailable if the daemon doesn't respond.
    """
    call = client._cluster.call(request.label, timeout_s=timeout_s)
    reply = await client._ask_one(call, address, request)
    if type(reply) is not dict:
        raise bad_reply(f"a {request.label} request")
    return reply


class Group(NamedTuple):
    """A Raft group. `label` is its gid, "controller" or "coordinator", as in the operator's GROUP/ID."""

    label: str
    addresses: tuple[str, ...]

    def __str__(self) -> str:
        return f"group {self.label}" if self.label.isdigit() else f"the {self.label} group"


class Answer(NamedTuple):
    """`unix_s` is when the reply arrived."""

    group: Group
    address: str
    reply: Any
    unix_s: float = 0.0


class Answers(NamedTuple):
    """The replies of the daemons that answered, and a phrase on each of the `gaps`."""

    answers: list[Answer]
    gaps: list[str]


async def inspect_all(
    client: Controllers, request: InspectRequest, *, timeout_s: float, only_shards: bool = False
) -> Answers:
    """Ask all daemons concurrently. Raise the error if no controller responds, or if this client lacks permission."""
    groups = [group for group in await find_groups(client) if group.label.isdigit() or not only_shards]
    return await inspect_groups(client, groups, request, timeout_s=timeout_s)


async def find_groups(client: Controllers, timeout_s: float | None = None) -> list[Group]:
    """Return all groups of the cluster. Raise the error if the controllers have no quorum."""
    found = await client._cluster.router.fetch(client._cluster.call("query", timeout_s=timeout_s), LATEST)
    groups = [Group(str(gid), addresses) for gid, addresses in sorted(found.shard_map.groups.items())]
    groups.append(Group("controller", found.controllers))
    return groups + [Group(each.name, each.addresses) for each in coordinator_groups(found.coordinators)]


async def inspect_groups(
    client: Controllers, groups: Sequence[Group], request: InspectRequest, *, timeout_s: float
) -> Answers:
    """Ask the daemons of these groups concurrently. Raise the error if this client lacks permission."""

    async def ask(group: Group, address: str) -> Answer:
        try:
            return Answer(group, address, await inspect(client, address, request, timeout_s=timeout_s), time.time())
        except RaftKVError as error:
            return Answer(group, address, error)

    asked = await asyncio.gather(*(ask(group, address) for group in groups for address in group.addresses))
    answers = [each for each in asked if not isinstance(each.reply, RaftKVError)]
    refusals = [each.reply for each in asked if isinstance(each.reply, NotAuthenticated | Denied)]
    if refusals and not answers:
        raise refusals[0]
    failed: dict[tuple[Group, str], list[str]] = {}
    for group, address, reply, _ in asked:
        if isinstance(reply, RaftKVError):
            failed.setdefault((group, _reason(reply)), []).append(address)
    gaps = []
    for (group, reason), silent in failed.items():
        is_whole = len(silent) == len(group.addresses)
        gaps += [f"{group} {reason}"] if is_whole else [f"the replica of {group} at {at} {reason}" for at in silent]
    return Answers(answers, gaps)


def _reason(error: RaftKVError) -> str:
    return "did not respond" if isinstance(error, Unavailable) else f"refused: {error}"
