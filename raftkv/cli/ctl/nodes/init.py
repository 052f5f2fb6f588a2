"""`raftkv-ctl Init`: creates a cluster on the nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.nodes.waiting import wait_until
from raftkv.cli.ctl.retain import RETAIN_HINT
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.command_table import Call, Command, Flag, Option, parse_count
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Result
from raftkv.client.admin import nodes as sdk
from raftkv.protocol.errors import Unavailable

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.nodes import Overview


GROUPS = Option(("--groups",), "number of shard groups", parse_count, "N", "one per three nodes", variable=False)
REPLICAS = Option(("--replicas",), "replicas per group: 1, 3, 5 or 7", parse_count, "N", "3", variable=False)
SHARDS = Option(("--shards",), "number of shards", parse_count, "N", "32", variable=False)
IF_NEEDED = Flag(("--if-needed",), "succeed, and change nothing, if the cluster exists", variable=False)


async def init(session: Session, call: Call) -> Result:
    client = session.controllers(call.options)
    wanted = {"groups": call.get(GROUPS), "replicas": call.get(REPLICAS), "shards": call.get(SHARDS)}
    given = {name: number for name, number in wanted.items() if number is not None}
    try:
        with (
            session.on_interrupt("run the same command again to resume"),
            progress("Init", None, counted=False) as show,
        ):
            show(0, "starting the controllers")
            await sdk.initialize(client, **given)
    except sdk.AlreadyInitialized as error:
        actual, has_groups = await _creation_of(session, call)
        differing = [f"--{name} {actual[name]}" for name in given if actual.get(name, given[name]) != given[name]]
        if has_groups or differing:
            if not call.get(IF_NEEDED):
                raise LocalFailure(f"Init: {error}; nothing was changed; `raftkv-ctl Nodes` shows it") from None
            instead = f", which has {' '.join(differing)}" if differing else ""
            note(f"{session.settings.program}: {error}{instead}; nothing was changed")
            return Done()
    overview = await wait_until(session, call, lambda overview: overview.is_scaled and _all_joined(overview))
    note(f"{session.settings.program}: {RETAIN_HINT}")
    return Done({"nodes": len(overview.nodes), "groups": overview.policy.groups})


async def _creation_of(session: Session, call: Call) -> tuple[dict[str, int], bool]:
    """Return the existing cluster's options, and whether a group has joined. If none has, Init can be resumed."""
    client = session.controllers(call.options)
    try:
        overview, config = await sdk.overview(client), await client.query()
    except Unavailable:
        return {}, True
    actual = {"groups": overview.policy.groups, "replicas": overview.policy.replicas, "shards": config.shards}
    return actual, config.num > 0


def _all_joined(overview: Overview) -> bool:
    return all(each.state != "unknown" for each in overview.nodes)


INIT = Command(
    "Init",
    "create a cluster on the nodes, once",
    init,
    (),
    (
        GROUPS,
        REPLICAS,
        SHARDS,
        IF_NEEDED,
    ),
    "All nodes in --join must be running with the same --join. If they have a cluster key, use --cluster-key.\n"
    "The number of shards is permanent. A rerun resumes an interrupted Init, and is refused after a complete one.\n"
    "Never run it at boot: with unmounted disks, it could create a second cluster.",
    ("Init", "Init --groups 4 --shards 64"),
    writes=True,
    topic="Nodes",
)
