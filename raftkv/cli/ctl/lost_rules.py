"""For `Restore` and `Leave --lost`: sets the retention rules again that their shards lack."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from raftkv.backup.retention import reinstate_rules
from raftkv.cli.ctl.retain import retain_command
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.printers import note
from raftkv.protocol.durations import format_duration

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session


async def set_rules_again(session: Session, call: Call, saved: Mapping[bytes, int]) -> None:
    """`saved` has the `keep_ms` of a backup's rules, by prefix. Raises RaftKVError."""
    if rules := await reinstate_rules(session.kv(call.options), saved):
        texts = (f"{show_word(prefix)} {format_duration(keep_ms / 1000)}" for prefix, keep_ms in rules.items())
        note(f"{session.settings.program}: {call}: retention rules set again: {', '.join(texts)}")


def rules_advice(session: Session, saved: Mapping[bytes, int]) -> str:
    """Return what to do if the command ends before `set_rules_again`, and can't be repeated."""
    commands = [f"`{retain_command(session, prefix, keep_ms / 1000)}`" for prefix, keep_ms in saved.items()]
    return f"if `raftkv-ctl Retain` then lacks the backup's rules, run {', '.join(commands)}" if commands else ""
