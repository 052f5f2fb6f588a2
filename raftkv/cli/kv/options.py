"""The options that several commands of `raftkv-kv` share, and what they mean."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.command_table import Call, Flag, Option, parse_bytes, parse_count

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
BOUNDS = (
    Option(
        ("--from",),
        "start of the key range (inclusive)",
        parse_bytes,
        "KEY",
        variable=False,
        if_empty="start at the first key; omit it if that is meant",
        completes="keys",
    ),
    Option(
        ("--to",),
        "end of the key range (exclusive)",
        parse_bytes,
        "KEY",
        variable=False,
        if_empty="select no key; omit it for a range without an end",
        completes="keys",
    ),
)


def given(call: Call, **names: str) -> dict[str, Any]:
    """Return the options that the call has, as keyword arguments. `names` has the option for each argument."""
    return {argument: call.options[name] for argument, name in names.items() if name in call.options}


def bounds_of(call: Call) -> dict[str, Any]:
    return given(call, start="from", end="to")


async def check_if_version(session: Session, call: Call, txn: Transaction | None) -> None:
    """Check the condition of a write in a transaction. The key is read, so Commit checks that it still holds."""
    if txn is None or "if_version" not in call.options:
        return
    from raftkv.protocol.errors import VersionMismatch

    found = await session.look_up(call.options, call.words[0])
    if found is not None and not found.version:
        raise LocalFailure(
            f"{call}: version mismatch: this transaction has already written the key; nothing was written"
        )
    if (version := 0 if found is None else found.version) != call.options["if_version"]:
        raise VersionMismatch(version)
