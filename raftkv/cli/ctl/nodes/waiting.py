"""How Init, Scale and Decommission wait for their effect.

The controllers do the work, so interrupting a command that waits never undoes anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure, one_line
from raftkv.cli.interpreter.command_table import Call, Flag
from raftkv.cli.output.progress import progress
from raftkv.client.admin import nodes as sdk
from raftkv.protocol.errors import Busy, Unavailable

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.nodes import Overview


POLL_S = 0.25
STALL_S = 120.0
"""How long a command waits without progress. The reconciler needs about a minute to retry a failed move."""
CONTINUES = "the work continues, and `raftkv-ctl Nodes` shows its progress"
UNKNOWN = "the request may have been committed; `raftkv-ctl Nodes` shows that, and it is safe to run the command again"
WAITS_SHOWN = 3
WAIT_HELP = (
    "Returns when done, or fails after two minutes without progress (or --timeout, if longer); the work continues."
)

NO_WAIT = Flag(("--no-wait",), "return once the request is committed", variable=False)


async def wait_until(session: Session, call: Call, is_done: Callable[[Overview], bool]) -> Overview:
    """Poll until `is_done`, through elections among the controllers. Raise LocalFailure if there is no progress."""
    client, loop = session.controllers(call.options), asyncio.get_running_loop()
    stall_s = max(STALL_S, session.timeout_s(call.options))
    deadline_s, waits = loop.time() + stall_s, ["the controllers are not responding"]
    seen: set[str] = set()
    with session.on_interrupt(CONTINUES), progress(str(call), None, counted=False) as show:
        while loop.time() < deadline_s:
            try:
                overview = await sdk.overview(client)
            except (Unavailable, Busy) as error:
                waits = [str(error)]
            else:
                if is_done(overview):
                    return overview
                waits = list(overview.waits)
                # A move that fails again and again repeats its lines.
                if not seen.issuperset(waits):
                    deadline_s, seen = loop.time() + stall_s, seen.union(waits)
            show(0, "\n".join(["", *map(one_line, waits[:WAITS_SHOWN])]))
            await asyncio.sleep(POLL_S)
    reason = "; ".join(waits) or "no reason reported"
    raise LocalFailure(f"{call}: no progress for {stall_s:g} s: {reason}; {CONTINUES}", ExitCode.UNAVAILABLE)
