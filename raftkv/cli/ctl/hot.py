"""`raftkv-ctl Hot`: samples the requests of all groups for a few seconds, and lists the busiest keys."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Call, Command, Option, parse_count
from raftkv.cli.output.forms import Forms, json_bytes
from raftkv.cli.output.progress import progress
from raftkv.cli.output.reports import key_cell, report
from raftkv.cli.output.results import Result, Survey, count
from raftkv.client.admin.inspection import inspect_all
from raftkv.client.admin.status import STATUS_TIMEOUT_S
from raftkv.client.settings import parse_seconds
from raftkv.protocol.replies.inspection import SAMPLE_MS_MAX
from raftkv.protocol.requests.inspection import InspectHot

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.inspection import HotReply

DURATION_S_DEFAULT = 3.0
KEYS_DEFAULT = 10


DURATION = Option(
    ("--duration",), "how long to sample", parse_seconds, "SECONDS", f"{DURATION_S_DEFAULT:g}", variable=False
)
LIMIT = Option(
    ("--limit",),
    "list the N busiest keys, and the N with the most conflicts",
    partial(parse_count, most=100),
    "N",
    str(KEYS_DEFAULT),
    variable=False,
)


class KeyLoad(NamedTuple):
    """The requests for one key during the sample. `key` is None if the user may not read it."""

    key: bytes | None
    shard: int
    gid: int
    reads: int
    writes: int
    conflicts: int

    @property
    def requests(self) -> int:
        return self.reads + self.writes


class HotKeys(Survey, frozen=True):
    """`reads`, `writes` and `conflicts` count the requests for all keys, also those that aren't listed."""

    duration_s: float
    keys: Sequence[KeyLoad]
    reads: int
    writes: int
    conflicts: int


async def _hot(session: Session, call: Call) -> Result:
    duration_s = call.get(DURATION, DURATION_S_DEFAULT)
    duration_ms = max(1, round(1000 * duration_s))
    if duration_ms > SAMPLE_MS_MAX:
        raise UsageError(f"Hot: --duration is limited to {SAMPLE_MS_MAX // 1000} seconds")
    client = session.controllers(call.options)
    timeout_s = duration_s + min(session.timeout_s(call.options), STATUS_TIMEOUT_S)
    with progress(f"Sampling for {duration_s:g} s", None, counted=False):
        answers, gaps = await inspect_all(client, InspectHot(duration_ms), timeout_s=timeout_s, only_shards=True)
    led = {each.group for each in answers if each.reply["leads"]}
    gaps += [f"{group} has no leader" for group in dict.fromkeys(each.group for each in answers) if group not in led]
    replies: list[HotReply] = [each.reply for each in answers]
    keys = _merged(replies, (await client.query()).owners)
    return HotKeys(
        duration_ms / 1000,
        _selected(keys, call.get(LIMIT, KEYS_DEFAULT)),
        sum(reply["reads"] for reply in replies),
        sum(reply["writes"] for reply in replies),
        sum(reply["conflicts"] for reply in replies),
        unanswered=gaps,
    )


def _merged(replies: Iterable[HotReply], owners: Sequence[int]) -> list[KeyLoad]:
    """Add up each key's counts. Hidden keys can't be matched, so each replica's stay separate."""
    found: dict[object, KeyLoad] = {}
    for hot in (hot for reply in replies for hot in reply["keys"]):
        key, shard = hot["key"], hot["shard"]
        name = len(found) if key is None else key
        load = found.get(name, KeyLoad(key, shard, owners[shard], 0, 0, 0))
        found[name] = load._replace(
            reads=load.reads + hot["reads"],
            writes=load.writes + hot["writes"],
            conflicts=load.conflicts + hot["conflicts"],
        )
    return list(found.values())


def _selected(keys: list[KeyLoad], limit: int) -> list[KeyLoad]:
    """Return the busiest keys, followed by those of the others that have the most conflicts."""
    keys = sorted(keys, key=lambda load: (-load.requests, -load.conflicts, load.key or b""))
    conflicting = set(sorted(range(len(keys)), key=lambda at: -keys[at].conflicts)[:limit])
    return [load for at, load in enumerate(keys) if at < limit or (at in conflicting and load.conflicts)]


def _rate(number: int, result: HotKeys) -> str:
    per_s = number / result.duration_s
    return f"{per_s:.1f}" if 0 < per_s < 10 else f"{per_s:.0f}"


def _lines(result: HotKeys) -> list[str]:
    total = result.reads + result.writes
    rows = [
        [
            f"{load.requests / max(1, total):.1%}",
            *(_rate(number, result) for number in (load.reads, load.writes, load.conflicts)),
            str(load.shard),
            str(load.gid),
            key_cell(load.key),
        ]
        for load in result.keys
    ]
    totals = [count(result.reads, "read"), count(result.writes, "write"), count(result.conflicts, "conflict")]
    header = ["SHARE", "READS/S", "WRITES/S", "CONFLICTS/S", "SHARD", "GROUP", "KEY"]
    return report(header, rows, [f"{', '.join(totals)} in {result.duration_s:g} s", *result.gaps()])


def _object(result: HotKeys) -> Mapping[str, Any]:
    return {
        "duration_s": result.duration_s,
        "reads": result.reads,
        "writes": result.writes,
        "conflicts": result.conflicts,
        "keys": [
            {
                "key": None if load.key is None else json_bytes(load.key),
                "shard": load.shard,
                "gid": load.gid,
                "reads": load.reads,
                "writes": load.writes,
                "conflicts": load.conflicts,
            }
            for load in result.keys
        ],
        "unanswered": list(result.unanswered),
    }


HOT = Command(
    "Hot",
    "sample requests, and list the busiest keys",
    _hot,
    (),
    (
        DURATION,
        LIMIT,
    ),
    "A conflict is a request that found the key locked, or changed since it was read. Keys that you may not read\n"
    "are hidden. Exit code 5 if the answer is partial, because a daemon did not respond.",
    ("Hot", "Hot --duration 10 --limit 50"),
    forms=Forms(plain=_lines, json=_object),
    topic="Monitoring",
)
