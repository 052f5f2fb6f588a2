"""`raftkv-ctl Scale`: sets the number of shard groups, or raises the number of replicas."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_number
from raftkv.cli.ctl.nodes.waiting import NO_WAIT, UNKNOWN, WAIT_HELP, wait_until
from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, Option, parse_count
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Nothing, Result, count, size_text
from raftkv.client.admin import nodes as sdk
from raftkv.machines.nodes.operations import check_replicas

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.nodes import Overview


async def scale(session: Session, call: Call) -> Result:
    if (replicas := _replicas_of(call)) is not None:
        return await _raise_replicas(session, call, replicas)
    groups = parse_number("GROUPS", call.words[0])
    if groups < 1:
        raise UsageError(f"{call}: a cluster needs at least one group")
    with session.on_interrupt(UNKNOWN):
        await sdk.scale(session.controllers(call.options), groups)

    def is_done(overview: Overview) -> bool:
        if overview.policy.groups != groups:
            raise LocalFailure(f"{call}: another client has changed the scale to {overview.policy.groups}")
        return overview.is_scaled

    if not call.get(NO_WAIT):
        await wait_until(session, call, is_done)
    return Done({"groups": groups})


def _replicas_of(call: Call) -> int | None:
    replicas = call.get(REPLICAS)
    if bool(call.words) == (replicas is not None):
        raise UsageError("Scale: specify either GROUPS or --replicas N")
    return replicas


async def preview_replicas(session: Session, call: Call) -> Result:
    """Say what will be copied, before the user confirms it."""
    replicas, overview = _replicas_of(call), await sdk.overview(session.controllers(call.options))
    assert replicas is not None
    check_replicas(replicas, overview.policy.replicas)
    sizes = (each.size_bytes for node in overview.nodes for each in node.replicas if each.state == "leader")
    if added := replicas - overview.policy.replicas:
        note(
            f"{session.settings.program}: {count(len(overview.groups), 'group')}, including the controllers and the "
            f"coordinators, each get {added} more replicas; that copies about {size_text(added * sum(sizes))}"
        )
    return Nothing()


async def _raise_replicas(session: Session, call: Call, replicas: int) -> Result:
    with session.on_interrupt(UNKNOWN):
        await sdk.raise_replicas(session.controllers(call.options), replicas)
    if not call.get(NO_WAIT):
        await wait_until(session, call, lambda overview: all(each.healthy >= replicas for each in overview.groups))
    return Done({"replicas": replicas})


REPLICAS = Option(
    ("--replicas",),
    "replicas per group: 3, 5 or 7; prompts on a terminal, otherwise requires --yes",
    parse_count,
    "N",
    variable=False,
    danger="the number of replicas can never be lowered again",
    preview=preview_replicas,
)
YES = Flag(("--yes",), "skip the confirmation prompt of --replicas", variable=False)


SCALE = Command(
    "Scale",
    "set the number of shard groups or replicas",
    scale,
    (Argument("GROUPS", required=False),),
    (
        REPLICAS,
        YES,
        NO_WAIT,
    ),
    "GROUPS adds or removes groups, and migrates shards online. --replicas gives every group more replicas, also\n"
    f"the controllers and the coordinators. Refused if the replicas or the data don't fit.\n{WAIT_HELP}",
    ("Scale 4", "Scale --replicas 5"),
    writes=True,
    topic="Nodes",
)
