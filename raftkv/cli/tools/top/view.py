"""Lays out the screen of `raftkv top` for rich: header, tables and footer. Pure functions from samples to lines."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rich.console import Console, ConsoleOptions, OverflowMethod, RenderableType, RenderResult
from rich.console import Group as Stack
from rich.rule import Rule
from rich.segment import Segment
from rich.table import Table
from rich.text import Text

from raftkv.cli.ctl.events import local_time, sentence
from raftkv.cli.ctl.nodes.report import cells_of, needed_columns, summary
from raftkv.cli.ctl.status.health import MoveHealth, ReplicaHealth
from raftkv.cli.ctl.status.migration_progress import summary_lines
from raftkv.cli.exit_codes import one_line
from raftkv.cli.output.forms import ranges
from raftkv.cli.output.results import count
from raftkv.cli.tools.top.poll import Group, Sample, group_of, rates, shard_loads
from raftkv.client.admin.events import ClusterEvent
from raftkv.client.admin.shard_load import ShardLoad
from raftkv.client.admin.status import UNFORMED
from raftkv.protocol.replies.nodes import Overview

SORTS = ("group", "state", "lag", "rate", "ms")
KEYS = "q quit  ? help  e events  s sort  p pause  ↑ ↓ scroll"
LEGEND = """\
Keys
  q         quit
  ?         show or hide this help
  a         show all problems, or only the first lines
  e         show all events, newest first, or the tables
  s         sort replicas by group, state, lag, rate (COMMIT/S) or ms
  r         reverse the order
  p, Space  pause or resume
  + -       poll less or more often
  ↑ ↓, k j  scroll by a line; PgUp and PgDn by a page
