"""`Leave --lost`: declares groups lost after all their disks are gone. It reports the data loss first."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftkv.cli.ctl.arguments import parse_gids
from raftkv.cli.ctl.endangered_transactions import find_endangered, warning_lines
from raftkv.cli.ctl.lost_rules import set_rules_again
from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.interpreter.command_table import Call, Option
from raftkv.cli.output.forms import ranges
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Nothing, Result, count
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.controllers import Controllers
    from raftkv.client.admin.losses import Forecast


def _directory(text: str) -> str:
    if not text or "\0" in text:
        raise ValueError("empty or invalid directory name; is a shell variable unset?")
    return text


SALVAGED = Option(
    ("--salvaged",),
    "with --lost, first commit the transactions whose lost votes are in this backup from `raftkv salvage`",
    _directory,
    "DIR",
    variable=False,
)


async def show_loss(session: Session, call: Call) -> Result:
    """Report the expected data loss before the user confirms the command."""
    session.forecast = await _forecast(session, call)
    await _report(session, call, session.forecast)
    return Nothing()


async def declare_lost(session: Session, call: Call, *, skips_preview: bool) -> tuple[int, list[int] | None]:
    """Declare the groups lost. Return the latest configuration's number, and the shards that other groups take over.

    The shards are None if the groups were coordinators. Raises LocalFailure if the expected loss differs from the one
    that the user has seen.
    """
    seen = None if skips_preview else session.forecast
    forecast = await _forecast(session, call)
    if seen is None:
        await _report(session, call, forecast)
    elif seen._replace(in_doubt=0) != forecast._replace(in_doubt=0):
        raise LocalFailure(
            f"{call}: the expected loss has changed since it was shown; nothing was declared lost; run the command "
            "again"
        )
    if (directory := call.get(SALVAGED)) and forecast.shards:
        from raftkv.cli.ctl.salvaged_votes import commit  # loads the storage layer

        await commit(session, call, directory, forecast)
    config_num = await session.controllers(call.options).give_up_lost(forecast)
    if forecast.role == "coordinator":
        return config_num, None
    return config_num, [*forecast.shards, *(shard for shard, _ in forecast.kept)]


async def complete_rules(session: Session, call: Call) -> None:
    """Give the recreated shards the retention rules of the others, even those of an earlier, interrupted command."""
    try:
        if any(rule.missing or not rule.is_uniform for rule in await session.kv(call.options).retention()):
            await set_rules_again(session, call, {})
    except RaftKVError as error:
        problem = f"the loss is declared, but recreated shards may lack the retention rules: {describe(error)}"
        raise LocalFailure(f"{call}: {problem}; run the command again", exit_code_of(error)) from None


async def _forecast(session: Session, call: Call) -> Forecast:
    client = session.controllers(call.options)
    names = [name for word in call.words for name in word.decode("utf-8", "replace").lower().split(",")]
    if not any(name.startswith("coordinator") for name in names):
        return await client.foresee_loss(parse_gids(call.words))
    if SALVAGED in call.options:
        raise UsageError("Leave: coordinators hold no votes; omit --salvaged")
    return await client.foresee_loss(await _coordinators(client, names), role="coordinator")


async def _coordinators(client: Controllers, names: Sequence[str]) -> list[int]:
    """Return the gids of coordinators by their names, such as `coordinator-3`. Raises UsageError.

    A name without a number means the only registered group, or else group 1, the default of a new cluster.
    """
    gids = []
    for name in names:
        found = re.fullmatch(r"coordinator(?:-([1-9][0-9]{0,9}))?", name, re.ASCII)
        if found is None:
            raise UsageError(
                f"Leave: {name!r} is neither coordinator nor coordinator-3; declare other groups lost in a separate "
                "command"
            )
        registered = sorted(await client.coordinators()) if found[1] is None else []
        if len(registered) > 1:
            raise UsageError(f"Leave: specify the lost group: {', '.join(f'coordinator-{gid}' for gid in registered)}")
        gids.append(int(found[1]) if found[1] else registered[0] if registered else 1)
    return gids


async def _report(session: Session, call: Call, forecast: Forecast) -> None:
    endangered = await find_endangered(session.controllers(call.options), forecast)
    lines = [*lines_of(forecast, is_salvaged=SALVAGED in call.options), *warning_lines(endangered, forecast)]
    if (directory := call.get(SALVAGED)) and forecast.shards:
        from raftkv.cli.ctl.salvaged_votes import preview  # loads the storage layer

        lines += await preview(session, call, directory, forecast, endangered.voters)
    elif SALVAGED in call.options:
        lines.append("--salvaged has no effect, because no shard restarts empty")
    elif forecast.shards and (endangered.voters or endangered.gaps):
        lines.append("to keep acknowledged commits, run `raftkv salvage` first, and add --salvaged DIR")
    for line in lines:
        note(f"{session.settings.program}: {line}")


def lines_of(forecast: Forecast, *, is_salvaged: bool = False) -> list[str]:
    """Describe a forecast for the operator."""
    gids = forecast.gids
    groups = f"{'group' if len(gids) == 1 else 'groups'} {', '.join(map(str, gids))}"
    if forecast.role == "coordinator":
        return _coordinator_lines(forecast)
    lines = []
    if forecast.shards:
        lines.append(f"shards {ranges(forecast.shards)} restart empty: their data is lost with {groups}")
    for gid in sorted({gid for _, gid in forecast.kept}):
        shards = ranges([shard for shard, keeper in forecast.kept if keeper == gid])
        lines.append(f"shards {shards} revert to the copy that group {gid} had at the handoff: later writes are lost")
    if forecast.silent:
        silent = ", ".join(map(str, forecast.silent))
        lines.append(f"former groups not responding: {silent}; their copies of these shards are also lost")
    if forecast.shards:
        restore = f"raftkv-ctl Restore BACKUP --shards {ranges(forecast.shards)}"
        source = "" if is_salvaged else "`raftkv salvage` makes a backup from a remaining data directory; "
        lines.append(f"to refill the empty shards afterwards, run `{restore}`; {source}see `raftkv manual recovery`")
    return lines or [f"no data is lost with {groups}: other groups hold all shards"]


def _coordinator_lines(forecast: Forecast) -> list[str]:
    lines = []
    if forecast.in_doubt:
        lines.append(
            f"at most {count(forecast.in_doubt, 'transaction')} in doubt, which `raftkv-ctl Txns` shows as prepared"
        )
    if forecast.silent:
        silent = ", ".join(f"group {gid}" for gid in forecast.silent)
        lines.append(f"transactions in doubt could not be counted in {silent}: no leader responds")
    if not lines:
        return ["no transaction is waiting for a decision from these coordinators"]
    return [
        *lines,
        "each is committed if one of its shards has committed it, or if all its shards voted yes",
    ]
