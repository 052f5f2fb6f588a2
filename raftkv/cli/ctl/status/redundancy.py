"""Warnings about groups that would not survive the loss of one replica, host or zone.

`Status` checks all groups; Join and the membership commands check the groups that they change. There is one warning per
cause, however many groups it affects.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.output.forms import ranges, shards_text
from raftkv.cli.output.printers import note
from raftkv.client.admin.members import Group, View
from raftkv.client.admin.status import SEE_NODES, is_managed
from raftkv.machines.placement import critical_domains, failures_tolerated, host_of, is_local, zone_names
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.node_records import GroupId

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import StatusReply

NO_GROUP_JOINED = (
    "the cluster has no group, so it can't store keys; start `raftkv shardkv` replicas, and run `raftkv-ctl Join`"
)
NO_GROUP_YET = "the cluster has no group, so it can't store keys; see `raftkv-ctl Nodes`, or run `raftkv-ctl Scale 1`"
NAMES_MAX = 12
"""A warning names at most this many replicas."""
MAP_TIMEOUT_S = 3.0
_REPLACE = "`raftkv-ctl Replace GROUP/ID HOST:PORT`"


class Voter(NamedTuple):
    """A voting replica. `zone` is None if the replica didn't respond, and empty if it has none."""

    name: str
    address: str
    zone: str | None
    is_managed: bool = False


Placement = Mapping[Group, Sequence[Voter]]
"""Some or all voters of each group."""


def voter(group: Group, replica_id: int, address: str, answer: StatusReply | None) -> Voter:
    zone = None if answer is None else answer["zone"] or ""
    return Voter(f"{group.name}/{replica_id}", address, zone, is_managed({address: answer}))


def voters_of(group: Group, view: View) -> list[Voter]:
    """Return the voters of a group. If no replica responds, its known addresses stand in for them."""
    if view.members is None:
        return [Voter(address, address, None) for address in group.addresses]
    members = sorted(member for member in view.members.members if member.votes)
    return [voter(group, member.replica_id, member.address, view.answer_of(member)) for member in members]


async def warn_after_change(
    client: Controllers, program: str, controllers: Sequence[str], changed: Placement
) -> ShardMap | None:
    """Print the warnings about the `changed` groups, and return the shard map.

    The change has been accepted, so unavailable controllers are not an error: the result is then None.
    """
    try:
        async with asyncio.timeout(MAP_TIMEOUT_S):
            shard_map = await client.query()
    except (RaftKVError, OSError, TimeoutError):
        shard_map = None
    others = [] if shard_map is None else [address for group in shard_map.groups.values() for address in group]
    for warning in redundancy_warnings(changed, shard_map, [*controllers, *others]):
        note(f"{program}: warning: {warning}")
    return shard_map


def redundancy_warnings(groups: Placement, shard_map: ShardMap | None, others: Sequence[str] = ()) -> list[str]:
    """Return the warnings about `groups`. `others` are further addresses of the cluster.

    A cluster on one loopback address is for development, and isn't expected to survive the loss of its host.
    """
    is_development = is_local([*others, *(each.address for voters in groups.values() for each in voters)])
    names = zone_names(each.zone for voters in groups.values() for each in voters)
    warnings = []
    if not is_development:
        groups = _with_zones_of_hosts(groups, names)
        warnings += _too_few(groups, 1, shard_map)
    warnings += _too_few(groups, 2, shard_map)
    redundant = {group: voters for group, voters in groups.items() if failures_tolerated(len(voters)) > 0}
    if not is_development:
        for host, lost in _losses(redundant, lambda each: host_of(each.address)).items():
            advice = SEE_NODES if _are_managed(lost) else f"move replicas to other hosts with {_REPLACE}"
            warnings.append(f"losing host {host} would {_outage(lost, shard_map)}: it runs {_names(lost)}; {advice}")
    for zone, lost in _losses(redundant, lambda each: names.get(each.zone)).items():
        advice = (
            "run nodes in three zones" if _are_managed(lost) else f"spread each group over three zones with {_REPLACE}"
        )
        warnings.append(f"losing zone {zone} would {_outage(lost, shard_map)}: it has {_names(lost)}; {advice}")
    unlabelled = {group: [each for each in voters if each.zone == ""] for group, voters in groups.items()}
    if any(unlabelled.values()) and any(each.zone for voters in groups.values() for each in voters):
        warnings.append(
            f"the loss of a zone can't be fully checked: no zone is set for {_names(unlabelled)}; "
            f"restart {'their nodes' if _are_managed(unlabelled) else 'each'} with --zone"
        )
    return warnings


