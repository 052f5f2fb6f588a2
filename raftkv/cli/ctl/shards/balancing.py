"""`raftkv-ctl Balance` and `Plan Balance`: measure the shards, plan the moves, and make them one at a time.

Each move is an ordinary MOVE, so the shard map is valid whenever the command stops.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.ctl.shards.balance_plan import GAIN_MIN, TOLERATED, Move, plan_moves
from raftkv.cli.ctl.shards.balance_report import BalanceReport
from raftkv.cli.ctl.shards.command import LoadSample, gaps_of, sample_load, scan_sizes
from raftkv.cli.ctl.shards.migration_wait import MapChanged, wait_for_step
from raftkv.cli.ctl.shards.report import NOTABLE_REQUESTS, load_causes, size_causes
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, exit_code_of
from raftkv.cli.interpreter.command_table import Call, Command, Option, parse_choice
from raftkv.cli.output.forms import Forms
from raftkv.cli.output.results import count, size_text
from raftkv.client.admin.inspection import inspect
from raftkv.client.admin.shard_load import POLL_TIMEOUT_S, Layout, poll_layout
from raftkv.client.settings import parse_seconds
from raftkv.protocol.errors import BadRequest, Denied, RaftKVError, Unavailable
from raftkv.protocol.requests.inspection import InspectSizes

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.inspection import RoomReply

SAMPLE_S_MIN = 3.0
SAMPLE_S_MAX = 20.0
SAMPLE_REQUESTS = 10_000
"""The load is sampled until the groups have this many requests on average, which makes their noise about 1 %."""


_FORMS = Forms(plain=BalanceReport.lines, json=BalanceReport.json)
_MEASURES = ("size", "load")

BY = Option(
    ("--by",),
    "what to even out: bytes, or keys read and written per second",
    partial(parse_choice, choices=_MEASURES),
    "size|load",
    variable=False,
    choices=_MEASURES,
    forms=_FORMS,
)
DURATION = Option(
    ("--duration",), "how long to sample the load", parse_seconds, "SECONDS", "3 to 20, by request rate", variable=False
)


async def plan_balance(session: Session, call: Call) -> BalanceReport:
    """Measure the shards, and return the moves that would even out the groups."""
    by, duration_s = call.get(BY), call.get(DURATION)
    if by is None:
        raise UsageError(f"{call} needs --by size or --by load")
    if duration_s is not None and by != "load":
        raise UsageError(f"{call}: --duration applies only to --by load")
    client, timeout_s = session.controllers(call.options), session.timeout_s(call.options)
    layout = await poll_layout(client, timeout_s)
    if len(layout.config.groups) < 2:
        return BalanceReport(by, layout.config, reason=f"the cluster has {count(len(layout.config.groups), 'group')}")
    if failures := _unsettled(layout):
        return _refusal(by, layout, failures)
    if by == "size":
        return await _plan_by_size(client, layout, timeout_s)
    return await _plan_by_load(client, layout, duration_s, timeout_s)


def _unsettled(layout: Layout) -> dict[int, str]:
    """Return the reason for each shard that its owner doesn't serve."""
    return {
        shard: layout.gap(shard) or "a migration is in progress; `raftkv-ctl Wait` waits for it"
        for shard, gid in enumerate(layout.config.owners)
        if layout.servers.get(shard) != gid
    }


def _refusal(by: str, layout: Layout, failures: dict[int, str]) -> BalanceReport:
    return BalanceReport(by, layout.config, reason="not all shards could be measured", unanswered=gaps_of(failures))


async def _plan_by_size(client: Controllers, layout: Layout, timeout_s: float) -> BalanceReport:
    config = layout.config
    scan = await scan_sizes(client, layout, range(config.shards), timeout_s)
    if scan.failures:
        return _refusal("size", layout, scan.failures)
    weights = [scan.sizes[shard].size_bytes for shard in range(config.shards)]
    moves = plan_moves(config.owners, list(config.groups), weights)
    findings = list(size_causes(scan.sizes, len(config.groups), 1))
    return _explained(BalanceReport("size", config, weights, moves, findings=findings))


async def _plan_by_load(
    client: Controllers, first: Layout, duration_s: float | None, timeout_s: float
) -> BalanceReport:
    config, gids = first.config, list(first.config.groups)
    sample = await sample_load(client, first, 0, duration_s or SAMPLE_S_MIN, timeout_s)
    if duration_s is None and not sample.failures and _requests(sample) >= len(gids) * SAMPLE_S_MIN:
        needed_s = min(SAMPLE_S_MAX, SAMPLE_S_MIN * SAMPLE_REQUESTS * len(gids) / _requests(sample))
        if needed_s > SAMPLE_S_MIN:
            sample = await sample_load(client, first, SAMPLE_S_MIN, needed_s, timeout_s)
    if failures := {**_unsettled(sample.layout), **sample.failures}:
        return _refusal("load", first, failures)
    if _requests(sample) < NOTABLE_REQUESTS * len(gids):
        seen = f"{count(round(_requests(sample)), 'request')} in {sample.duration_s:.3g} s"
        return BalanceReport("load", config, reason=f"the cluster is nearly idle ({seen})")
    weights = [sample.loads[shard].per_s for shard in range(config.shards)]
    moves = plan_moves(config.owners, gids, [per_s * sample.duration_s for per_s in weights], is_sampled=True)
    result = BalanceReport("load", config, weights, moves, findings=load_causes(dict(enumerate(weights)), len(gids), 1))
    if not moves and plan_moves(config.owners, gids, weights):
        return replace(result, reason="the gain could be sampling noise, so try a longer --duration")
    return _explained(result)


