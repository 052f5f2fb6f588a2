"""`raftkv-ctl Init`, `Nodes`, `Scale`, `Drain`, `Decommission` and `Repair`.

The controllers do the work, so interrupting a command that waits never undoes anything.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_number
from raftkv.cli.ctl.nodes.report import NodeReport
from raftkv.cli.ctl.retain import RETAIN_HINT
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, one_line
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Nothing, Result, count, size_text
from raftkv.client.admin import nodes as sdk
from raftkv.client.admin.drain import MustStay
from raftkv.client.admin.drain import drain as drain_node
from raftkv.machines.nodes.facts import DELAY_S_MIN
from raftkv.machines.nodes.operations import check_replicas
from raftkv.machines.nodes.permits import PERMIT_S
from raftkv.protocol.errors import Busy, Unavailable

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.nodes import Overview

POLL_S = 0.25
STALL_S = 120.0
"""How long a command waits without progress. The reconciler needs about a minute to retry a failed move."""
CONTINUES = "the work continues, and `raftkv-ctl Nodes` shows its progress"
UNKNOWN = "the request may have been committed; `raftkv-ctl Nodes` shows that, and it is safe to run the command again"
WAITS_SHOWN = 3


async def init(session: Session, call: Call) -> Result:
    client = session.controllers(call.options)
    given = {
        name: call.options[name] for name in ("groups", "replicas", "shards") if call.options.get(name) is not None
    }
    try:
        with (
            _on_interrupt(session, "run the same command again to resume"),
            progress("Init", None, counted=False) as show,
        ):
            show(0, "starting the controllers")
            await sdk.initialize(client, **given)
    except sdk.AlreadyInitialized as error:
        actual, has_groups = await _creation_of(session, call)
        differing = [f"--{name} {actual[name]}" for name in given if actual.get(name, given[name]) != given[name]]
        if has_groups or differing:
            if not call.options.get("if_needed"):
                raise LocalFailure(f"Init: {error}; nothing was changed; `raftkv-ctl Nodes` shows it") from None
            instead = f", which has {' '.join(differing)}" if differing else ""
            note(f"{session.settings.program}: {error}{instead}; nothing was changed")
            return Done()
    overview = await _wait(session, call, lambda overview: overview.is_scaled and _all_joined(overview))
    note(f"{session.settings.program}: {RETAIN_HINT}")
    return Done({"nodes": len(overview.nodes), "groups": overview.policy.groups})


async def _creation_of(session: Session, call: Call) -> tuple[dict[str, int], bool]:
    """Return the existing cluster's options, and whether a group has joined. If none has, Init can be resumed."""
    client = session.controllers(call.options)
    try:
        overview, config = await sdk.overview(client), await client.query()
    except Unavailable:
        return {}, True
    actual = {"groups": overview.policy.groups, "replicas": overview.policy.replicas, "shards": config.shards}
    return actual, config.num > 0


def _all_joined(overview: Overview) -> bool:
    return all(each.state != "unknown" for each in overview.nodes)


async def nodes(session: Session, call: Call) -> Result:
    return NodeReport(await sdk.overview(session.controllers(call.options)))


async def scale(session: Session, call: Call) -> Result:
    if (replicas := _replicas_of(call)) is not None:
        return await _raise_replicas(session, call, replicas)
    groups = parse_number("GROUPS", call.words[0])
    if groups < 1:
        raise UsageError(f"{call}: a cluster needs at least one group")
    with _on_interrupt(session, UNKNOWN):
        await sdk.scale(session.controllers(call.options), groups)

    def is_done(overview: Overview) -> bool:
        if overview.policy.groups != groups:
            raise LocalFailure(f"{call}: another client has changed the scale to {overview.policy.groups}")
        return overview.is_scaled

    if not call.options.get("no_wait"):
        await _wait(session, call, is_done)
    return Done({"groups": groups})


def _replicas_of(call: Call) -> int | None:
    replicas: int | None = call.options.get("replicas")
    if bool(call.words) == (replicas is not None):
        raise UsageError("Scale: specify either GROUPS or --replicas N")
    return replicas


