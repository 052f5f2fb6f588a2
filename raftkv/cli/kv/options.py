"""The options that several commands of `raftkv-kv` share, and what they mean."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Call, Flag, Option, parse_bytes, parse_count
from raftkv.protocol.durations import LIFETIME_S_MAX, parse_duration
from raftkv.protocol.errors import VersionMismatch

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.txn.transaction import Transaction

KEYS_IN_FLIGHT = 64
"""The maximum number of concurrent requests of one command, and of values that it buffers."""

SNAPSHOT = Flag(("--snapshot",), "read from a consistent snapshot", variable=False)
IF_VERSION = Option(
    ("--if-version",),
    "conditional write: only if the key has version N (0: only if it is absent)",
    partial(parse_count, least=0),
    "N",
    variable=False,
)
FROM = Option(
    ("--from",),
    "start of the key range (inclusive)",
    parse_bytes,
    "KEY",
    variable=False,
    if_empty="start at the first key; omit it if that is meant",
    completes="keys",
)
TO = Option(
    ("--to",),
    "end of the key range (exclusive)",
    parse_bytes,
    "KEY",
    variable=False,
    if_empty="select no key; omit it for a range without an end",
    completes="keys",
)


KILL_MODES = ("group", "mixed")


def _parse_kill_mode(text: str) -> str:
    if text not in KILL_MODES:
        raise ValueError(f"{text!r} is not a kill mode; use group or mixed")
    return text


KILL_MODE = Option(
    ("--kill-mode",),
    "group also signals COMMAND's children; mixed signals only COMMAND, until the final SIGKILL",
    _parse_kill_mode,
    "MODE",
    "group",
    variable=False,
    choices=KILL_MODES,
)


def parse_wait(text: str) -> float:
    return parse_duration(text, LIFETIME_S_MAX, may_be_zero=True)


def has_bounds(call: Call) -> bool:
    return FROM in call.options or TO in call.options


def check_kill_mode(call: Call) -> None:
    """Raise UsageError if --kill-mode has no command to apply to."""
    if KILL_MODE in call.options and not call.program:
        raise UsageError(f"{call.command.name}: --kill-mode needs -- COMMAND")


async def check_if_version(session: Session, call: Call, txn: Transaction | None) -> None:
    """Check the condition of a write in a transaction. The key is read, so Commit checks that it still holds."""
    if txn is None or IF_VERSION not in call.options:
        return
    found = await session.look_up(call.options, call.words[0])
    if found is not None and not found.version:
        raise LocalFailure(
            f"{call}: version mismatch: this transaction has already written the key; nothing was written"
        )
    if (version := 0 if found is None else found.version) != call.get(IF_VERSION):
        raise VersionMismatch(version)