def _requests(sample: LoadSample) -> float:
    return sum(load.per_s for load in sample.loads.values()) * sample.duration_s


def _explained(result: BalanceReport) -> BalanceReport:
    if result.moves:
        return result
    busiest = result.busiest(())
    if busiest is None:
        return replace(result, reason="the cluster is empty")
    small_gain = f"swapping shards would gain less than {GAIN_MIN:.0%}"
    return replace(result, reason="the groups are balanced" if busiest <= TOLERATED else small_gain)


async def balance(session: Session, call: Call) -> BalanceReport:
    """Make the planned moves. Raise LocalFailure, which says how many were made, if they can't all be."""
    plan = await plan_balance(session, call)
    client, timeout_s = session.controllers(call.options), session.timeout_s(call.options)
    config_num, again = plan.config.num, f"run `raftkv-ctl Wait`, then `raftkv-ctl Balance --by {plan.by}` again"
    for done, move in enumerate(plan.moves):
        so_far = f"{done} of {count(len(plan.moves), 'move')} finished"
        try:
            with session.on_interrupt(f"{so_far}, and the shard map is valid; to continue, {again}"):
                await _check_step(client, plan, move, config_num, timeout_s)
            with session.on_interrupt(
                f"{so_far}, and shard {move.shard} may still be migrating to group {move.target}; the shard map is "
                f"valid; to continue, {again}"
            ):
                config_num += 1
                if (made_num := await client.move(move.shard, move.target)) != config_num:
                    raise MapChanged(made_num - 1)
                label = f"move {done + 1} of {len(plan.moves)}"
                await wait_for_step(client, label, move.shard, config_num, timeout_s)
        except (LocalFailure, RaftKVError) as error:
            if isinstance(error, Denied) and not done:
                raise
            raise LocalFailure(
                f"Balance: stopped: {error}; {so_far}, and the shard map is valid; to continue, {again}",
                exit_code_of(error),
            ) from None
    return replace(plan, made_num=config_num)


async def _check_step(client: Controllers, plan: BalanceReport, move: Move, config_num: int, timeout_s: float) -> None:
    """Raise LocalFailure unless the shard map is as expected, both groups work, and the destination has room."""
    layout = await poll_layout(client, timeout_s)
    if layout.config.num != config_num:
        raise MapChanged(layout.config.num)
    for gid in (move.source, move.target):
        if gid not in layout.leaders:
            raise LocalFailure(f"group {gid} has no reachable leader", ExitCode.UNAVAILABLE)
    size_bytes = int(plan.weights[move.shard])
    if plan.by != "size":
        scan = await scan_sizes(client, layout, [move.shard], timeout_s)
        if move.shard not in scan.sizes:
            raise LocalFailure(f"no size of shard {move.shard}: {scan.failures.get(move.shard)}", ExitCode.UNAVAILABLE)
        size_bytes = scan.sizes[move.shard].size_bytes
    addresses = [address for address in layout.groups[move.target] if layout.answers.get(address)]
    rooms = await asyncio.gather(*(_room(client, address) for address in addresses))
    for address, room in zip(addresses, rooms, strict=True):
        if room is not None and size_bytes > room["free_bytes"] - room["reserve_bytes"]:
            raise LocalFailure(
                f"shard {move.shard} needs {size_text(size_bytes)}, but the disk of group {move.target} at {address} "
                f"has {size_text(room['free_bytes'])} free, and {size_text(room['reserve_bytes'])} must stay free; "
                "free some space there"
            )
    if (latest_num := (await client.query()).num) != config_num:  # the scan may have taken minutes
        raise MapChanged(latest_num)


async def _room(client: Controllers, address: str) -> RoomReply | None:
    """Return None if the replica doesn't tell. Its leader still pauses a migration that would fill its disk."""
    try:
        room: RoomReply = await inspect(client, address, InspectSizes(), timeout_s=POLL_TIMEOUT_S)
    except (Unavailable, BadRequest):
        return None
    return room


BALANCE = Command(
    "Balance",
    "swap shards to even out size or load",
    balance,
    (),
    (BY, DURATION),
    "Measures the shards, and migrates them one at a time, online. `Plan Balance` previews the moves. Nothing moves\n"
    "if the busiest group is within 10 % of the mean, or the gain is small. A Join or Leave ignores size and load, so\n"
    "run Balance again afterwards.\n"
    "Stops if the shard map changes otherwise, if a destination lacks disk space, or after --timeout without\n"
    "progress. The shard map stays valid, also after Ctrl-C. Exit code 5, without moves, if a shard can't be measured.",
    ("Balance --by size", "Balance --by load --duration 60"),
    writes=True,
    forms=_FORMS,
    topic="Groups and shards",
)