Columns
  STATE     Raft role; down if the daemon didn't answer within a second
  TERM      Raft term; it increases with each election
  COMMIT    index of the last committed log entry
  LAG       entries that the leader has committed and this replica not applied
  COMMIT/S  log entries that the group commits per second; concurrent writes
            share an entry, and reads need none
  RTT MS    round-trip time of top's status request, in milliseconds
  READS/S   keys read per second; WRITES/S likewise
  LOAD      both together, relative to the busiest group or shard"""
BUSIEST_SHARDS = 5
EVENTS_SHOWN_MAX = 10
PINNED_LINES_MIN = 12
"""On a shorter screen, problems and transactions scroll with the tables, and there is no pane of events."""
WAITS_SHOWN = 3
BAR_COLUMNS = 10
LAG_MANY = 1000
"""A replica that is this many entries behind its leader is shown in yellow."""


@dataclass(slots=True)
class View:
    """What the user has chosen for the display, such as the order of replicas, and what the terminal is like."""

    sort: str = "group"
    reverse: bool = False
    paused: bool = False
    interval_s: float = 1.0
    first_line: int = 0  # the line of the body at the top of the screen
    is_terminal: bool = True
    keys: bool = True  # there is a keyboard
    legend: bool = False  # LEGEND replaces the body
    all_events: bool = False  # the events replace the body
    all_problems: bool = False  # problems may take any number of lines
    columns: int = 80  # of the screen
    lines: int = 24


@dataclass(frozen=True, slots=True)
class Screenful:
    """What rich draws as the whole screen: head, as much of the body as fits, and foot.

    The body is shown from the line `view.first_line` on. `above`, `below` and the latest `events` of a sample stay on
    the screen. The events take the room that the body leaves, and at least a twelfth of the screen.
    """

    head: RenderableType
    body: RenderableType
    foot: RenderableType
    view: View
    above: Sequence[RenderableType] = ()
    below: Sequence[RenderableType] = ()
    events: Sample | None = None

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        plain = options.update(height=None)
        above, lines, below = (
            console.render_lines(Stack(*parts), plain, pad=False) for parts in (self.above, [self.body], self.below)
        )
        height = options.max_height - 2 - len(above) - len(below)
        if self.events is not None:
            rows = min(max(height - len(lines) - 1, options.max_height // 12), EVENTS_SHOWN_MAX)
            pane = console.render_lines(events_pane(self.events, rows), plain, pad=False)
            below, height = [*below, *pane], height - len(pane)
        height = max(1, height)
        self.view.first_line = max(0, min(self.view.first_line, len(lines) - height))
        shown = lines[self.view.first_line : self.view.first_line + height]
        for line in [_line(console, self.head, plain), *above, *shown, *[[]] * (height - len(shown)), *below]:
            yield from line
            yield Segment.line()
        more = len(lines) - self.view.first_line - len(shown)
        yield from _line(console, Text(f"… {count(more, 'line')} below   {KEYS}", "dim") if more else self.foot, plain)


def events_pane(now: Sample, rows: int) -> RenderableType:
    """Return a heading and the latest `rows` events, one line each."""
    title = "events" + (f" (partial: {one_line(now.event_gaps[0])})" if now.event_gaps else "")
    lines = [_event_line(event) for event in now.events[-rows:]] or [Text("none yet", "dim")]
    for line in lines:
        line.no_wrap, line.overflow = True, "ellipsis"
    return Stack(Rule(Text(title, "dim"), align="left", style="dim"), *lines)


def _event_line(event: ClusterEvent) -> Text:
    return Text.assemble((local_time(event), "dim"), "  ", sentence(event))


def _line(console: Console, renderable: RenderableType, options: ConsoleOptions) -> Sequence[Segment]:
    """Return the first line of what rich makes of `renderable`: head and foot have only one."""
    return console.render_lines(renderable, options, pad=False)[0]


def screenful(before: Sample | None, now: Sample, age_s: float, error: str, clock: str, view: View) -> Screenful:
    """Return the screen that shows `now`, the latest good poll, which is `age_s` old.

    `before` is the poll before it, from which rates are counted. `error` says why the last poll failed; empty if it
    didn't.
    """
    head, foot = _head(now, age_s, error, clock, view), Text(KEYS if view.keys else "Ctrl-C quits", "dim")
    if view.legend:
        return Screenful(head, Text(LEGEND), foot, view)
    if view.all_events:
        gaps = [Text(f"PARTIAL: {one_line(gap)}", "yellow") for gap in now.event_gaps]
        return Screenful(head, Stack(*gaps, *map(_event_line, reversed(now.events))), foot, view)
    if view.all_problems or view.lines < PINNED_LINES_MIN:
        return Screenful(head, body(before, now, view), foot, view)
    return Screenful(head, Stack(*_tables(before, now, view)), foot, view, _problems(now, view), _activity(now), now)


def _head(now: Sample, age_s: float, error: str, clock: str, view: View) -> Text:
    number = now.health.config_number
    head = Text(no_wrap=True, overflow="ellipsis")
    head.append("raftkv top", "bold")
    head.append(f"  {clock}  configuration {'unknown' if number is None else f'#{number}'}  ")
    problems = now.health.problems
    if error:
        head.append(f"NO ANSWER for {age_s:.0f} s: {one_line(error)}", "bold red")
        return head
    head.append(f"UNHEALTHY: {count(len(problems), 'problem')}" if problems else "healthy", _colour(not problems))
    if view.paused:
        head.append("  PAUSED", "bold yellow")
    elif age_s > 2 * view.interval_s + 1:
        head.append(f"  {age_s:.0f} s old", "yellow")
    head.append(f"  by {view.sort}{' reversed' if view.reverse else ''}, every {view.interval_s:g} s")
    return head


def body(before: Sample | None, now: Sample, view: View) -> RenderableType:
    """Return the problems, tables, transactions and locks."""
    return Stack(*_problems(now, view), *_tables(before, now, view), Text(), *_activity(now))


def _problems(now: Sample, view: View) -> list[RenderableType]:
    return [_Problems(now.health.problems, view), Text()] if now.health.problems else []


def _tables(before: Sample | None, now: Sample, view: View) -> list[RenderableType]:
    speed = rates(before, now)
    parts: list[RenderableType] = [] if now.nodes is None else [*_nodes(now.nodes, view), Text()]
    loads = shard_loads(before, now)
    parts += [_replicas(now, speed, view), Text(), _shards(now, speed, loads, view)]
    if now.health.moves:
        parts += [Text(), _moves(now.health.moves), *map(Text, summary_lines(now.health.moves))]
    if any(load.per_s for load in loads.values()):
        parts += [Text(), _busiest(now, loads, view)]
    return parts


def _activity(now: Sample) -> list[RenderableType]:
    load = now.load
    oldest = f", the oldest for {load.oldest_s:.1f} s" if load.open else ""
    return [
        Text(f"transactions: {load.open} open over several groups{oldest}"),
        Text(f"locks: {load.prepared} prepared, {count(load.locked_keys, 'key')} explicitly, {load.waiting} waiting"),
    ]


@dataclass(frozen=True, slots=True)
class _Problems:
    """The problems, cut to a sixth of the screen after wrapping, so that the tables stay visible."""

    problems: Sequence[str]
    view: View

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        text = Text("\n".join(f"UNHEALTHY: {one_line(problem)}" for problem in self.problems), "red")
        lines = list(text.wrap(console, options.max_width))
        most = max(2, self.view.lines // 6)
        if len(lines) > most and not self.view.all_problems:
            how = _how_to_see_all("status", self.view)
            lines[most - 1 :] = [Text(f"… {len(lines) - most + 1} more lines: {how}", "red")]
        yield from lines


def _table(*columns: str, numbers: Sequence[str] = (), is_terminal: bool = False) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, header_style="bold")
    for name in columns:
        gives = name in _GIVE_WAY
        overflow: OverflowMethod = "fold" if name == "WHICH" else "ellipsis"
        heading = _ON_TERMINAL.get(name, name) if is_terminal else name
        table.add_column(heading, justify="right" if name in numbers else "left", no_wrap=not gives, overflow=overflow)
    return table


_ON_TERMINAL = {"PER S": "COMMIT/S", "MS": "RTT MS", "WHICH": "SHARD IDS"}
"""Scripts may rely on the original headings."""
_GIVE_WAY = ("ADDRESS", "WAITS FOR", "WHICH")
"""Columns that become narrower if there isn't room for all."""