def _are_managed(groups: Placement) -> bool:
    return any(each.is_managed for voters in groups.values() for each in voters)


def _with_zones_of_hosts(groups: Placement, names: Mapping[str | None, str]) -> Placement:
    """Give each voter the zone of its host, if the voters there that report a zone agree."""
    zones: dict[str, set[str]] = {}
    for voters in groups.values():
        for each in voters:
            if each.zone:
                zones.setdefault(host_of(each.address), set()).add(names[each.zone])
    agreed = {host: found.pop() for host, found in zones.items() if len(found) == 1}
    return {
        group: [each._replace(zone=agreed.get(host_of(each.address), each.zone)) for each in voters]
        for group, voters in groups.items()
    }


def _too_few(groups: Placement, size: int, shard_map: ShardMap | None) -> list[str]:
    """Return the warning about the groups of `size` voters, 1 or 2. No placement helps those."""
    small = {group: voters for group, voters in groups.items() if len(voters) == size}
    if not small:
        return []
    names = _listed(
        each.name if each.name == each.address else f"{each.name} at {each.address}"
        for voters in small.values()
        for each in voters
    )
    first = next(iter(small))
    has = "has" if len(small) == 1 and GroupId(first.role, first.gid).is_numbered else "have"
    replicas, which = ("one replica", "it") if size == 1 else ("two voting replicas", "either")
    advice = "grow to three with `raftkv-ctl Add GROUP/ID=HOST:PORT`"
    if _are_managed(small):
        advice = "`raftkv-ctl Scale --replicas 3` adds more, on three nodes" if size == 1 else SEE_NODES
    return [
        f"{_groups_text(small)} {has} only {replicas}{' each' if len(small) > 1 else ''} ({names}): losing {which} "
        f"would stop {_services(small, shard_map)}; {advice}"
    ]


def _losses(groups: Placement, domain_of: Callable[[Voter], str | None]) -> Mapping[str, Placement]:
    """Return, for each critical host or zone, the groups that depend on it and their voters there."""
    losses: dict[str, dict[Group, list[Voter]]] = {}
    for group, voters in groups.items():
        for domain in critical_domains([domain_of(each) for each in voters]):
            losses.setdefault(domain, {})[group] = [each for each in voters if domain_of(each) == domain]
    return dict(sorted(losses.items()))


def _outage(lost: Placement, shard_map: ShardMap | None) -> str:
    return f"leave {_groups_text(lost)} without a quorum and stop {_services(lost, shard_map)}"


def _groups_text(groups: Placement) -> str:
    gids = [group.gid for group in groups if group.role == "shardkv"]
    numbered = [f"{'group' if len(gids) == 1 else 'groups'} {ranges(gids)}"] if gids else []
    return _listed([*numbered, *dict.fromkeys(str(group) for group in groups if group.role != "shardkv")])


def _services(groups: Placement, shard_map: ShardMap | None) -> str:
    """Describe what is unavailable without these groups."""
    gids = {group.gid for group in groups if group.role == "shardkv"}
    shards = [] if shard_map is None else [shard for shard, gid in enumerate(shard_map.owners) if gid in gids]
    roles = {group.role for group in groups}
    stopped = [shards_text(shards) if shards else "any shards assigned there"] if gids else []
    stopped += ["shard map access"] if "controller" in roles else []
    stopped += ["cross-group transactions"] if "coordinator" in roles else []
    return _listed(stopped)


def _names(groups: Placement) -> str:
    return _listed(each.name for voters in groups.values() for each in voters)


def _listed(items: Iterable[str]) -> str:
    """Join items as `a, b and c`."""
    shown = list(items)
    if len(shown) > NAMES_MAX:
        shown[NAMES_MAX:] = [f"{len(shown) - NAMES_MAX} more"]
    return " and ".join(filter(None, [", ".join(shown[:-1]), shown[-1]]))
