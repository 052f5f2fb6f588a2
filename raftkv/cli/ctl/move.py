"""`raftkv-ctl Move`: assigns one shard to another group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_number
from raftkv.cli.ctl.reassignment import NO_WAIT, REASSIGNMENT, WAIT_HELP, finish
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def move(session: Session, call: Call) -> Result:
    """Assign a shard to another group, which then fetches it."""
    shard, gid = parse_number("SHARD", call.words[0]), parse_number("GID", call.words[1])
    client = session.controllers(call.options)
    before = await client.query()
    config_num = await client.move(shard, gid)
    unchanged = "" if config_num > before.num else f"shard {shard} already belongs to group {gid}"
    if unchanged:
        note(f"{session.settings.program}: {call}: {unchanged}; nothing was changed")
    return await finish(session, call, config_num, shard, unchanged)


MOVE = Command(
    "Move",
    "migrate SHARD to group GID",
    move,
    (Argument("SHARD", completes="shards"), Argument("GID", completes="gids")),
    (NO_WAIT,),
    "The next Join or Leave rebalances, and may migrate the shard again.\n" + WAIT_HELP,
    ("Move 3 2",),
    writes=True,
    forms=REASSIGNMENT,
    topic="Groups and shards",
)
