"""The result of `raftkv-ctl Shards`, as text and JSON, and the causes of skew that it names."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.ctl.shards.balance_plan import GOAL
from raftkv.cli.output.forms import json_bytes
from raftkv.cli.output.reports import clipped, key_cell, report
from raftkv.cli.output.results import Survey, size_text

if TYPE_CHECKING:
    from raftkv.client.admin.shard_load import ShardLoad
    from raftkv.client.admin.shard_sizes import KeySize, ShardSize, TagSize

NOTABLE_BYTES = 50_000
NOTABLE_REQUESTS = 100
"""Less than this is never reported as skew."""
NAME_COLUMNS = 40


class ShardRow(NamedTuple):
    """`gid` is the group that serves the shard, or 0. What wasn't measured is None."""

    shard: int
    gid: int
    load: ShardLoad | None
    size: ShardSize | None


class ShardReport(Survey, frozen=True):
    """`largest` is None without --sizes."""

    config_num: int
    gids: Sequence[int]
    duration_s: float
    rows: Sequence[ShardRow]
    largest: Sequence[KeySize] | None

    def lines(self) -> list[str]:
        has_sizes = self.largest is not None
        totals = ["READS/S", "WRITES/S", *(["KEYS", "SIZE"] if has_sizes else [])]
        shards = [
            [str(row.shard), str(row.gid or "-"), *self._totals([row]), *(_tag_cells(row.size) if has_sizes else [])]
            for row in self.rows
        ]
        held: dict[int, list[ShardRow]] = {gid: [] for gid in self.gids}
        for row in self.rows:
            held.setdefault(row.gid, []).append(row)
        groups = [[str(gid), str(len(rows)), *self._totals(rows)] for gid, rows in sorted(held.items()) if gid]
        keys = [[str(each.shard), size_text(each.size_bytes), key_cell(each.key)] for each in self.largest or ()]
        notes = self.findings() if self.gids else ["no group serves the shards; add one with `raftkv-ctl Join`"]
        lines = [
            *report(["SHARD", "GROUP", *totals, *(["TAG%", "LARGEST TAG"] if has_sizes else [])], shards, ()),
            *report(["GROUP", "SHARDS", *totals], groups, ()),
            *report(["SHARD", "SIZE", "LARGEST KEYS"], keys, [*notes, *self.gaps()]),
        ]
        return lines if lines[-1] else lines[:-1]

    def _totals(self, rows: Sequence[ShardRow]) -> list[str]:
        loads, sizes = [row.load for row in rows if row.load], [row.size for row in rows if row.size]
        cells = ["-", "-"]
        if len(loads) == len(rows):
            cells = [rate_text(sum(each.reads_per_s for each in loads)), rate_text(sum(x.writes_per_s for x in loads))]
        if self.largest is None:
            return cells
        if len(sizes) < len(rows):
            return [*cells, "-", "-"]
        return [*cells, str(sum(each.keys for each in sizes)), size_text(sum(each.size_bytes for each in sizes))]

    def findings(self) -> list[str]:
        """Return a sentence on each cause of skew. A partial result can't tell a group's fair share."""
        groups = 1 if self.unanswered else len(self.gids)
        sizes = {row.shard: row.size for row in self.rows if row.size}
        loads = {row.shard: row.load.per_s for row in self.rows if row.load}
        found = list(size_causes(sizes, groups))
        if sum(loads.values()) * self.duration_s >= NOTABLE_REQUESTS * groups:
            found += load_causes(loads, groups, GOAL)
        return found

    def json(self) -> Mapping[str, Any]:
        shards = []
        for shard, gid, load, size in self.rows:
            members: dict[str, Any] = {
                "shard": shard,
                "gid": gid,
                "reads_per_s": load and round(load.reads_per_s, 1),
                "writes_per_s": load and round(load.writes_per_s, 1),
            }
            if self.largest is not None:
                members["keys"], members["bytes"] = size and size.keys, size and size.size_bytes
                members["largest_tag"] = size and size.tag and _tag_object(size.tag)
            shards.append(members)
        keys = [{"key": _name(each.key), "shard": each.shard, "bytes": each.size_bytes} for each in self.largest or ()]
        return {
            "config": self.config_num,
            "duration_s": self.duration_s,
            "shards": shards,
            **({} if self.largest is None else {"largest_keys": keys}),
            "findings": self.findings(),
            "unanswered": list(self.unanswered),
        }


