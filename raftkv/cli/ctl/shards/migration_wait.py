"""Waits for shard migrations to finish: those started by a Join, Leave, Move or Balance, or all of them for Wait.

Waiting only polls the status of the group leaders. Migrations run independently of the client, so interrupting the
wait never undoes anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.ctl.shards.migration_display import Estimates, Tracker
from raftkv.cli.ctl.status.health import MoveHealth
from raftkv.cli.ctl.status.shard_health import move_of
from raftkv.cli.exit_codes import ExitCode, LocalFailure, exit_code_of
from raftkv.cli.output.progress import progress, shows_progress
from raftkv.cli.output.results import count
from raftkv.client.admin.status import UNFORMED, Poller, leaders_of, poll_status
from raftkv.client.tasks import gather_ordered
from raftkv.machines.controller.balance import moves
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.machines.shard_map import ShardMap
    from raftkv.protocol.replies.status import StatusReply

POLL_S = 0.1
POLL_S_MAX = 0.5
POLL_TIMEOUT_S = 2.0
UPGRADE_WAIT_S = 10.0
BAR_STEPS = 1000

WAIT_ADVICE = "the migration continues: `raftkv-ctl Status` shows its progress, `raftkv-ctl Wait` waits for it"
"""The advice for a wait that ends before all shards have migrated."""


class MapChanged(LocalFailure):
    def __init__(self, config_num: int) -> None:
        super().__init__(f"another client has changed the shard map (configuration {config_num})")


class _Poll(NamedTuple):
    """The shards that haven't arrived, the migrations in progress by shard, and what the first shard waits for."""

    waiting: list[int]
    moving: dict[int, MoveHealth]
    reason: str


async def wait_for_change(
    client: Controllers,
    what: str,
    config_num: int,
    outcome: str,
    timeout_s: float,
    shard: int | None = None,
    also: Sequence[int] = (),
) -> None:
    """Wait until every shard that configuration `config_num` reassigned, or only `shard`, is served by its owner.

    The shards in `also` are waited for too.

    Raises LocalFailure after `timeout_s` without progress, or if no controller responds. Its message begins with the
    command (`what`) and with what has succeeded nevertheless (`outcome`).
    """
    try:
        moved = [each for each, _, gid in await moves_of(client, config_num) if gid] if shard is None else [shard]
        await _wait(client, what, sorted({*moved, *also}), timeout_s, f"{outcome}, but ")
    except RaftKVError as error:
        raise LocalFailure(
            f"{what}: {outcome}, but waiting failed: {error}; {WAIT_ADVICE}", exit_code_of(error)
        ) from None


async def wait_for_all(client: Controllers, what: str, timeout_s: float) -> None:
    """Wait until every shard that has an owner is served by it.

    Raises LocalFailure after `timeout_s` without progress, and RaftKVError if no controller responds.
    """
    await _wait(client, what, range((await client.query()).shards), timeout_s, "")


async def wait_for_step(client: Controllers, what: str, shard: int, config_num: int, timeout_s: float) -> None:
    """Wait until the shard that configuration `config_num` moved has arrived, and its source has released it.

    Raises MapChanged at any other configuration, LocalFailure after `timeout_s` without progress, and RaftKVError.
    """
    await _wait(client, what, [shard], timeout_s, "", config_num)


