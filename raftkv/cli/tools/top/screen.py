"""The command `raftkv top`: redraws the state of the cluster until the user presses `q`.

Polling never blocks input, so sorting and scrolling work while a daemon is not responding. The terminal is always
restored: on `q`, Ctrl-C, Ctrl-Z, SIGTERM, SIGHUP or an exception. Without a terminal it prints one plain snapshot.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import click
from rich.console import Console

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import ExitCode, LocalFailure, describe, exit_code_of
from raftkv.cli.interpreter.session import TIMEOUT_S_DEFAULT, SdkConnector
from raftkv.cli.output.results import Nothing, Result, Text
from raftkv.cli.settings.credentials import click_target, credential_options
from raftkv.cli.tools.daemons import CONTROLLERS_HELP, AddressesType, Seconds, option, tls_options
from raftkv.cli.tools.top.fullscreen import ENDING_SIGNALS, full_screen, handling, has_keyboard, live_console
from raftkv.cli.tools.top.poll import Sample, Watch
from raftkv.cli.tools.top.view import SORTS, View, body, screenful
from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.errors import RaftKVError

INTERVALS_S = (0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 60.0)
PLAIN_COLUMNS = 1000


@click.command()
@option("--interval", type=Seconds(), default="1", help="Polling interval; the + and - keys change it.")
@option("--sort", type=click.Choice(SORTS), default="group", help="Sort order of the replicas; the s key changes it.")
@option("--controllers", "--ctrl-peers", type=AddressesType(), help=CONTROLLERS_HELP)
@option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=f"{TIMEOUT_S_DEFAULT:g}",
    help="How long to wait for the first response.",
)
@tls_options
@credential_options
def top(**options: Any) -> int:
    """Monitor a cluster: nodes, leaders, terms, lag, rates, shards, migrations, transactions, events.

    \b
      raftkv top
      raftkv top --interval 5 --sort lag
      raftkv top | head                      without a terminal: print once; exit with 5 if unhealthy

    Keys: q quits, p pauses, s changes the sort column, r reverses the order, + and - change the interval, the arrow
    keys scroll, a shows all problems, e all events, and ? explains the keys and columns.

    COMMIT/S (PER S in a pipe) counts the log entries that a group commits; concurrent writes share an entry, and reads
    create none. READS/S and WRITES/S count keys, and the bars compare their sum. RTT MS is a daemon's response time. A
    daemon that does not respond within a second is shown as down.
    """
    controllers, timeout_s, access, arguments, _ = click_target()
    view = View(sort=options["sort"], interval_s=options["interval"])

    async def run() -> Result:
        async with SdkConnector(withheld=access.withheld, **arguments).controllers(controllers, timeout_s) as client:
            return await monitor(client, controllers, timeout_s, view)

    try:
        result = interrupts.run(run())
    except RaftKVError as error:
        raise LocalFailure(f"top: {describe(error, controllers=controllers)}", exit_code_of(error)) from None
    if isinstance(result, Text):
        print(result.text)
    return result.exit_code


async def monitor(client: Controllers, controllers: Sequence[str], timeout_s: float, view: View) -> Result:
    """Show the cluster until the user leaves. Without a terminal, return one snapshot as text."""
    console = live_console() if view.is_terminal else None
    watch = Watch(client, controllers, timeout_s, has_events=console is not None)
    first = await watch.poll()
    if console is None:
        await asyncio.sleep(view.interval_s)
        return snapshot(first, await watch.poll(), view)
    ended_by = await Display(console, watch, first, view).run()
    if ended_by is not None:
        signal.signal(ended_by, signal.SIG_DFL)
        os.kill(os.getpid(), ended_by)
    return Nothing()


def snapshot(before: Sample, now: Sample, view: View) -> Text:
    """Return the state of the cluster for a pipe or a file: without colours, and as wide as it needs to be."""
    view.all_problems, view.is_terminal = True, False
    console = Console(file=sys.stdout, width=PLAIN_COLUMNS, no_color=True, force_terminal=False)
    with console.capture() as captured:
        console.print(body(before, now, view))
    text = "\n".join(line.rstrip() for line in captured.get().splitlines())
    return Text(text, ExitCode.UNHEALTHY if now.health.problems else ExitCode.DONE)


class Display:
    """Polls the cluster and draws its state on a terminal until the user leaves."""

    def __init__(self, console: Console, watch: Watch, first: Sample, view: View) -> None:
        self._console = console
        self._watch = watch
        self._view = view
        self._before: Sample | None = None
        self._now = first
        self._error = ""
        self._changed = asyncio.Event()
        self._hurry = asyncio.Event()  # the pause or the interval has changed, so the next poll may be due earlier
        self._quit = False
        self._ended_by: int | None = None

    async def run(self) -> int | None:
        """Draw until the user leaves. Returns the signal that ended the display, if one did."""
        loop = asyncio.get_running_loop()
        polling = loop.create_task(self._poll())
        with ExitStack() as stack:
            stack.callback(polling.cancel)
            stack.enter_context(handling(ENDING_SIGNALS, self._end))
            draw = stack.enter_context(full_screen(self._console, self._pressed, self._changed.set))
            self._view.keys = has_keyboard()
            while not self._quit:
                clock = time.strftime("%H:%M:%S")
                self._view.columns, self._view.lines = self._console.size
                age_s = loop.time() - self._now.at_s
                draw(screenful(self._before, self._now, age_s, self._error, clock, self._view))
                self._changed.clear()
                await self._wait_for_change(polling)
        return self._ended_by

    async def _wait_for_change(self, polling: asyncio.Task[None]) -> None:
        """Wait until there is something new to show, at most a second, because the age of the figures is shown, too.

        Raises the exception that ended the polling, if there was one.
        """
        changed = asyncio.get_running_loop().create_task(self._changed.wait())
        try:
            await asyncio.wait({changed, polling}, timeout=1.0, return_when=asyncio.FIRST_COMPLETED)
        finally:
            changed.cancel()
        if polling.done():
            polling.result()

    async def _poll(self) -> None:
        """Poll the cluster forever. An error of the cluster is shown; any other exception is raised."""
        loop = asyncio.get_running_loop()
        while True:
            due_s = loop.time() + self._view.interval_s
            while self._view.paused or loop.time() < due_s:
                self._hurry.clear()
                try:
                    async with asyncio.timeout(None if self._view.paused else due_s - loop.time()):
                        await self._hurry.wait()
                except TimeoutError:
                    continue
                due_s = min(due_s, loop.time() + self._view.interval_s)
            try:
                sample = await self._watch.poll()
            except RaftKVError as error:
                self._error = str(error)
            else:
                if not self._view.paused:  # the user may have paused during the poll
                    self._before, self._now, self._error = self._now, sample, ""
            self._changed.set()

    def _pressed(self, key: str) -> None:
        view = self._view
        if key in ("q", "Q"):
            self._quit = True
        elif key in ("p", " "):
            view.paused = not view.paused
            self._hurry.set()
        elif key in ("?", "h"):
            view.legend, view.first_line = not view.legend, 0
        elif key == "a":
            view.all_problems, view.all_events, view.legend, view.first_line = not view.all_problems, False, False, 0
        elif key == "e":
            view.all_events, view.legend, view.first_line = not view.all_events, False, 0
        elif key == "s":
            view.sort = SORTS[(SORTS.index(view.sort) + 1) % len(SORTS)]
        elif key == "r":
            view.reverse = not view.reverse
        elif key in ("+", "-"):
            steps = sorted({*INTERVALS_S, view.interval_s})
            position = steps.index(view.interval_s) + (1 if key == "+" else -1)
            view.interval_s = steps[max(0, min(position, len(steps) - 1))]
            self._hurry.set()
        elif key in ("up", "k", "down", "j", "pageup", "pagedown"):
            page = max(1, self._console.size.height - 3)
            view.first_line += {"up": -1, "k": -1, "down": 1, "j": 1, "pageup": -page, "pagedown": page}[key]
        self._changed.set()

    def _end(self, number: int) -> None:
        self._ended_by = number
        self._quit = True
        self._changed.set()
