"""What the demo shows: a transcript, which on a terminal is framed by the cluster's state and its events."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from itertools import groupby
from typing import Literal

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.rule import Rule
from rich.segment import Segment
from rich.text import Text

from raftkv.cli.exit_codes import one_line
from raftkv.cli.output.forms import shards_text
from raftkv.cli.tools.top.poll import Sample, Watch, shard_loads
from raftkv.cli.tools.top.view import events_pane, state_colour
from raftkv.protocol.errors import RaftKVError

Kind = Literal["title", "text", "command", "output", "checked"]
_LOOKS: dict[Kind, tuple[str, str]] = {
    "title": ("== ", "bold magenta"),
    "text": ("", ""),
    "command": ("$ ", "bold cyan"),
    "output": ("", "dim"),
    "checked": ("checked: ", "bold green"),
}
"""The prefix and style of each kind of line."""
POLL_S = 0.3
READING_S = 1.2
"""On a terminal, the pause before each command."""
GROUP_ROWS = 5


class Stage:
    """Prints the transcript, and never pauses."""

    def say(self, kind: Kind, text: str) -> None:
        prefix, _ = _LOOKS[kind]
        print(("\n" if kind == "title" else "") + prefix + text, flush=True)

    async def pause(self) -> None:
        """Give the user time to read."""

    async def wait_for_key(self, then: str) -> None:
        """Wait until the user wants to continue."""

    def show_cluster(self, watch: Watch) -> None:
        """Show the state of the cluster from now on."""


class LiveStage(Stage):
    """Draws the whole screen while `run` is running. `on_quit` is called when the user presses q."""

    def __init__(self, has_keyboard: bool, on_quit: Callable[[], object]) -> None:
        self.transcript: list[Text] = []
        self.changed = asyncio.Event()
        self._has_keyboard = has_keyboard
        self._on_quit = on_quit
        self._key = asyncio.Event()
        self._prompt = ""
        self._watch: asyncio.Future[Watch] = asyncio.get_running_loop().create_future()
        self._before: Sample | None = None
        self._now: Sample | None = None

    def say(self, kind: Kind, text: str) -> None:
        prefix, style = _LOOKS[kind]
        self.transcript += [*([Text()] if kind == "title" and self.transcript else []), Text(prefix + text, style)]
        self.changed.set()

    async def pause(self) -> None:
        await asyncio.sleep(READING_S)

    async def wait_for_key(self, then: str) -> None:
        if self._has_keyboard:
            self._prompt = f"Press any key {then}"
            self._key.clear()
            self.changed.set()
            await self._key.wait()
            self._prompt = ""

    def pressed(self, key: str) -> None:
        if key in ("q", "Q"):
            self._on_quit()
        self._key.set()

    def show_cluster(self, watch: Watch) -> None:
        self._watch.set_result(watch)

    async def poll(self) -> None:
        watch = await self._watch
        while True:
            try:
                self._before, self._now = self._now, await watch.poll()
            except RaftKVError as error:
                self.say("output", one_line(f"the view is out of date: {error}"))
            self.changed.set()
            await asyncio.sleep(POLL_S)

    async def run(self, draw: Callable[[RenderableType], None]) -> None:
        while True:
            self.changed.clear()
            draw(self)
            await self.changed.wait()

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        def lines_of(*parts: RenderableType) -> list[list[Segment]]:
            plain = options.update(height=None)
            return [line for part in parts for line in console.render_lines(part, plain, pad=False)]

        groups = list(self._groups())
        heading = Rule(Text("raftkv demo", "bold"), align="left", style="dim")
        top = lines_of(heading, *groups, *[Text(" ")] * (GROUP_ROWS - len(groups)), Rule(style="dim"))
        rows = max(1, options.max_height // 8)
        events = [] if self._now is None else lines_of(events_pane(self._now, rows))
        quits = "q quits" if self._has_keyboard else "Ctrl-C quits"
        foot = Text.assemble((self._prompt, "reverse"), "  " * bool(self._prompt), (quits, "dim"), no_wrap=True)
        height = max(1, options.max_height - len(top) - rows - 2)
        told = lines_of(*(line or Text(" ") for line in self.transcript[-height:]))[-height:]
        for line in [*top, *told, *[[]] * (height - len(told)), *events, *[[]] * (rows + 1 - len(events))]:
            yield from line
            yield Segment.line()
        yield from lines_of(foot)[0]

    def _groups(self) -> Iterator[Text]:
        """Yield a row for each group: the states of its replicas, its shards, and their writes."""
        if self._now is None:
            return
        health, loads = self._now.health, shard_loads(self._before, self._now)
        for (role, gid), replicas in groupby(health.replicas, lambda replica: (replica.role, replica.gid)):
            row = Text(f"{role if gid is None else f'group {gid}':<13}", no_wrap=True, overflow="ellipsis")
            for number, replica in enumerate(sorted(replicas, key=lambda replica: replica.address)):
                row.append(f"{number} {replica.state.removeprefix('pre'):<10}", state_colour(replica.state))
            if shards := [each.shard for each in health.shards if each.gid == gid]:
                writes = sum(loads[shard].writes_per_s for shard in shards if shard in loads)
                row.append(f"{shards_text(shards):<15}")
                row.append(f"{writes:,.0f} writes/s" if writes else "", "cyan")
            yield row
