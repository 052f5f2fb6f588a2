"""`raftkv-ctl Plan`: previews the migrations of a Join, Leave or Balance."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_gids
from raftkv.cli.ctl.join import joining_groups
from raftkv.cli.ctl.shards.balancing import BY, DURATION, plan_balance
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import Forms, table
from raftkv.cli.output.results import Outcome, Result
from raftkv.machines.controller.balance import moves, rebalance
from raftkv.protocol.errors import GroupExists, NoSuchGroup

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


class Moves(Outcome, frozen=True):
    """What Plan returns: the shards that a Join or Leave would move, in the order of their numbers.

    Each is a tuple of the shard, the gid that it would leave, and the gid that it would go to. Gid 0 stands for no
    group.
    """

    moves: Sequence[tuple[int, int, int]]


async def plan(session: Session, call: Call) -> Result:
    """Return the shards that a Join, Leave or Balance would move, without changing anything."""
    change, words = call.words[0].decode("utf-8", "replace").lower(), call.words[1:]
    if change == "balance":
        if words:
            raise UsageError("Plan Balance takes no groups: usage: Plan Balance --by size|load")
        return await plan_balance(session, call)
    if change not in ("join", "leave"):
        raise UsageError(f"Plan: {show_word(call.words[0])} is neither Join nor Leave nor Balance")
    if not words:
        raise UsageError("Plan needs more arguments: usage: Plan Join|Leave GROUP …")
    if BY in call.options or DURATION in call.options:
        raise UsageError("Plan: --by and --duration apply only to Plan Balance")
    joining = await joining_groups(session, call, words) if change == "join" else {}
    leaving = parse_gids(words) if change == "leave" else []
    latest = await session.controllers(call.options).query()
    for gid in joining:
        if gid in latest.groups:
            raise GroupExists(gid)
    for gid in leaving:
        if gid not in latest.groups:
            raise NoSuchGroup(gid)
    after = rebalance(latest.owners, {*latest.groups, *joining} - set(leaving))
    return Moves(moves(latest.owners, after))


MOVES = Forms(
    plain=lambda result: ["\t".join(map(str, move)) for move in result.moves],
    json=lambda result: {"moves": [{"shard": shard, "from": old, "to": new} for shard, old, new in result.moves]},
    table=lambda result: table(["SHARD", "FROM", "TO"], [[str(number) for number in move] for move in result.moves]),
)


PLAN = Command(
    "Plan",
    "preview a Join, Leave or Balance",
    plan,
    (
        Argument("CHANGE", choices=("Join", "Leave", "Balance")),
        Argument("GROUP", required=False, many=True, completes="gids"),
    ),
    (BY, DURATION),
    "A dry run: prints the shard, source group and destination group of each migration. Changes nothing.\n"
    "CHANGE is Join or Leave with their groups, or Balance with --by.",
    ("Plan Join 3:10.0.0.7:7001", "Plan Leave 2", "Plan Balance --by size"),
    forms=MOVES,
    topic="Groups and shards",
)