async def preview_replicas(session: Session, call: Call) -> Result:
    """Say what will be copied, before the user confirms it."""
    replicas, overview = _replicas_of(call), await sdk.overview(session.controllers(call.options))
    assert replicas is not None
    check_replicas(replicas, overview.policy.replicas)
    sizes = (each.size_bytes for node in overview.nodes for each in node.replicas if each.state == "leader")
    if added := replicas - overview.policy.replicas:
        note(
            f"{session.settings.program}: {count(len(overview.groups), 'group')}, including the controllers and the "
            f"coordinators, each get {added} more replicas; that copies about {size_text(added * sum(sizes))}"
        )
    return Nothing()


async def _raise_replicas(session: Session, call: Call, replicas: int) -> Result:
    with _on_interrupt(session, UNKNOWN):
        await sdk.raise_replicas(session.controllers(call.options), replicas)
    if not call.options.get("no_wait"):
        await _wait(session, call, lambda overview: all(each.healthy >= replicas for each in overview.groups))
    return Done({"replicas": replicas})


async def drain(session: Session, call: Call) -> Result:
    name = call.words[0].decode(errors="replace")
    client, timeout_s = session.controllers(call.options), session.timeout_s(call.options)
    try:
        with _on_interrupt(session, "don't stop the node"), progress(str(call), None, counted=False) as show:
            await drain_node(client, name, timeout_s, lambda reason: show(0, f"\n{one_line(reason)}"))
    except MustStay as error:
        raise LocalFailure(f"Drain: {error}", ExitCode.UNAVAILABLE) from None
    note(f"{session.settings.program}: {name} may be stopped within {PERMIT_S:g} s")
    return Done({"node": name, "permit_s": PERMIT_S})


async def decommission(session: Session, call: Call) -> Result:
    names, cancel = [word.decode(errors="replace") for word in call.words], bool(call.options.get("cancel"))
    with _on_interrupt(session, UNKNOWN):
        leaving = await sdk.decommission(session.controllers(call.options), *names, cancel=cancel)

    def is_done(overview: Overview) -> bool:
        states = {each.state for each in overview.nodes if each.node.id in leaving}
        if states - {"leaving"}:
            raise LocalFailure(f"{call}: another client has cancelled it")
        return not states

    if not cancel and not call.options.get("no_wait"):
        await _wait(session, call, is_done)
        for name in names:
            note(f"{session.settings.program}: {name} has no replicas any more, and can be shut down")
    return Done({"node": names[0], "nodes": names})


async def repair(session: Session, call: Call) -> Result:
    word, after_ms = call.words[0].lower() if call.words else None, call.options.get("after")
    if word not in (b"off", b"on") and (word is not None or after_ms is None):
        raise UsageError("Repair: specify off, on or --after TIME; `Nodes` shows the current setting")
    with _on_interrupt(session, UNKNOWN):
        await sdk.set_repair(session.controllers(call.options), None if word is None else word == b"on", after_ms)
    if after_ms is not None and after_ms < 1000 * DELAY_S_MIN:
        note(f"{session.settings.program}: a repair waits at least {DELAY_S_MIN:g} s, to recognize a partition")
    return Done()


async def _wait(session: Session, call: Call, is_done: Callable[[Overview], bool]) -> Overview:
    """Poll until `is_done`, through elections among the controllers. Raise LocalFailure if there is no progress."""
    client, loop = session.controllers(call.options), asyncio.get_running_loop()
    stall_s = max(STALL_S, session.timeout_s(call.options))
    deadline_s, waits = loop.time() + stall_s, ["the controllers are not responding"]
    seen: set[str] = set()
    with _on_interrupt(session, CONTINUES), progress(str(call), None, counted=False) as show:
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


@contextmanager
def _on_interrupt(session: Session, advice: str) -> Iterator[None]:
    """End the message with this advice if Ctrl-C cancels the block."""
    session.interrupt_advice = advice
    try:
        yield
    except Exception:
        session.interrupt_advice = None
        raise
    session.interrupt_advice = None
