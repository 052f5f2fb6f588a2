"""`raftkv-ctl Join`: adds groups to the shard map."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_groups
from raftkv.cli.ctl.join_check import check_join, imbalance_of, silence_note
from raftkv.cli.ctl.nodes.notes import note_scale, policy_of
from raftkv.cli.ctl.reassignment import NO_WAIT, REASSIGNMENT, WAIT_HELP, committed_advice, finish
from raftkv.cli.ctl.status.redundancy import warn_after_change
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def join(session: Session, call: Call) -> Result:
    """Add groups to the shard map, so that shards migrate to them. Their addresses are checked first."""
    groups = await joining_groups(session, call, call.words)
    client = session.controllers(call.options)
    timeout_s = session.timeout_s(call.options)
    silent, omitted, placement = await check_join(client, session.settings.controllers, groups, timeout_s)
    policy = await policy_of(session, call.options)
    config = await client.join(groups)
    with session.on_interrupt(committed_advice(config)):
        await note_scale(session, call.options, policy)
        if omitted:
            note(
                f"{session.settings.program}: joined, but the shard map omits the group's replicas at "
                f"{', '.join(omitted)}; clients can't find the group while only those are up; to fix this, Leave and "
                "Join it again with all of its replicas"
            )
        if silent:
            note(f"{session.settings.program}: {silence_note(groups, silent)}")
        shard_map = await warn_after_change(client, session.settings.program, session.settings.controllers, placement)
    if shard_map is not None and (imbalance := imbalance_of(shard_map)):
        note(f"{session.settings.program}: warning: {imbalance}")
    owned = [shard for gid in groups for shard in shard_map.shards_of(gid)] if shard_map else []
    joined = [address for group in groups.values() for address in group]
    return await finish(session, call, config, also=owned, joined=joined)  # a correction reassigns no shard


async def joining_groups(session: Session, call: Call, words: Sequence[bytes]) -> dict[int, list[str]]:
    """Parse the groups of a Join. A gid alone stands for a former group with its last addresses."""
    groups = parse_groups(words)
    for gid, addresses in groups.items():
        groups[gid] = addresses or list(await session.controllers(call.options)._former_addresses(gid))
        if not groups[gid]:
            raise UsageError(f"Join: {gid} is not GID:HOST:PORT,HOST:PORT,…, nor the gid of a group that has left")
        if not addresses:  # its own addresses replace former ones that don't respond here, even published ports
            note(f"{session.settings.program}: group {gid} is at {','.join(groups[gid])}")
    return groups


JOIN = Command(
    "Join",
    "add groups and rebalance the shards",
    join,
    (Argument("GID:ADDR,ADDR,…", many=True, completes="departed"),),
    (NO_WAIT,),
    "Rebalancing migrates as few shards as possible. Each address is queried first. Refused if a node responds,\n"
    "or a daemon of another role, group or cluster, or of too old a release. The group joins, with a warning,\n"
    "even if an address doesn't respond or the list omits one of its replicas. A Join with other addresses\n"
    "corrects ones that don't respond, and Leave cancels the Join. GID alone reuses a former group's addresses.\n"
    "Also warns if a new group depends on one host or zone, or the shards divide unevenly.\n"
    f"{WAIT_HELP}\n"
    "Then waits up to 10 s for the new groups to reach the cluster version (`level` in output and JSON). If they\n"
    "are still behind, Join succeeds with a warning, and they catch up automatically. --no-wait skips both waits.",
    ("Join 1:10.0.0.1:7001,10.0.0.2:7001,10.0.0.3:7001", "Join 1:h1:7001 2:h2:7001", "Join 2"),
    writes=True,
    forms=REASSIGNMENT,
    topic="Groups and shards",
)
