"""`raftkv-ctl Drain`, `Decommission` and `Repair`: take nodes out of service, and control automatic repair."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.nodes.waiting import NO_WAIT, UNKNOWN, WAIT_HELP, wait_until
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, one_line
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, Option
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Result
from raftkv.client.admin import nodes as sdk
from raftkv.client.admin.drain import MustStay, drain
from raftkv.machines.nodes.facts import DELAY_S_MIN
from raftkv.machines.nodes.permits import PERMIT_S
from raftkv.protocol.durations import LIFETIME_S_MAX, parse_duration

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.nodes import Overview


def _parse_delay(text: str) -> int:
    return round(1000 * parse_duration(text, LIFETIME_S_MAX))


CANCEL = Flag(("--cancel",), "keep the node; moves in progress finish", variable=False)
AFTER = Option(("--after",), "replace a replica that is silent this long", _parse_delay, "TIME", "5m", variable=False)


async def _drain(session: Session, call: Call) -> Result:
    name = call.words[0].decode(errors="replace")
    client, timeout_s = session.controllers(call.options), session.timeout_s(call.options)
    try:
        with session.on_interrupt("don't stop the node"), progress(str(call), None, counted=False) as show:
            await drain(client, name, timeout_s, lambda reason: show(0, f"\n{one_line(reason)}"))
    except MustStay as error:
        raise LocalFailure(f"Drain: {error}", ExitCode.UNAVAILABLE) from None
    note(f"{session.settings.program}: {name} may be stopped within {PERMIT_S:g} s")
    return Done({"node": name, "permit_s": PERMIT_S})


async def _decommission(session: Session, call: Call) -> Result:
    names, cancel = [word.decode(errors="replace") for word in call.words], call.get(CANCEL)
    with session.on_interrupt(UNKNOWN):
        leaving = await sdk.decommission(session.controllers(call.options), *names, cancel=cancel)

    def is_done(overview: Overview) -> bool:
        states = {each.state for each in overview.nodes if each.node.id in leaving}
        if states - {"leaving"}:
            raise LocalFailure(f"{call}: another client has cancelled it")
        return not states

    if not cancel and not call.get(NO_WAIT):
        await wait_until(session, call, is_done)
        for name in names:
            note(f"{session.settings.program}: {name} has no replicas any more, and can be shut down")
    return Done({"node": names[0], "nodes": names})


async def _repair(session: Session, call: Call) -> Result:
    word, after_ms = call.words[0].lower() if call.words else None, call.get(AFTER)
    if word not in (b"off", b"on") and (word is not None or after_ms is None):
        raise UsageError("Repair: specify off, on or --after TIME; `Nodes` shows the current setting")
    with session.on_interrupt(UNKNOWN):
        await sdk.set_repair(session.controllers(call.options), None if word is None else word == b"on", after_ms)
    if after_ms is not None and after_ms < 1000 * DELAY_S_MIN:
        note(f"{session.settings.program}: a repair waits at least {DELAY_S_MIN:g} s, to recognize a partition")
    return Done()


DRAIN = Command(
    "Drain",
    "wait until a node may be stopped",
    _drain,
    (Argument("NODE", completes="nodes"),),
    details="Waits until the node's groups keep a majority without it, and moves its leaders away. It then has a\n"
    "permit for 60 s, or until it restarts; only one node of any group has one at a time. Exits with 3 if the\n"
    "node must still run after --timeout.",
    examples=("Drain 10.0.0.2:7000 --timeout 600",),
    writes=True,
    topic="Nodes",
)

DECOMMISSION = Command(
    "Decommission",
    "move all replicas off nodes, and remove them",
    _decommission,
    (Argument("NODE", many=True, completes="nodes"),),
    (CANCEL, NO_WAIT),
    "NODE is its HOST:PORT, or its ID if two nodes have that address. Keep it running until the command returns.\n"
    f"A dead node's replicas are replaced without the repair delay. Refused if they can't be placed.\n{WAIT_HELP}",
    ("Decommission 10.0.0.2:7000", "Decommission 10.0.0.2:7000 --cancel"),
    writes=True,
    topic="Nodes",
)

REPAIR = Command(
    "Repair",
    "turn automatic repair and balancing off or on",
    _repair,
    (Argument("off|on", required=False, choices=("off", "on")),),
    (AFTER,),
    "Turn repair off for maintenance that takes longer than the delay. Moves in progress finish, and Scale and\n"
    "Decommission still work. A damaged replica is rebuilt without the delay.",
    ("Repair off", "Repair on --after 10m"),
    writes=True,
    topic="Nodes",
)
