"""`raftkv-ctl Retain`, and what other commands say about retention rules.

Commands of `raftkv-kv` import this module for those notices, so what only Retain needs is imported on demand.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag
from raftkv.cli.interpreter.confirmation import can_ask
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.pasting import command_line
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.forms import OK, Forms, as_typed, json_bytes, shards_text, table
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Nothing, Result, Survey, size_text
from raftkv.protocol.durations import format_duration, parse_duration
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError, TooLarge
from raftkv.protocol.limits import RETENTION_MS_MAX, RETENTION_MS_MIN

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.undo.rules import Retention

T = TypeVar("T")

EXAMPLE_TIME = "7d"
RETAIN_HINT = f"`raftkv-ctl retain PREFIX {EXAMPLE_TIME}` keeps old values, so that `undo` can revert mistakes"
TIMEOUT_SHARE = 0.1
"""The share of a command's timeout that a read for a mere notice may take."""


class Rules(Survey, frozen=True):
    """What Retain alone returns. `fixes` has the command for each rule about which the shards differ."""

    rules: Sequence[Retention]
    fixes: Mapping[bytes, str]


def retain_command(session: Session, prefix: bytes, keep_s: float | None = None) -> str:
    time = EXAMPLE_TIME if keep_s is None else format_duration(keep_s)
    if not prefix:
        return command_line(session, "raftkv-ctl", "retain", (), "--all", time)
    return command_line(session, "raftkv-ctl", "retain", [prefix, time])


async def briefly(session: Session, call: Call, read: Awaitable[T]) -> T | None:
    """Return the result of a read that a command can do without, or None if it fails or is slow."""
    try:
        async with asyncio.timeout(session.timeout_s(call.options) * TIMEOUT_SHARE):
            return await read
    except (RaftKVError, TimeoutError):
        return None


async def known_rules(session: Session, call: Call, prefix: bytes = b"") -> list[Retention] | None:
    return await briefly(session, call, session.kv(call.options).retention(prefix))


async def _own_rule(session: Session, call: Call) -> Retention | None:
    rules = await known_rules(session, call, call.words[0])
    return next((rule for rule in rules or () if rule.prefix == call.words[0]), None)


def _keep_s(call: Call) -> float | None:
    """Return the time of a call that changes a rule; None for --off."""
    if len(call.words) != (1 if call.get(OFF) else 2):
        raise UsageError("Retain takes PREFIX or --all, and TIME or --off; alone, it lists the rules")
    if call.get(OFF):
        return None
    if call.words[0].endswith(b"*") and not call.is_literal(0):
        raise UsageError(
            "Retain: PREFIX is literal, not a pattern; omit the *, or put -- before PREFIX if keys have it"
        )
    try:
        keep_s = parse_duration(call.words[1].decode("utf-8", "replace"), RETENTION_MS_MAX / 1000)
    except ValueError as error:
        raise UsageError(f"Retain: {error}") from None
    if keep_s * 1000 < RETENTION_MS_MIN:
        raise UsageError("Retain: TIME must be at least 1s; --off removes a rule")
    return keep_s


async def _retain(session: Session, call: Call) -> Result:
    from raftkv.client.undo.rules import longest_times_s

    if not call.words and not call.get(OFF):
        rules = await session.kv(call.options).retention(database_prefix(call))
        if not rules:
            note(f"{session.settings.program}: nothing is retained; {RETAIN_HINT}")
        broken = [rule for rule in rules if rule.missing or not rule.is_uniform]
        times_s = await longest_times_s(session.kv(call.options), b"") if broken else {}
        fixes = {rule.prefix: retain_command(session, rule.prefix, times_s.get(rule.prefix)) for rule in broken}
        return Rules(rules, fixes)
    keep_s, prefix, where = _keep_s(call), call.words[0], f"{session.settings.program}: {call}"
    if keep_s is not None and not call.get(YES):
        before_s = (await longest_times_s(session.kv(call.options), prefix)).get(prefix, 0.0)
        if keep_s < before_s:
            times = f"{format_duration(before_s)} to {format_duration(keep_s)}"
            raise UsageError(
                f"{call}: the rule would be shortened from {times}, so older changes are permanently deleted; "
                "pass --yes to confirm"
            )
    existed = await _change_rule(session, call, keep_s)
    if keep_s is None and not existed:
        note(f"{where}: there was no rule for exactly this prefix; Retain alone lists the rules")
    return Done({"prefix": json_bytes(prefix), "keep_s": keep_s, "existed": existed})


