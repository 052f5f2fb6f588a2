"""`raftkv-ctl Shards`: measures the load and size of all shards. Balance uses the same measurements."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.ctl.shards.report import ShardReport, ShardRow
from raftkv.cli.interpreter.command_table import Call, Command, Flag, Option
from raftkv.cli.output.forms import Forms, shards_text
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import size_text
from raftkv.client.admin.shard_load import Layout, ShardLoad, loads_between, poll_layout
from raftkv.client.admin.shard_sizes import SizeScan
from raftkv.client.settings import parse_seconds

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers

SAMPLE_S = 1.0
HANDOFF_PAUSES_S = (0, 0.1, 0.4)
"""A migrating shard is briefly served by no group, so the last poll is repeated after these pauses."""


SIZES = Flag(("--sizes",), "also scan for keys, bytes, and the largest hash tags and keys", variable=False)
DURATION = Option(("--duration",), "how long to sample the load", parse_seconds, "SECONDS", "1", variable=False)


class LoadSample(NamedTuple):
    """The load over `duration_s`, with the `layout` at its end. `failures` says why other shards have none."""

    layout: Layout
    duration_s: float
    loads: Mapping[int, ShardLoad]
    failures: Mapping[int, str]


async def shards(session: Session, call: Call) -> ShardReport:
    client, timeout_s = session.controllers(call.options), session.timeout_s(call.options)
    first = await poll_layout(client, timeout_s)
    sample = await sample_load(client, first, 0, call.get(DURATION, SAMPLE_S), timeout_s)
    layout, numbers = sample.layout, range(sample.layout.config.shards)
    has_sizes = call.get(SIZES)
    reachable = [shard for shard in numbers if has_sizes and layout.gid_of(shard) in layout.leaders]
    scan = await scan_sizes(client, layout, reachable, timeout_s)
    rows = [ShardRow(shard, layout.gid_of(shard), sample.loads.get(shard), scan.sizes.get(shard)) for shard in numbers]
    return ShardReport(
        layout.config.num,
        sorted(layout.config.groups),
        sample.duration_s,
        rows,
        scan.largest if has_sizes else None,
        unanswered=gaps_of({**sample.failures, **scan.failures}),
    )


async def sample_load(
    client: Controllers, first: Layout, elapsed_s: float, duration_s: float, timeout_s: float
) -> LoadSample:
    """Return the load in the `duration_s` since the poll `first`, which was `elapsed_s` ago."""
    with progress("sampling the load", int(10 * duration_s), counted=False, wanted=duration_s > SAMPLE_S) as show:
        while elapsed_s < duration_s:
            show(int(10 * elapsed_s), "")
            pause_s = min(SAMPLE_S / 4, duration_s - elapsed_s)
            await asyncio.sleep(pause_s)
            elapsed_s += pause_s
    silent = [address for address, answer in first.answers.items() if answer is None]
    for pause_s in HANDOFF_PAUSES_S:
        await asyncio.sleep(pause_s)
        layout = await poll_layout(client, timeout_s, silent)
        if all(shard in layout.servers for shard, gid in enumerate(layout.config.owners) if gid in layout.leaders):
            break
    loads = loads_between(first.answers, layout.answers)
    failures = {}
    for shard in range(layout.config.shards):
        gid = layout.gid_of(shard)
        if gap := layout.gap(shard):
            failures[shard] = gap
        elif gid and shard not in loads:
            failures[shard] = f"the leader of group {gid} restarted during the sample"
    return LoadSample(layout, duration_s, loads, failures)


async def scan_sizes(client: Controllers, layout: Layout, numbers: Sequence[int], timeout_s: float) -> SizeScan:
    with progress("scanning shards", len(numbers), wanted=bool(numbers)) as show:
        scan = SizeScan(client, timeout_s, lambda done, size_bytes: show(done, size_text(size_bytes)))
        await scan.run(layout, numbers)
    return scan


def gaps_of(failures: Mapping[int, str]) -> list[str]:
    """Return a phrase for each reason, with its shards."""
    by_reason: dict[str, list[int]] = {}
    for shard, reason in sorted(failures.items()):
        by_reason.setdefault(reason, []).append(shard)
    return [f"{reason} ({shards_text(numbers)})" for reason, numbers in by_reason.items()]


SHARDS = Command(
    "Shards",
    "print each shard's load, and its size",
    shards,
    (),
    (
        SIZES,
        DURATION,
    ),
    "Rates count the keys that are read and written. --sizes reads all data once, throttled, on a follower of each\n"
    "group. Sizes are uncompressed keys and values, and the old values that Retain keeps.\n"
    "Keys and hash tags that you may not read are shown as (hidden). Exit code 5 if the result is partial.",
    ("Shards", "Shards --sizes", "Shards --duration 10 -o json"),
    forms=Forms(plain=ShardReport.lines, json=ShardReport.json),
    topic="Monitoring",
)