async def wait_for_cluster_version(
    client: Controllers, controllers: Sequence[str], addresses: Sequence[str], timeout_s: float
) -> str | None:
    """Wait until the daemons of new groups have reached the cluster version. Return a warning if they haven't.

    A group serves with a majority, but goes above the floor only when its leader is connected to all replicas. The wait
    ends early if one of the `addresses` doesn't respond.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + min(timeout_s, UPGRADE_WAIT_S)
    while True:
        poller = Poller(client.status_of, min(timeout_s, POLL_TIMEOUT_S))
        of_controllers, of_groups = await gather_ordered(
            [poller.poll_group(client, controllers), poller.poll(addresses)], 2
        )
        poller.raise_refusal()
        answers = of_controllers | of_groups
        members = {address: answer for address, answer in answers.items() if answer and answer["state"] != UNFORMED}
        cluster_versions = {address: answer["level"] for address, answer in members.items()}
        behind = [
            address
            for address in addresses
            if address in cluster_versions and cluster_versions[address] < max(cluster_versions.values())
        ]
        if not behind:
            return None
        if members.keys() >= set(addresses) and loop.time() < deadline_s:
            await asyncio.sleep(POLL_S)
            continue
        reasons = (members[address].get("level_waits_for") for address in behind)
        reason = next(filter(None, reasons), f"{behind[0]} is behind")
        return f"a group has not reached the cluster version yet and will catch up automatically: {reason}"


async def moves_of(client: Controllers, config_num: int) -> Sequence[tuple[int, int, int]]:
    """Return (shard, previous owner, new owner) of each shard that a configuration has reassigned."""
    if config_num == 0:
        return []
    before, after = await client.query(config_num - 1), await client.query(config_num)
    return moves(before.owners, after.owners)


async def _wait(
    client: Controllers, what: str, shards: Sequence[int], timeout_s: float, outcome: str, step_num: int | None = None
) -> None:
    """Wait until the owners in the latest configuration serve the `shards`.

    Raises LocalFailure after `timeout_s` without progress. Its message begins with `what` and `outcome`. `step_num`
    is given by `wait_for_step`.
    """
    if not shards:
        return
    loop = asyncio.get_running_loop()
    deadline_s, seen, pause_s = loop.time() + timeout_s, None, POLL_S
    estimates, tracker = Estimates(client), Tracker()
    with progress(what, BAR_STEPS, counted=False) as show:
        while True:
            latest = await client.query()
            if step_num not in (None, latest.num):
                raise MapChanged(latest.num)
            waiting, moving, reason = await _poll_progress(client, latest, shards, step_num is not None)
            polled_s = loop.time()
            if not waiting:
                return
            if shows_progress():
                await estimates.refresh(latest, waiting, polled_s)
                share, text = tracker.frame(latest, waiting, moving, estimates.by_shard, reason, polled_s)
                show(int(share * BAR_STEPS), text)
            state = (latest.num, waiting, [(shard, moving[shard].size_bytes) for shard in waiting if shard in moving])
            if state != seen:
                deadline_s, seen, pause_s = loop.time() + timeout_s, state, POLL_S
            elif polled_s > deadline_s:
                have = "has" if len(waiting) == 1 else "have"
                stall = f"no progress for {timeout_s:g} s: {reason}"
                left = f"{count(len(waiting), 'shard')} of {len(shards)} {have} not migrated"
                message = stall if step_num else f"{what}: {outcome}{left}; {stall}; {WAIT_ADVICE}"
                raise LocalFailure(message, ExitCode.UNAVAILABLE)
            await asyncio.sleep(pause_s)
            pause_s = min(POLL_S_MAX, 1.5 * pause_s)


async def _poll_progress(client: Controllers, latest: ShardMap, moved: Sequence[int], until_released: bool) -> _Poll:
    """Poll the new owners of the `moved` shards."""
    gids = sorted({latest.owner(shard) for shard in moved if latest.owner(shard)})
    addresses = [address for gid in gids for address in latest.groups[gid]]
    leaders = leaders_of(latest.groups, await poll_status(client, addresses, POLL_TIMEOUT_S))
    leaders = {gid: leader for gid, leader in leaders.items() if leader["gid"] == gid}
    waiting = [
        shard for shard in moved if (gid := latest.owner(shard)) and _shard_state(leaders.get(gid), shard) != "serving"
    ]
    rows = [row for answer in leaders.values() for row in answer.get("migrations", ())]
    moving = {move.shard: move for move in map(move_of, rows) if move.phase != "release"}
    if until_released and not waiting:
        moving = {move.shard: move for move in map(move_of, rows) if move.shard in moved}
        waiting = list(moving)
    return _Poll(waiting, moving, _reason(latest, waiting, moving, leaders))


def _shard_state(leader: StatusReply | None, shard: int) -> str | None:
    return None if leader is None else dict(leader["shards"]).get(shard)


def _reason(
    latest: ShardMap, waiting: Sequence[int], moving: Mapping[int, MoveHealth], leaders: Mapping[int, StatusReply]
) -> str:
    """Return why the first of the `waiting` shards hasn't arrived: `group 2 has no reachable leader`."""
    if not waiting:
        return ""
    shard = waiting[0]
    gid = latest.owner(shard)
    if gid not in leaders:
        return f"group {gid} has no reachable leader"
    if _shard_state(leaders[gid], shard) == "restoring":
        return f"group {gid} is closed while a backup is restored"
    move = moving.get(shard)
    if move is None:
        return f"group {gid} has not started fetching shard {shard}"
    return f"shard {shard} from group {move.source} to {gid}: {move.waits_for or move.slowed_by or move.phase}"
