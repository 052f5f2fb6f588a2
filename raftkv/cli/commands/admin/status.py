"""`raftkv-ctl Status`: polls every replica of the cluster and reports health problems.

It is read-only, and an unresponsive replica never prevents the others from being reported.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from raftkv.cli.commands.admin.members import admission_text, mistake_text, plan_text
from raftkv.cli.commands.admin.past_owners import holder_of, states_of, waiting_moves
from raftkv.cli.output.results import ClusterHealth, MoveHealth, ReplicaHealth, ShardHealth
from raftkv.client.members import UNFORMED, Answer, Members, View, members_of, refused_at
from raftkv.client.past_owners import Past, look_back
from raftkv.protocol.certificates import Expiry, expiry_of
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError, TlsRefused
from raftkv.protocol.pem_files import PemSource
from raftkv.protocol.restores import CLOSED

if TYPE_CHECKING:
    from raftkv.client.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap

REPLICA_TIMEOUT_S = 3.0
"""How long one replica may take to answer before it counts as down."""

SILENT_S_MAX = 2.0
"""How long a leader may hear nothing from a replica before `Status` reports that as a problem.

Normally it hears each replica some ten times a second.
"""
BEHIND_S_MAX = 10.0
"""How long a leader may see a replica lack committed entries before `Status` reports that as a problem.

