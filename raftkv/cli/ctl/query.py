"""`raftkv-ctl Query`: prints a configuration of the shard map. Scripts call it often, so it imports little."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.ctl.arguments import parse_number
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.output.forms import Forms, ranges, table
from raftkv.cli.output.results import Outcome, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.machines.shard_map import ShardMap


class Configuration(Outcome, frozen=True):
    """What Query returns: one configuration, which is a numbered version of the shard map."""

    shard_map: ShardMap


async def query(session: Session, call: Call) -> Result:
    """Return the shard map: the configuration with the given number, or the latest."""
    number = parse_number("NUM", call.words[0], least=-1) if call.words else -1
    return Configuration(await session.controllers(call.options).query(None if number == -1 else number))


def _configuration_object(result: Configuration) -> Mapping[str, Any]:
    shown = result.shard_map
    groups = {str(gid): list(shown.groups[gid]) for gid in sorted(shown.groups)}
    return {"num": shown.num, "shards": list(shown.owners), "groups": groups}


def _configuration_table(result: Configuration) -> list[str]:
    """Return a configuration of the shard map as a table, with a row for each group."""
    shown = result.shard_map
    rows = [
        [str(gid), ranges(shown.shards_of(gid)) or "-", " ".join(shown.groups[gid])] for gid in sorted(shown.groups)
    ]
    if not rows:
        return [f"Configuration {shown.num}: no groups, {shown.shards} shards without an owner"]
    return [f"Configuration {shown.num}", *table(["GROUP", "SHARDS", "ADDRESSES"], rows)]


CONFIGURATION = Forms(
    plain=lambda result: [f"Config #{result.shard_map.num}: {result.shard_map}"],
    json=_configuration_object,
    table=_configuration_table,
)


QUERY = Command(
    "Query",
    "print shard map configuration NUM, or the latest",
    query,
    (Argument("NUM", required=False),),
    details="Without NUM, or with -1, prints the latest configuration.",
    examples=("Query", "Query 0", "Query -o json"),
    forms=CONFIGURATION,
    topic="Monitoring",
)