NARROW = 72
"""A screen with fewer columns doesn't show all numbers of a replica."""


def _nodes(overview: Overview | str, view: View) -> list[RenderableType]:
    """Return the table of nodes, their summary, and what the reconciler is waiting for."""
    if isinstance(overview, str):
        return [Text(f"nodes: unknown: {one_line(overview)}", "yellow")]
    names = [name for name in needed_columns(overview) if name != "MEMBERS"]
    table = _table(*names, numbers=("FREE", "REPLICAS", "LEADERS"))
    for node in overview.nodes:
        colour, cells = {"up": "", "silent": "bold red", "dead": "bold red"}.get(node.state, "yellow"), cells_of(node)
        table.add_row(*(Text(cells[name], colour if name == "STATE" else "") for name in names))
    waits = [f"WAITING: {one_line(wait)}" for wait in overview.waits]
    if len(waits) > WAITS_SHOWN and not view.all_problems:
        waits[WAITS_SHOWN - 1 :] = [f"… {len(waits) - WAITS_SHOWN + 1} more: {_how_to_see_all('nodes', view)}"]
    return [table, Text(summary(overview)), *(Text(wait, "yellow") for wait in waits)]


def _how_to_see_all(command: str, view: View) -> str:
    return "press a to show all" if view.keys else f"`raftkv-ctl {command}` shows all"


def _replicas(now: Sample, speed: Mapping[Group, float], view: View) -> Table:
    numbers = ("ID", "TERM", "COMMIT", "LAG", "PER S", "MS")
    left_out = ("TERM", "COMMIT", "MS") if view.columns < NARROW else ()
    names = ("GROUP", "ID", "ADDRESS", "STATE", "TERM", "COMMIT", "LAG", "PER S", "MS")
    table = _table(*(name for name in names if name not in left_out), numbers=numbers, is_terminal=view.is_terminal)
    for replica in _sorted(now, speed, view):
        latency_s = now.latencies_s.get(replica.address)
        leads = replica.state == "leader"
        state = "no group" if replica.state == UNFORMED and view.is_terminal else replica.state
        cells: list[str | Text] = [
            _name(replica),
            _number(replica.replica),
            Text(replica.address),  # rich would parse "[fd00::1]" as markup
            Text(state, state_colour(replica.state)),
            _number(replica.term),
            _number(replica.commit_index),
            Text(_number(replica.lag), "yellow" if (replica.lag or 0) >= LAG_MANY else ""),
            _rate(speed.get(group_of(replica))) if leads else "",
            "-" if latency_s is None else f"{1000 * latency_s:.1f}",
        ]
        table.add_row(*(cell for name, cell in zip(names, cells, strict=True) if name not in left_out))
    return table


