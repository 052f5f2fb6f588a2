"""Turns the SDK's refusals, which name Python arguments and placeholders, into advice for the command line."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from raftkv.cli.ctl.retain import known_rules, retain_command
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.pasting import command_line
from raftkv.client.ranges.names import DELIMITERS
from raftkv.client.undo.rules import IN_BACKUPS
from raftkv.protocol.durations import format_duration
from raftkv.protocol.errors import NotRetained, UndoRefused
from raftkv.protocol.timestamps import format_exact

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session


async def not_retained(session: Session, call: Call, error: NotRetained, subject: bytes, is_key: bool) -> LocalFailure:
    """`subject` is the key or prefix of the call."""
    text = error.reason
    if subject and (remedy := error.remedy):
        if remedy.command == "raftkv-ctl retain PREFIX TIME":
            parent = subject[: max(map(subject.rfind, DELIMITERS)) + 1] if is_key else b""
            text = remedy.text(retain_command(session, parent or subject))
        else:
            text = remedy.text(command_line(session, "raftkv-kv", "changes", (), "--key", subject))
    if error.floor_us:
        rules = [rule for rule in await known_rules(session, call, subject) or () if subject.startswith(rule.prefix)]
        keep_s = max((rule.keep_s for rule in rules), default=0)
        is_moving = keep_s and error.floor_us / 1e6 < time.time() - keep_s  # trimming would soon overtake a timestamp
        since = format_duration(keep_s) if is_moving else format_exact(error.floor_us + 999)
        text += f"; {IN_BACKUPS}; for all that is retained, use --since {since}"
    return LocalFailure(f"{call}: {text}")


def refused(call: Call, error: UndoRefused) -> LocalFailure:
    advice = ["; --with-ttl undoes keys with a TTL"] if "ttl" in error.examples else []
    if not call.words:
        advice.append("; --skip undoes only the other keys")
    return LocalFailure(f"{call}: {error.problem}; nothing was written{''.join(advice)}")