async def _change_rule(session: Session, call: Call, keep_s: float | None) -> bool:
    try:
        return await session.kv(call.options).retain(call.words[0], keep_s, all=not call.words[0])
    except OutcomeUnknown as error:
        text = f"{call}: {error.details.problem or error}; only some shards may have the change; run it again"
        raise LocalFailure(text, ExitCode.OUTCOME_UNKNOWN) from None
    except TooLarge as error:
        error.advice = "remove a rule with --off, or retain a shorter prefix that covers several"
        raise


async def _preview_removal(session: Session, call: Call) -> Result:
    _keep_s(call)
    if (session.is_interactive or can_ask()) and (rule := await _own_rule(session, call)):
        size = f"{size_text(rule.size_bytes)} of changes{f' since {_floor(rule)}' if rule.floor else ''}"
        note(f"{session.settings.program}: the rule for {show_word(rule.prefix)} has {size}")
    return Nothing()


def _floor(rule: Retention) -> str | None:
    from raftkv.protocol.timestamps import format_exact

    return None if rule.floor is None else format_exact(round(rule.floor * 1e6))


def _lines(result: Rules) -> list[str]:
    rows, problems = [], []
    for rule in result.rules:
        name = as_typed(rule.prefix)
        rows.append([name, format_duration(rule.keep_s), size_text(rule.size_bytes), _floor(rule) or "-"])
        if fix := result.fixes.get(rule.prefix):
            problem = f"is missing in {shards_text(rule.missing)}" if rule.missing else "has different times in shards"
            problems += [f"INCOMPLETE: the rule for {name} {problem}; repeat an --off, or else run:", f"  {fix}"]
    if not rows:
        return []
    return [*table(["PREFIX", "TIME", "SIZE", "FLOOR"], rows), *([""] if problems else []), *problems]


def _object(result: Rules) -> Mapping[str, Any]:
    def members(rule: Retention) -> Mapping[str, Any]:
        numbers = {"keep_s": rule.keep_s, "bytes": rule.size_bytes, "floor": _floor(rule)}
        return {"prefix": json_bytes(rule.prefix), **numbers, "missing": rule.missing, "uniform": rule.is_uniform}

    return {"rules": [members(rule) for rule in result.rules]}


ALL = Flag(("--all",), "instead of a PREFIX: the rule for all keys", variable=False, forms=OK)
OFF = Flag(
    ("--off",),
    "delete the rule for PREFIX, and its old values; prompts on a terminal, otherwise requires --yes",
    variable=False,
    danger="its old values will be permanently deleted",
    preview=_preview_removal,
    forms=OK,
)
YES = Flag(("--yes",), "confirm --off or a shorter TIME", variable=False)


RETAIN = Command(
    "Retain",
    "keep old values for Undo, or list the rules",
    _retain,
    (
        Argument("PREFIX", required=False, completes="keys", if_empty="select all keys; write --all if that is meant"),
        Argument("TIME", required=False),
    ),
    (
        ALL,
        OFF,
        YES,
    ),
    "From now on, each change of a key with the PREFIX records what it replaced, for TIME. `raftkv-kv Changes`\n"
    "lists these records, and `raftkv-kv Undo` reverts them. A shorter TIME deletes the older ones, and needs --yes.\n"
    "After an error, run the command again.\n"
    "Alone, lists each rule with its size before replication, and its floor: the earliest time that Undo accepts.",
    ("Retain app/ 7d", "Retain", "Retain --all 1d --db 2", "Retain app/ --off"),
    danger="users who may read a key can also read its old values, such as replaced secrets",
    writes=True,
    forms=Forms(plain=_lines, json=_object),
    forms_of_many=OK,
    topic="Maintenance",
)