Replicas also report it themselves, and sooner, except those of release 0.2.0 and before.
"""
RESTORING = f"{CLOSED}: after a break the same `raftkv-ctl Restore` goes on, and `Restore --cancel` gives it up"


async def cluster_health(client: Controllers, controllers: Sequence[str], timeout_s: float) -> ClusterHealth:
    """Ask every replica of the cluster how it is, and return the health of the whole.

    Raises RaftKVError only if no controller answers at all, or if a group refuses this client.
    """
    problems: list[str] = []
    notices: list[str] = []
    refused: dict[str, RaftKVError] = {}
    ask_all = partial(ask, client, timeout_s=min(timeout_s, REPLICA_TIMEOUT_S), tls_refusals=problems, refused=refused)
    replicas_in = partial(replicas_of, problems=problems, notices=notices, refused=refused)
    answers = await ask_all(controllers)
    controllers = all_members(without_left(controllers, answers), answers)
    answers |= await ask_all([address for address in controllers if address not in answers])
    if refused and not any(answers.values()):
        raise next(iter(refused.values()))
    try:
        shard_map: ShardMap | None = await client.query()
    except Exception as error:
        if not _is_refusal(error) or not any(answers.values()):
            raise
        shard_map = None
        problems.append(f"the shard map can't be read: {error}")
    replicas = replicas_in("controller", None, controllers, answers)
    note_backups(answers, problems, notices)
    coordinators = coordinators_of(answers)
    shards: list[ShardHealth] = []
    moves: list[MoveHealth] = []
    if shard_map is not None:
        group_answers = await ask_all(addresses_of(shard_map.groups))
        groups = {gid: all_members(addresses, group_answers, gid) for gid, addresses in shard_map.groups.items()}
        unasked = [address for address in addresses_of(groups) if address not in group_answers]
        group_answers |= await ask_all(unasked)
        for gid in sorted(groups):
            replicas += replicas_in("shardkv", gid, groups[gid], group_answers)
        leaders = leaders_of(groups, group_answers)
        moves = moves_of(leaders, problems)
        past = await _past(client, shard_map, leaders, moves, problems)
        left = {gid: past.addresses[gid] for gid in past.addresses if gid not in shard_map.groups}
        unasked = [address for address in addresses_of(left) if address not in group_answers]
        group_answers |= await ask_all(unasked)
        answers |= group_answers
        states = states_of({**groups, **left}, group_answers)
        needed = {holder_of(shard, past, states) for shard in past.owners} | {move.source for move in moves}
        for gid in [gid for gid in left if gid in needed]:
            replicas += replicas_in("shardkv", gid, left[gid], group_answers, has_left=True)
        moves += waiting_moves(shard_map, past, states, leaders, moves, problems)
        moves.sort(key=lambda move: (move.shard, move.config_number))
        shards = shards_of(shard_map, leaders, moves, problems)
    for gid, registered in sorted(coordinators.items()):
        coordinator_answers = await ask_all(registered)
        known = all_members(registered, coordinator_answers)
        unasked = [address for address in known if address not in coordinator_answers]
        coordinator_answers |= await ask_all(unasked)
        answers |= coordinator_answers
        label = "coordinator" if len(coordinators) == 1 else f"coordinator-{gid}"
        replicas += replicas_in("coordinator", None, known, coordinator_answers, operators_name=label)
    notices += certificates_of(answers)
    notices += levels_of(answers, len(replicas), problems)
    mode, lines = authentication_of({replica.address: answers.get(replica.address) for replica in replicas})
    return ClusterHealth(shard_map.num if shard_map else None, replicas, shards, moves, problems, notices + lines, mode)


def authentication_of(answers: Mapping[str, Answer | None]) -> tuple[str, list[str]]:
    """Return the authentication mode, and a line on it and on the replicas that lack the key or the user table.

    There is no line if the mode is off and the replicas agree.
    """
    said = {address: answer for address, answer in answers.items() if answer and answer["state"] != UNFORMED}
    auth = {address: answer.get("auth", {}) for address, answer in said.items()}  # earlier releases have none
    newest: Answer = max(auth.values(), key=lambda each: int(each.get("table", 0)), default={})
    mode, table = str(newest.get("mode", "off")), newest.get("table", 0)
    keys = [set(each["keys"]) for each in auth.values() if each.get("keys")]
    wrong = {
        "no cluster key": [at for at, each in auth.items() if not each.get("keys") and (keys or mode != "off")],
        f"user table older than #{table}": [at for at, each in auth.items() if each.get("table", 0) < table],
        "user table not confirmed since the restart": [
            at for at, each in auth.items() if each.get("keys") and not each["ready"]
        ],
    }
    parts = [f"{what} at {', '.join(addresses)}" for what, addresses in wrong.items() if addresses]
    if keys and not set.intersection(*keys):
        parts.append("the daemons have no cluster key in common")
    return mode, ["; ".join([f"authentication: {mode}", *parts])] if parts or mode != "off" else []


def note_backups(answers: Mapping[str, Answer | None], problems: list[str], notices: list[str]) -> None:
    """Add what the controllers' `answers` say of the last backup, and of a restore that is under way."""
    leader = View({address: answer for address, answer in answers.items() if answer}).leader or {}
    if leader.get("restoring"):
        problems.append(RESTORING)
    if leader.get("backup_age_ms") is not None:
        hours, minutes = divmod(leader["backup_age_ms"] // 60_000, 60)
        notices.append(f"the last backup is {hours} h {minutes} min old")


def certificates_of(answers: Mapping[str, Answer | None]) -> list[str]:
    """Return a notice for each TLS certificate that expires soon, with the daemons that use it."""
    users: dict[Expiry, list[str]] = {}
    for address, answer in answers.items():
        if answer and "certificate_expiry" in answer:
            users.setdefault(Expiry(*answer["certificate_expiry"]), []).append(address)
    return [
        f"{', '.join(addresses)}: {warning}; renew it, and restart the daemons one at a time"
        for expiry, addresses in sorted(users.items())
        if (warning := expiry.warning(time.time()))
    ]


def client_certificate(cert: PemSource | None, ca: PemSource | None) -> list[str]:
    """Return a notice if this client's own TLS certificate, in the file `cert`, expires soon."""
    if not cert or not ca:
        return []
    try:
        warning = expiry_of(cert, ca).warning(time.time())
    except ValueError as error:
        return [f"this client: the expiry date of --tls-cert {cert} can't be read: {error}"]
    return [f"this client: {warning}; renew it"] if warning else []


def levels_of(answers: Mapping[str, Answer | None], daemons: int, problems: list[str]) -> list[str]:
    """Return notices on the cluster's level: the commands, limits and formats that all daemons know.

    There is a line for each group that can't go to that level yet, and one if a higher level is possible. Daemons that
    are too old for the cluster's level are added to `problems`.
    """
    said = [answer for answer in answers.values() if answer]
    known = [answer["levels"] for answer in said if "levels" in answer]  # release 0.1.0 says nothing of them
    levels = max(known, key=len, default=[""])
    ordered = max((int(answer.get("level", 0)) for answer in said if answer.get("role") == "controller"), default=0)
    for answer in said:
        if len(answer.get("levels", [""])) <= ordered:
            problems.append(
                f"{answer['address']} runs release {answer['version']}, and the cluster is at level {ordered}: "
                f"restart it with release {levels[ordered]} or a later one"
            )
    lines = [f"the level waits: {answer['level_waits_for']}" for answer in said if answer.get("level_waits_for")]
    if ordered < len(levels) - 1:
        knowing = sum(len(each) == len(levels) for each in known)
        lines.append(
            f"level {len(levels) - 1} is waiting: {knowing} of {daemons} daemons run release {levels[-1]} or a later "
            "one; `raftkv-ctl Upgrade` goes there when all do"
        )
    return lines


def coordinators_of(answers: Mapping[str, Answer | None]) -> dict[int, tuple[str, ...]]:
    """Return the addresses of each group of coordinators. Of the controllers' `answers`, the one that has applied the
    most of its log counts."""
    known = [answer for answer in answers.values() if answer and answer.get("coordinators")]
    latest = max(known, key=lambda answer: int(answer.get("applied_index", 0)), default=None)
    return {} if latest is None else {int(gid): tuple(addresses) for gid, addresses in latest["coordinators"]}


def all_members(given: Sequence[str], answers: Mapping[str, Answer | None], gid: int | None = None) -> list[str]:
    """Return the `given` addresses of a group's replicas, and those of members that are missing there.

    Those who answer there name all members, unless they belong to another group than `gid`. The same replica may be
    known under several addresses: the one that it reports for itself decides whether it is new.
    """
    said = [answer for address in given if (answer := answers.get(address)) and gid in (None, answer["gid"])]
    known = {*given, *(str(answer["address"]) for answer in said)}
    named = dict.fromkeys(member.address for answer in said for member in members_of(answer).members)
    return [*given, *(address for address in named if address not in known)]


def without_left(given: Sequence[str], answers: Mapping[str, Answer | None]) -> list[str]:
    """Return the `given` addresses without those that members have left: nobody answers there or names them."""
    named = {member.address for answer in answers.values() if answer for member in members_of(answer).members}
    return [address for address in given if not named or answers.get(address) or address in named]


def addresses_of(groups: Mapping[int, Sequence[str]]) -> list[str]:
    """Return the addresses of all groups, each once."""
    return list(dict.fromkeys(address for addresses in groups.values() for address in addresses))


async def _past(
    client: Controllers,
    shard_map: ShardMap,
    leaders: Mapping[int, Answer],
    moves: Sequence[MoveHealth],
    problems: list[str],
) -> Past:
    """Find out who had the shards that haven't arrived: groups that have left the map may still hold them.

    These are the shards that their owner neither serves nor is fetching, and those that come from a group that has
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
        if not _is_refusal(error):
            raise
        problems.append(f"the earlier configurations can't be read, so groups that have left are not shown: {error}")
        return Past()


async def ask(
    client: Controllers,
    addresses: Sequence[str],
    timeout_s: float,
    tls_refusals: list[str] | None = None,
    refused: dict[str, RaftKVError] | None = None,
    request: Callable[[str], Awaitable[Answer]] | None = None,
) -> dict[str, Answer | None]:
    """Ask the daemons at all addresses at once for their status, or send them another `request`.

    The answer is None if a daemon fails, can't be reached, or takes longer than `timeout_s`. The reasons of failed
    TLS handshakes are added to `tls_refusals`: such a daemon runs, and a restart alone won't help. NotAuthenticated and
    Denied are added to `refused` if that is given, and raised otherwise.
    """
    errors: dict[str, RaftKVError] = {} if refused is None else refused

    async def one(address: str) -> Answer | None:
        try:
            async with asyncio.timeout(timeout_s):
                return await (request or client.status_of)(address)
        except (NotAuthenticated, Denied) as error:
            errors[address] = refused_at(address, error)
            return None
        except Exception as error:
            if not _is_refusal(error):
                raise
            if tls_refusals is not None and isinstance(error, TlsRefused):
                tls_refusals.append(str(error))
            return None

    answers = await asyncio.gather(*(one(address) for address in addresses))
    if errors and refused is None:
        raise next(iter(errors.values()))
    return dict(zip(addresses, answers, strict=True))


def _is_refusal(error: Exception) -> bool:
    """Return whether an error is the cluster's or the network's. A bug must surface, and so must a refused client."""
    return isinstance(error, RaftKVError | OSError | TimeoutError) and not isinstance(error, NotAuthenticated | Denied)


def replicas_of(
    role: str,
    gid: int | None,
    addresses: Sequence[str],
    answers: Mapping[str, Answer | None],
    problems: list[str],
    notices: list[str],
    *,
    has_left: bool = False,
    operators_name: str = "",
    refused: Mapping[str, RaftKVError] | None = None,
) -> list[ReplicaHealth]:
    """Return the health of each replica of one Raft group, and add what is wrong to `problems`.

    A change of members that is under way is added to `notices`. Operators call the group `operators_name`, by default
    its gid or role. An address where a member once lived, and where nobody answers, is left out.

    `refused` has the errors of the daemons that refuse this client. One is raised unless the group's leader accepts the
    client, which shows that the replica is at fault.
    """
    name = f"group {gid}" if gid is not None else f"the {role}s"
    if has_left:
        name += ", which has left"
    operators_name = operators_name or (role if gid is None else str(gid))
    own = {
        address: answer for address in addresses if (answer := answers.get(address)) and gid in (None, answer["gid"])
    }
    view = View(own)
    leader, members = view.leader, view.members
    places = {} if members is None else {member.address: member.place for member in members.members}
    waiting = view.waiting
    replicas = []
    for address in addresses:
        answer, change = answers.get(address), _change_of(address, members)
        if answer is None:
            if members is not None and members.index >= 0 and address not in places:
                continue
            refusal = (refused or {}).get(address)
            if refusal is not None and leader is None:
                raise refusal
            if refusal is not None:
                problems.append(f"{name}: a replica has an old user table or another cluster key: {refusal}")
            elif change != "leaves":
                advice = ""
                if change == "joins":
                    command = f"raftkv-ctl Remove {operators_name}/{places[address]}"
                    advice = f"; start it again, or end the change with `{command}`"
                problems.append(f"{name}: the replica at {address} is down{advice}")
            state = "down" if refusal is None else "refuses"
            replicas.append(
                ReplicaHealth(role, gid, places.get(address), address, state, has_left=has_left, change=change)
            )
            continue
        if gid is not None and answer["gid"] != gid:
            problems.append(f"{name}: {address} is a replica of group {answer['gid']}")
        doubles = [f"{name}: {double}" for double in answer.get("doubles", ())]
        problems += [double for double in doubles if double not in problems]
        if (foreign := answer.get("foreign")) is not None and f"{name}: {foreign}" not in problems:
            problems.append(f"{name}: {foreign}")
        if answer["state"] == UNFORMED and address not in waiting:
            waits_for = ", ".join(str(peer) for peer in answer.get("waits_for", ())) or "the others"
            reason = answer.get("admission") or f"it waits for {waits_for}"
            is_alone = all(each["state"] == UNFORMED for each in own.values()) and len(own) < len(addresses)
            if answer.get("admission") and is_alone:  # what it was told while others answered is no way any more
                reason = "its directory is empty, and no replica with the group's data answers that could admit it"
            problems.append(f"{name}: the replica at {address} is no member; {reason}")
        hung = dict(answer.get("not_ready", ())).get("disk")
        if hung is not None:
            problems.append(f"{name}: the replica at {address}: {hung}")
        applied_index = answer.get("applied_index")
        lag = None
        if leader is not None and applied_index is not None:
            lag = max(0, leader["commit_index"] - applied_index)
        replicas.append(
            ReplicaHealth(
                role,
                gid,
                answer["replica"],
                address,
                answer["state"],
                answer["term"],
                answer.get("commit_index"),
                applied_index,
                lag,
                has_left,
                change,
                answer.get("code") or None,
            )
        )
    if members is not None:
        if members.plan is not None:
            notices.append(f"{name}: {plan_text(operators_name, members)}")
        for address, place in waiting.items():
            text = f"{name}: {admission_text(operators_name, place, address, view)}"
            is_needed = any(view.answer_of(member) is None for member in members.at(place))
            (problems if is_needed else notices).append(text)
            if address not in view.answers:
                replicas.append(ReplicaHealth(role, gid, place, address, UNFORMED, has_left=has_left))
        notices += [f"{name}: {mistake_text(address)}" for address in view.mistaken]
        for member in members.members:
            other = own.get(member.address)
            if other is not None and other["replica"] != member.place and view.answer_of(member) is None:
                problems.append(
                    f"{name}: {operators_name}/{member.place} is down: the daemon at {member.address} was started with "
                    f"--id {other['replica']}"
                )
    if leader is None:
        problems.append(f"{name}: no leader")
        if _lacks_majority(view):
            notices.append(f"{name}: no majority; restart the replicas, or see docs/recovery.md")
    else:
        problems += [f"{name}: {problem}" for problem in _behind(leader, view)]
    return replicas


def _lacks_majority(view: View) -> bool:
    """Return whether too few voters respond with their data to elect a leader. A group that bootstraps has no data."""
    members = view.members
    if members is None:
        return True
    if all(answer["state"] == UNFORMED for answer in view.answers.values()):
        return any(answer.get("admission") for answer in view.answers.values())
    answers = [view.answer_of(member) for member in members.members if member.votes]
    return sum(answer is not None and answer["state"] != UNFORMED for answer in answers) < members.quorum


def _change_of(address: str, members: Members | None) -> str | None:
    """Return whether the member at this address `joins` or `leaves` its group; None if it does neither."""
    if members is None or members.plan is None:
        return None
    changes = {members.plan.leaves: "leaves", members.plan.joins: "joins"}
    at_address = [changes.get(member.number) for member in members.members if member.address == address]
    return "joins" if "joins" in at_address else next(iter(at_address), None)


def _behind(leader: Answer, view: View) -> list[str]:
    """Return a problem for each replica that its leader doesn't hear, or that stays behind.

    Left out are replicas that don't answer this client, because they count as down anyway, and those that join or leave
    just now.
    """
    found = []
    members = members_of(leader)
    for row in leader.get("peers", {}).values():
        address = str(row["addr"])
        member = next((member for member in members.members if member.address == address), None)
        answer = None if member is None else view.answer_of(member)
        if answer is None or _change_of(address, members) is not None:
            continue
        lag = leader["commit_index"] - answer.get("applied_index", 0)
        silent_s, behind_s = row["last_heard_ms_ago"] / 1000, row.get("behind_ms", 0) / 1000  # 0.1.0 doesn't say
        if silent_s > SILENT_S_MAX:
            found.append(f"the leader hasn't heard the replica at {address} for {silent_s:.0f} s; its log may say why")
        elif behind_s > BEHIND_S_MAX:
            found.append(f"the replica at {address} has lacked what is committed for {behind_s:.0f} s")
        elif lag > 0 and (row.get("state") == "snapshot" or "caught_up" in dict(answer.get("not_ready", ()))):
            found.append(f"the replica at {address} is catching up, {lag} entries behind; stop no other replica yet")
    return found


def leaders_of(groups: Mapping[int, Sequence[str]], answers: Mapping[str, Answer | None]) -> dict[int, Answer]:
    """Return the status of each group's leader, by gid.

    If several replicas call themselves leader, the highest term counts.
    """
    leaders: dict[int, Answer] = {}
    for gid, addresses in groups.items():
        leading = [answer for address in addresses if (answer := answers.get(address)) and answer["state"] == "leader"]
        if leading:
            leaders[gid] = max(leading, key=lambda answer: int(answer["term"]))
    return leaders


def moves_of(leaders: Mapping[int, Answer], problems: list[str]) -> list[MoveHealth]:
    """Return the moves of shards that the groups' leaders report, sorted by shard.

    Those that are blocked are added to `problems`.
    """
    moves = [
        MoveHealth(
            int(move["shard"]),
            int(move["from"]),
            int(move["to"]),
            int(move["config_num"]),
            str(move["phase"]),
            int(move["bytes"]),
            float(move["age_s"]),
            None if move["waits_for"] is None else str(move["waits_for"]),
            None if move.get("slowed_by") is None else str(move["slowed_by"]),  # an older daemon doesn't say
        )
        for answer in leaders.values()
        for move in answer.get("migrations", ())
    ]
    moves.sort(key=lambda move: (move.shard, move.config_number))
    for move in moves:
        if move.waits_for is not None:
            what = "the release of shard" if move.phase == "release" else "shard"
            source = "" if move.source < 0 else f"from group {move.source} "
            problems.append(f"{what} {move.shard}, on its way {source}to group {move.target}, waits: {move.waits_for}")
    return moves


def shards_of(
    shard_map: ShardMap, leaders: Mapping[int, Answer], moves: Sequence[MoveHealth], problems: list[str]
) -> list[ShardHealth]:
    """Return the owner of each shard and the shard's state there, and add what is wrong to `problems`.

    A shard that is being copied is no problem, because its source serves it. A shard whose move is blocked is in
    `problems` already.
    """
    moving = {(move.shard, move.target): move.phase for move in moves if move.phase != "release"}
    states = {gid: {int(shard): str(state).lower() for shard, state in each["shards"]} for gid, each in leaders.items()}
    shards = []
    for shard, gid in enumerate(shard_map.owners):
        if gid == 0:
            state = "no owner"
            if shard_map.groups:
                problems.append(f"shard {shard} has no owner")
        elif (shard, gid) in moving:
            state = "waiting" if moving[shard, gid] == "waiting" else "arriving"
        elif gid not in states:
            state = "unknown"
        else:
            state = states[gid].get(shard, "absent")
            if state != "serving" and not (state == "restoring" and RESTORING in problems):
                problems.append(f"shard {shard} is {state} at its owner, group {gid}")
        shards.append(ShardHealth(shard, gid, state))
    return shards
