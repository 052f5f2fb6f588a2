"""What Join, Leave and Move share: the wait for their migrations, their result, and the advice after Ctrl-C."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftkv.cli.ctl.shards.migration_wait import WAIT_ADVICE, moves_of, wait_for_change, wait_for_cluster_version
from raftkv.cli.interpreter.command_table import Call, Flag
from raftkv.cli.output.forms import OK, Forms, Paragraph, shards_text
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Result
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


NO_WAIT = Flag(
    ("--no-wait",),
    "return once the new configuration is committed, without waiting for shards to migrate",
    variable=False,
)
WAIT_HELP = (
    "Waits until the migrated shards are served by their new owners. --timeout limits the time without progress."
)


class Reassignment(Done, frozen=True, kw_only=True):
    """What Join, Leave and Move return for a terminal. A move is a shard, its old gid and its new gid."""

    moves: Sequence[tuple[int, int, int]]
    is_migrated: bool


def committed_advice(config_num: int) -> str:
    """Return the advice after Ctrl-C for a command whose configuration is already committed."""
    return f"configuration {config_num} was committed, and {WAIT_ADVICE}"


async def finish(
    session: Session,
    call: Call,
    config_num: int,
    shard: int | None = None,
    unchanged: str = "",
    also: Sequence[int] = (),
    joined: Sequence[str] = (),
    is_lost: bool = False,
) -> Result:
    """Finish a Join, Leave or Move: wait until its shards have migrated, unless --no-wait is given.

    `unchanged` is empty if there is a new configuration, and otherwise says why there is none: `shard 3 already belongs
    to group 2`. `also` are further shards to wait for, and `joined` the addresses of new groups. `is_lost`: the
    previous owners were declared lost, so no data migrates.
    """
    if not call.get(NO_WAIT):
        client = session.controllers(call.options)
        outcome = unchanged or f"configuration {config_num} is committed"
        timeout_s = session.timeout_s(call.options)
        with session.on_interrupt(None if unchanged else committed_advice(config_num)):
            await wait_for_change(client, str(call), config_num, outcome, timeout_s, shard, also)
            if joined and (
                behind := await wait_for_cluster_version(client, session.settings.controllers, joined, timeout_s)
            ):
                note(f"{session.settings.program}: {behind}")
    if unchanged or not sys.stdout.isatty():
        return Done({"config": config_num})
    return await _what_moved(session, call, config_num, shard, is_migrated=not call.get(NO_WAIT) and not is_lost)


async def _what_moved(session: Session, call: Call, config_num: int, shard: int | None, *, is_migrated: bool) -> Result:
    """Return the result of a change that has succeeded, with its moves unless they can't be read."""
    try:
        with session.on_interrupt(committed_advice(config_num)):
            moves = await moves_of(session.controllers(call.options), config_num)
    except RaftKVError:
        return Done({"config": config_num})
    own = [(number, old, new) for number, old, new in moves if shard in (None, number)]
    return Reassignment({"config": config_num}, moves=own, is_migrated=is_migrated)


def _reassignment_lines(done: Done) -> list[str]:
    if not isinstance(done, Reassignment):
        return ["OK"]
    routes: dict[tuple[int, int], list[int]] = {}
    for shard, old, new in done.moves:
        routes.setdefault((old, new), []).append(shard)
    lines = ["OK"]
    for (old, new), shards in sorted(routes.items()):
        verb = "moved" if done.is_migrated and old and new else "reassigned" if old else "assigned"
        source, target = f" from group {old}" if old else "", f"group {new}" if new else "no group"
        lines.append(Paragraph(f"{verb} {shards_text(shards)}{source} to {target}"))
    return lines if routes else ["OK", "no shard moved"]


REASSIGNMENT = Forms(plain=OK.plain, json=OK.json, terminal=_reassignment_lines)
"""How Join, Leave and Move report their result."""
