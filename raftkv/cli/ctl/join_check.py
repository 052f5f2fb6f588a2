"""Validates the addresses of a Join before it is sent.

All addresses are queried concurrently, with a short timeout. An address that doesn't respond is not an error, because
its daemon may not have started yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.ctl.status.redundancy import Placement, voters_of
from raftkv.cli.ctl.status.replica_health import view_of
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.output.forms import ranges
from raftkv.cli.output.results import count
from raftkv.client.admin.members import Group
from raftkv.client.admin.status import Poller, responding
from raftkv.client.tasks import gather_ordered

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import StatusReply

CHECK_TIMEOUT_S = 0.8
EXCESS_MAX = 0.25
"""Join warns if a group has this much more than the mean number of shards."""


class JoinFindings(NamedTuple):
    """The addresses that don't respond, those of group members that the Join omits, and the new groups' voters."""

    silent: list[str]
    omitted: list[str]
    placement: Placement


async def check_join(
    client: Controllers, controllers: Sequence[str], groups: Mapping[int, Sequence[str]], timeout_s: float
) -> JoinFindings:
    """Check the daemons at the addresses of a Join, before anything is changed.

    Raises LocalFailure if a daemon can't be a replica of its group, and NotAuthenticated or Denied if it refuses this
    client.
    """
    joining = [(gid, address) for gid, addresses in groups.items() for address in addresses]
    poller = Poller(client.status_of, min(timeout_s, CHECK_TIMEOUT_S))
    controllers_polled, joining_polled = await gather_ordered(
        [poller.poll_group(client, controllers), poller.poll(address for _, address in joining)], 2
    )
    controllers, polled = list(controllers_polled), controllers_polled | joining_polled
    answers = responding(polled)
    has_controller = any(address in answers or address in poller.handshake_errors for address in controllers)
    for address in polled:  # one controller may have an old user table
        if address in poller.refusals and (address not in controllers or not has_controller):
            raise poller.refusals[address]
    of_controllers = [answers[address] for address in controllers if address in answers]
    cluster_id = next((answer["cluster_id"] for answer in of_controllers if answer["cluster_id"]), "")
    newest = max(of_controllers, key=lambda answer: answer["level"], default=None)
    silent: list[str] = []
    omitted: dict[str | None, None] = {}
    for gid, address in joining:
        if address in poller.handshake_errors:
            raise _rejected(gid, address, str(poller.handshake_errors[address]))
        if address in poller.redirectors:
            raise _rejected(gid, address, "it is a node; add groups on nodes with `raftkv-ctl Scale`")
        answer = answers.get(address)
        if answer is None:
            silent.append(address)
        elif reason := _mismatch(gid, answer, cluster_id) or _too_old(answer, newest):
            raise _rejected(gid, address, reason)
        elif len(answer["members"]) > len(groups[gid]):  # the controllers replace a wrong address with the missing one
            omitted |= dict.fromkeys(member for member in answer["members"].values() if member not in groups[gid])
    new = [Group(str(gid), "shardkv", gid, tuple(addresses)) for gid, addresses in groups.items()]
    placement = {group: voters_of(group, view_of(group.gid, group.addresses, answers)) for group in new}
    return JoinFindings(silent, [address for address in omitted if address is not None], placement)


def silence_note(groups: Mapping[int, Sequence[str]], silent: Sequence[str]) -> str:
    gids = ",".join(str(gid) for gid, addresses in groups.items() if set(addresses) & set(silent))
    return (
        f"joined, but no response yet from {', '.join(silent)}; check the addresses: a Join with the right ones "
        f"corrects them, and `Leave {gids}` cancels the Join"
    )


def imbalance_of(shard_map: ShardMap) -> str | None:
    """Return a warning if the shards can't be divided evenly enough among the groups."""
    counts = {gid: len(shard_map.shards_of(gid)) for gid in shard_map.groups}
    if not counts:
        return None
    most, mean = max(counts.values()), shard_map.shards / len(counts)
    if gids := [gid for gid, number in counts.items() if number == 0]:
        share = "no shard"
    elif most > mean * (1 + EXCESS_MAX):
        gids = [gid for gid, number in counts.items() if number == most]
        share = f"{most} shards, {most / mean - 1:.0%} more than the mean"
    else:
        return None
    who = f"group {gids[0]} gets" if len(gids) == 1 else f"groups {ranges(gids)} get"
    return (
        f"{who} {share}: the cluster has only {count(shard_map.shards, 'shard')} for {len(counts)} groups; use fewer "
        "groups, or restore a backup into a new cluster with more --shards"
    )


def _rejected(gid: int, address: str, reason: str) -> LocalFailure:
    return LocalFailure(f"Join: {address} can't be a replica of group {gid}: {reason}; nothing was changed")


def _too_old(answer: StatusReply, controller: StatusReply | None) -> str | None:
    """Return why a replica's release doesn't support the cluster version that `controller` reports; None if it does."""
    if controller is None:
        return None
    cluster_version = controller["level"]
    if len(answer["levels"]) > cluster_version:
        return None
    needed = controller["levels"][cluster_version]
    return (
        f"it runs release {answer['version']}, but cluster version {cluster_version} requires release {needed} or later"
    )


def _mismatch(gid: int, answer: StatusReply, cluster_id: str) -> str | None:
    """Return how the daemon's role, group or cluster differs from the expected one; None if all match."""
    if answer["role"] != "shardkv":
        return f"it is {answer['role']} {answer['replica']}"
    if answer["gid"] != gid:
        return f"it is a replica of group {answer['gid']}"
    if cluster_id and answer["cluster_id"] and answer["cluster_id"] != cluster_id:
        return f"it belongs to another cluster, {answer['cluster_id']}, not to {cluster_id}"
    return None