def size_causes(sizes: Mapping[int, ShardSize], groups: int, tolerated: float = GOAL) -> Iterator[str]:
    """Name the key or hash tag that makes up most of an oversized shard, or exceeds a group's fair share.

    Without such a cause, name a shard that exceeds `tolerated` times that share. The largest shards come first.
    """
    total_bytes = sum(size.size_bytes for size in sizes.values())
    for shard, size in sorted(sizes.items(), key=lambda item: -item[1].size_bytes):
        fair_bytes = total_bytes / groups
        is_oversized = size.size_bytes > tolerated * fair_bytes
        others_mean = (total_bytes - size.size_bytes) / max(1, len(sizes) - 1)
        if (
            size.size_bytes < NOTABLE_BYTES
            or len(sizes) == 1
            or not (is_oversized or size.size_bytes > 3 * others_mean)
        ):
            return
        above = f"more than a group's fair share of {size_text(int(fair_bytes))}"
        least_bytes = min(size.size_bytes / 2, fair_bytes)
        if size.key and size.key.size_bytes > least_bytes and not (size.tag and _outweighs(size.tag, size.key)):
            kind, name, size_bytes, advice = "key", size.key.key, size.key.size_bytes, "split it into several keys"
        elif size.tag and size.tag.size_bytes > least_bytes:
            kind, name, size_bytes, advice = "hash tag", size.tag.name, size.tag.size_bytes, "use more specific tags"
        else:
            if is_oversized:
                yield f"shard {shard} alone has {size_text(size.size_bytes)}, {above}"
            continue
        shown = clipped(_tag_cell(name) if kind == "hash tag" else key_cell(name), NAME_COLUMNS)
        text = f"{kind} {shown} has {size_text(size_bytes)}, {size_bytes / size.size_bytes:.0%} of shard {shard}"
        if size_bytes > fair_bytes:
            yield f"{text} and {above}; no move can divide it, so {advice}"
        else:
            yield f"{text}, which alone has {above}" if is_oversized else text


def _outweighs(tag: TagSize, key: KeySize) -> bool:
    return tag.size_bytes > 2 * key.size_bytes


def load_causes(loads: Mapping[int, float], groups: int, tolerated: float) -> list[str]:
    """Name the shards whose requests per second exceed `tolerated` times a group's fair share."""
    total = sum(loads.values())
    return [
        f"shard {shard} alone has {per_s / total:.0%} of the load, more than a group's fair share of {1 / groups:.0%}; "
        "`raftkv-ctl Hot` names the busiest keys"
        for shard, per_s in loads.items()
        if per_s > tolerated * total / groups
    ]


def rate_text(per_s: float) -> str:
    return f"{per_s:.1f}" if 0 < per_s < 10 else f"{per_s:.0f}"


def _tag_cell(name: bytes | None) -> str:
    return key_cell(None if name is None else b"{%b}" % name)


def _tag_cells(size: ShardSize | None) -> list[str]:
    if size is None or size.tag is None:
        return ["-", "-"]
    return [f"{size.tag.size_bytes / size.size_bytes:.0%}", _tag_cell(size.tag.name)]


def _tag_object(tag: TagSize) -> Mapping[str, Any]:
    return {"tag": _name(tag.name), "keys": tag.keys, "bytes": tag.size_bytes, "exact": tag.is_exact}


def _name(name: bytes | None) -> object:
    return None if name is None else json_bytes(name)
