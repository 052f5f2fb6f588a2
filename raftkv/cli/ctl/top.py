"""`raftkv-ctl Top`. The handler imports the display, because that loads rich."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.status.command import cluster_health
from raftkv.cli.ctl.status.forms import HEALTH
from raftkv.cli.interpreter.command_table import Call, Command, Option
from raftkv.cli.interpreter.options import OUTPUT
from raftkv.cli.output.forms import TEXT, Forms
from raftkv.client.settings import parse_seconds

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.output.results import Result


INTERVAL = Option(("--interval",), "polling interval", parse_seconds, "SECONDS", "1", variable=False)


async def _top(session: Session, call: Call) -> Result:
    from raftkv.cli.tools.top.screen import monitor
    from raftkv.cli.tools.top.view import View

    output = call.get(OUTPUT) or session.settings.output
    client, controllers = session.controllers(call.options), session.settings.controllers
    if output == "json":
        return await cluster_health(client, controllers, session.timeout_s(call.options))
    view = View(interval_s=call.get(INTERVAL, 1.0), is_terminal=output == "table")
    return await monitor(client, controllers, session.timeout_s(call.options), view)


TOP = Command(
    "Top",
    "monitor the cluster until you press q",
    _top,
    (),
    (INTERVAL,),
    "The same as `raftkv top`. In a pipe, or with `-o plain`, it prints once; exit code 5 if anything is unhealthy.\n"
    "`-o json` prints the object of Status.",
    ("Top", "Top --interval 5"),
    forms=Forms(plain=TEXT.plain, json=HEALTH.json),
    topic="Monitoring",
)