def _sorted(now: Sample, speed: Mapping[Group, float], view: View) -> list[ReplicaHealth]:
    """Return the replicas in the order that the user has chosen.

    By lag, rate and latency the greatest come first; by lag and latency, those that are down come before all others.
    """
    replicas = list(now.health.replicas)
    infinite = float("inf")
    if view.sort == "state":
        order = ("down", UNFORMED, "candidate", "precandidate", "leader")
        replicas.sort(key=lambda each: order.index(each.state) if each.state in order else len(order))
    elif view.sort == "lag":
        replicas.sort(key=lambda each: infinite if each.lag is None else each.lag, reverse=True)
    elif view.sort == "rate":
        replicas.sort(key=lambda each: speed.get(group_of(each), -1.0), reverse=True)
    elif view.sort == "ms":
        replicas.sort(key=lambda each: now.latencies_s.get(each.address, infinite), reverse=True)
    return replicas[::-1] if view.reverse else replicas


def _shards(now: Sample, speed: Mapping[Group, float], loads: Mapping[int, ShardLoad], view: View) -> Table:
    more = _LOAD_COLUMNS if view.columns >= NARROW else ()
    numbers = ("SHARDS", "PER S", *_RATE_COLUMNS)
    table = _table("GROUP", "SHARDS", "STATE", "PER S", "WHICH", *more, numbers=numbers, is_terminal=view.is_terminal)
    by_group: dict[tuple[int, str], list[int]] = {}
    for shard in now.health.shards:
        by_group.setdefault((shard.gid, shard.state), []).append(shard.shard)
    rows = {**{(replica.gid, "-"): [] for replica in now.health.replicas if replica.gid is not None}, **by_group}
    served = {gid for gid, _ in by_group}
    totals = {
        row: ShardLoad(sum(each.reads_per_s for each in known), sum(each.writes_per_s for each in known))
        for row, shards in by_group.items()
        if (known := [loads[shard] for shard in shards if shard in loads])
    }
    most = max((load.per_s for load in totals.values()), default=0.0)
    for (gid, state), shards in sorted(rows.items()):
        if not shards and gid in served:
            continue
        rate = _rate(speed.get(("shardkv", gid))) if state == "serving" else ""
        shown = Text(state, "" if state in ("serving", "-") else "yellow")
        cells = _load_cells(totals.get((gid, state)), most, view) if more else ()
        table.add_row(str(gid) if gid else "none", str(len(shards)), shown, rate, ranges(shards) or "-", *cells)
    return table


def _busiest(now: Sample, loads: Mapping[int, ShardLoad], view: View) -> Table:
    table = _table("BUSIEST SHARDS", "GROUP", *_LOAD_COLUMNS, numbers=_RATE_COLUMNS)
    busy = [each for each in now.health.shards if each.shard in loads and loads[each.shard].per_s]
    most = max(load.per_s for load in loads.values())
    for each in sorted(busy, key=lambda each: -loads[each.shard].per_s)[:BUSIEST_SHARDS]:
        table.add_row(str(each.shard), str(each.gid), *_load_cells(loads[each.shard], most, view))
    return table


_RATE_COLUMNS = ("READS/S", "WRITES/S")
_LOAD_COLUMNS = (*_RATE_COLUMNS, "LOAD")


def _load_cells(load: ShardLoad | None, most_per_s: float, view: View) -> Sequence[str | Text]:
    if load is None:
        return "-", "-", ""
    length = math.ceil(BAR_COLUMNS * (load.per_s / most_per_s)) if most_per_s else 0
    return _rate(load.reads_per_s), _rate(load.writes_per_s), Text(("█" if view.is_terminal else "#") * length, "cyan")


def _moves(moves: Sequence[MoveHealth]) -> Table:
    table = _table("SHARD", "FROM", "TO", "PHASE", "BYTES", "SECONDS", "WAITS FOR", numbers=("BYTES", "SECONDS"))
    for move in moves:
        age = "-" if move.age_s is None else f"{move.age_s:.0f}"
        waits = Text(one_line(move.waits_for or move.slowed_by or "-"), "red" if move.waits_for else "")
        source = "-" if move.source < 0 else str(move.source)
        table.add_row(str(move.shard), source, str(move.target), move.phase, f"{move.size_bytes:,}", age, waits)
    return table


def _name(replica: ReplicaHealth) -> str:
    return f"{replica.group} (left)" if replica.has_left else replica.group


def _number(number: int | None) -> str:
    return "-" if number is None else str(number)


def _rate(rate: float | None) -> str:
    return "-" if rate is None else f"{rate:,.0f}" if rate >= 10 else f"{rate:.1f}"


def _colour(well: bool) -> str:
    return "green" if well else "bold red"


def state_colour(state: str) -> str:
    return {"leader": "bold green", "follower": "", "down": "bold red"}.get(state, "yellow")
