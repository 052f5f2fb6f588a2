"""The command table entries of Shards and Balance. Their handlers and output formats are imported on demand."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftkv.cli.interpreter.command_table import Call, Command, Flag, Option, parse_choice
from raftkv.cli.output.forms import Forms
from raftkv.client.settings import parse_seconds

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.output.results import Result


async def _shards(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.shards.command import shards

    return await shards(session, call)


async def _balance(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.shards.balancing import balance

    return await balance(session, call)


_FORMS = Forms(plain=lambda report: report.lines(), json=lambda report: report.json())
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

SHARDS = Command(
    "Shards",
    "print each shard's load, and its size",
    _shards,
    (),
    (
        Flag(("--sizes",), "also scan for keys, bytes, and the largest hash tags and keys", variable=False),
        Option(DURATION.names, DURATION.help, parse_seconds, "SECONDS", "1", variable=False),
    ),
    "Rates count the keys that are read and written. --sizes reads all data once, throttled, on a follower of each\n"
    "group. Sizes are uncompressed keys and values, and the old values that Retain keeps.\n"
    "Keys and hash tags that you may not read are shown as (hidden). Exit code 5 if the result is partial.",
    ("Shards", "Shards --sizes", "Shards --duration 10 -o json"),
    forms=_FORMS,
    topic="Monitoring",
)
BALANCE = Command(
    "Balance",
    "swap shards to even out size or load",
    _balance,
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
