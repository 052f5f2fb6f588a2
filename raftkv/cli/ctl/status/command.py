"""`raftkv-ctl Status`: polls every replica of the cluster and reports health problems.

It is read-only, and an unresponsive replica never prevents the others from being reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.ctl.nodes.report import refusals, troubles
from raftkv.cli.ctl.status.forms import HEALTH
from raftkv.cli.ctl.status.health import ClusterHealth, MoveHealth, ShardHealth
from raftkv.cli.ctl.status.notices import (
    authentication_of,
    certificates_of,
    client_certificate,
    cluster_versions_of,
    continuous_backup_of,
    disks_of,
    hazards_of,
    note_backups,
    retention_of,
)
from raftkv.cli.ctl.status.past_owners import States, holder_of, states_of, waiting_moves
from raftkv.cli.ctl.status.redundancy import NO_GROUP_JOINED, NO_GROUP_YET, redundancy_warnings, voters_of
from raftkv.cli.ctl.status.replica_health import NO_MAJORITY, replicas_of, view_of
from raftkv.cli.ctl.status.shard_health import estimates_of, moves_of, shards_of
from raftkv.cli.interpreter.command_table import Call, Command, Flag
from raftkv.cli.output.results import Result
from raftkv.client.admin import nodes
from raftkv.client.admin.members import Group, coordinator_groups, members_of
from raftkv.client.admin.past_owners import Past, look_back
from raftkv.client.admin.status import SEE_NODES, STATUS_TIMEOUT_S, Answers, Poller, is_managed, leaders_of, responding
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError, TlsRefused
from raftkv.protocol.transport.channel import OutdatedServer

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import StatusReply


STRICT = Flag(("--strict",), "exit with 5 on warnings, too", variable=False)


async def status(session: Session, call: Call) -> Result:
    """Return the health of the whole cluster."""
    settings, timeout_s = session.settings, session.timeout_s(call.options)
    health = await cluster_health(session.controllers(call.options), settings.controllers, timeout_s)
    expiring = client_certificate(settings.tls_cert, settings.tls_ca)
    return replace(
        health,
        notices=[*expiring, *health.notices],
        warnings=[*expiring, *health.warnings],
        is_strict=call.get(STRICT),
    )


async def cluster_health(client: Controllers, controllers: Sequence[str], timeout_s: float) -> ClusterHealth:
    """Poll every replica, and return the health of the cluster.

    Raises RaftKVError only if no controller responds, or if a group refuses this client.
    """
    problems: list[str] = []
    notices: list[str] = []
    warnings: list[str] = []
    poller = Poller(client.status_of, min(timeout_s, STATUS_TIMEOUT_S))
    outdated: set[str] = set()
    poll = partial(_poll, poller, problems, outdated)
    replicas_in = partial(replicas_of, problems=problems, notices=notices, refusals=poller.refusals, outdated=outdated)
    answers = await poller.poll_group(client, controllers)
    controllers = all_members(_without_former_members(list(answers), answers), answers)
    answers |= await poll([address for address in controllers if address not in answers])
    if not any(answers.values()):
        poller.raise_refusal()
    shard_map: ShardMap | None = None
    try:
        if not _only_wait_for_upgrade(answers):
            shard_map = await client.query()
    except Exception as error:
        if not _is_outage(error) or not any(answers.values()):
            raise
        problems.append(f"the shard map can't be read: {error}")
    replicas = replicas_in("controller", None, controllers, answers)
    views = {Group("controller", "controller", 0, tuple(controllers)): view_of(None, controllers, answers)}
    note_backups(answers, problems, notices)
    continuous_backup = continuous_backup_of(answers, notices, warnings)
    coordinators = coordinators_of(answers)
    bypassed = {gid: (at, own) for each in responding(answers).values() for gid, at, own in each.get("bypassed", ())}
    shards: list[ShardHealth] = []
    moves: list[MoveHealth] = []
    leaders: dict[int, StatusReply] = {}
    if shard_map is not None:
        group_answers = await poll(_addresses_of(shard_map.groups))
        groups = {gid: all_members(addresses, group_answers, gid) for gid, addresses in shard_map.groups.items()}
        unpolled = [address for address in _addresses_of(groups) if address not in group_answers]
        group_answers |= await poll(unpolled)
        for gid in sorted(groups):
            replicas += replicas_in("shardkv", gid, groups[gid], group_answers)
            views[Group(str(gid), "shardkv", gid, tuple(groups[gid]))] = view_of(gid, groups[gid], group_answers)
        leaders = {gid: leader for gid, leader in leaders_of(groups, group_answers).items() if leader["gid"] == gid}
        moves = moves_of(leaders, problems)
        past = await _past_owners(client, shard_map, leaders, moves, problems)
        left = {gid: past.addresses[gid] for gid in past.addresses if gid not in shard_map.groups}
        left |= {gid: (*joined, *own) for gid, (joined, own) in bypassed.items() if gid in left}
        unpolled = [address for address in _addresses_of(left) if address not in group_answers]
        group_answers |= await poll(unpolled)
        answers |= group_answers
        states = states_of({**groups, **left}, group_answers)
        needed = {holder_of(shard, past, states) for shard in past.owners} | {move.source for move in moves}
        for gid in [gid for gid in left if gid in needed]:
            replicas += replicas_in("shardkv", gid, left[gid], group_answers, has_left=True)
        moves += waiting_moves(shard_map, past, states, leaders, moves, problems)
        _advise_on_joins(shard_map, states, notices)
        estimates = estimates_of(group_answers)
        moves = [replace(move, estimated_bytes=estimates.get(move.shard)) for move in moves]
        moves.sort(key=lambda move: (move.shard, move.config_number))
        shards = shards_of(shard_map, leaders, moves, problems)
    coordinator_answers = await poll(_addresses_of(coordinators))
    coordinators = {gid: tuple(all_members(at, coordinator_answers)) for gid, at in coordinators.items()}
    coordinator_answers |= await poll([at for at in _addresses_of(coordinators) if at not in coordinator_answers])
    answers |= coordinator_answers
    for group in coordinator_groups(coordinators):
        replicas += replicas_in("coordinator", None, group.addresses, coordinator_answers, coordinator_gid=group.gid)
        views[group] = view_of(None, group.addresses, coordinator_answers)
    expiring = certificates_of(answers)
    placement = {each: voters_of(each, view) for each, view in views.items()}
    warnings += expiring + redundancy_warnings(placement, shard_map) + retention_of(leaders.values())
    warnings += hazards_of(answers)
    warnings += [
        f"group {gid} joined with {', '.join(joined)}, but responds only at its own addresses; unless those it joined "
        f"with are for other clients, correct them with `raftkv-ctl Join {gid}:{','.join(own)}`"
        for gid, (joined, own) in bypassed.items()
        if shard_map is not None and shard_map.groups.get(gid) == tuple(own)
    ]
    if shard_map is not None and not shard_map.groups:
        warnings.append(NO_GROUP_YET if is_managed(answers) else NO_GROUP_JOINED)
    notices += expiring
    notices += cluster_versions_of(answers, len(replicas), problems, warnings)
    mode, lines = authentication_of({replica.address: answers.get(replica.address) for replica in replicas})
    if not is_managed(answers):
        warnings += disks_of(answers)
    elif shard_map is not None:
        await _note_nodes(client, problems, notices, warnings)
        lines += [SEE_NODES] if problems else []
    number = shard_map.num if shard_map else None
    return ClusterHealth(
        number, replicas, shards, moves, problems, notices + lines, mode, warnings, continuous_backup=continuous_backup
    )


def _only_wait_for_upgrade(answers: dict[str, StatusReply | None]) -> bool:
    """Whether older daemons keep every responding controller from serving, so that a query would only time out."""
    replies = responding(answers).values()
    return bool(replies) and all("version" in dict(reply["not_ready"]) for reply in replies)


def _advise_on_joins(shard_map: ShardMap, states: States, notices: list[str]) -> None:
    """Replace the pointer to disaster recovery for an unresponsive group while other groups serve all shards."""
    served = {shard for held in states.values() for shard, state in held.items() if state == "serving"}
    for gid in shard_map.groups:
        pointer = f"group {gid}: {NO_MAJORITY.format('the replicas')}"
        if gid not in states and len(served) == shard_map.shards and pointer in notices:
            notices[notices.index(pointer)] = (
                f"group {gid}: it has no shard yet; start its replicas, correct its addresses with "
                f"`raftkv-ctl Join {gid}:ADDR,…`, or cancel its Join with `raftkv-ctl Leave {gid}`"
            )


async def _note_nodes(client: Controllers, problems: list[str], notices: list[str], warnings: list[str]) -> None:
    """Add what only the nodes know: why a daemon is down, which ones keep failing, and what ails a machine."""
    try:
        async with asyncio.timeout(STATUS_TIMEOUT_S):
            overview = await nodes.overview(client)
    except (RaftKVError, TimeoutError):
        return
    problems += refusals(overview)
    for node in overview.nodes:
        warnings += [f"node {node.node}: {text}" for text in troubles(node)]
        if node.state == "silent":
            warnings.append(f"node {node.node} does not report to the controllers")
        for replica in node.replicas:
            if replica.problem and (replica.is_failing or replica.state == "down"):
                text = f"{replica.group}: the replica at {replica.address}: {replica.problem}"
                (problems if replica.is_failing else notices).append(text)


async def _poll(
    poller: Poller, problems: list[str], outdated: set[str], addresses: Sequence[str]
) -> dict[str, StatusReply | None]:
    """Poll the addresses. Add a problem for each daemon that runs, but fails the TLS handshake or is `outdated`."""
    answers = await poller.poll(addresses)
    errors = poller.handshake_errors.values()
    problems += [str(error) for error in errors if isinstance(error, TlsRefused | OutdatedServer)]
    outdated.update(error.address for error in errors if isinstance(error, OutdatedServer))
    poller.handshake_errors.clear()
    return answers


def coordinators_of(answers: Answers) -> dict[int, tuple[str, ...]]:
    """Return the addresses of each coordinator group, according to the controller with the highest applied index."""
    known = [answer for answer in answers.values() if answer and answer.get("coordinators")]
    latest = max(known, key=lambda answer: int(answer.get("applied_index", 0)), default=None)
    return {} if latest is None else {int(gid): tuple(addresses) for gid, addresses in latest["coordinators"]}


def all_members(given: Sequence[str], answers: Answers, gid: int | None = None) -> list[str]:
    """Return the `given` addresses of a group's replicas, followed by those of the other members that they report.

    Replicas of another group than `gid` are ignored. A replica may have several addresses: the one that it reports for
    itself decides whether it is already in the list.
    """
    replies = [answer for address in given if (answer := answers.get(address)) and gid in (None, answer["gid"])]
    known = {*given, *(str(answer["address"]) for answer in replies)}
    named = dict.fromkeys(member.address for answer in replies for member in members_of(answer).members)
    return [*given, *(address for address in named if address not in known)]


def _without_former_members(given: Sequence[str], answers: Answers) -> list[str]:
    """Return the `given` addresses, except those that neither respond nor belong to a reported member."""
    named = {member.address for answer in answers.values() if answer for member in members_of(answer).members}
    return [address for address in given if not named or answers.get(address) or address in named]


def _addresses_of(groups: Mapping[int, Sequence[str]]) -> list[str]:
    """Return the addresses of all groups, each once."""
    return list(dict.fromkeys(address for addresses in groups.values() for address in addresses))


async def _past_owners(
    client: Controllers,
    shard_map: ShardMap,
    leaders: Mapping[int, StatusReply],
    moves: Sequence[MoveHealth],
    problems: list[str],
) -> Past:
    """Find the former owners of the shards that haven't arrived: groups that have left may still hold them.

    These are the shards that their owner neither serves nor is fetching, and those that migrate from a group that has
    left. If the earlier configurations can't be read, that is added to `problems`.
    """
    coming = {(move.shard, move.target) for move in moves if move.phase != "release"}
    from_elsewhere = {move.shard for move in moves if move.source not in shard_map.groups}
    serving = {
        (shard, gid) for gid, leader in leaders.items() for shard, state in leader["shards"] if state == "serving"
    }
    settled = {*coming, *serving}
    shards = [
        shard
        for shard, gid in enumerate(shard_map.owners)
        if gid and (shard in from_elsewhere or (shard, gid) not in settled)
    ]
    if not shards:
        return Past()
    try:
        return await look_back(client, shard_map, shards)
    except Exception as error:
        if not _is_outage(error):
            raise
        problems.append(f"the earlier configurations can't be read, so groups that have left are not shown: {error}")
        return Past()


def _is_outage(error: Exception) -> bool:
    """Return whether an error is a cluster or network failure. Bugs and authorization errors must propagate."""
    return isinstance(error, RaftKVError | OSError | TimeoutError) and not isinstance(error, NotAuthenticated | Denied)


STATUS = Command(
    "Status",
    "print replica, shard and migration health",
    status,
    options=(STRICT,),
    details=(
        "Shows leaders, terms, commit and applied indexes, and lag. Exit code 5 if anything is unhealthy.\n"
        "Warns if losing one replica, host or zone would cost a group its quorum, if no group has joined, if a\n"
        "certificate expires soon, and if the continuous backup is more than five minutes behind."
    ),
    examples=("Status", "Status --strict", "Status -o json"),
    forms=HEALTH,
    aliases=("health",),
    topic="Monitoring",
)
