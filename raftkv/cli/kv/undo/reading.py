"""Changes, and `Get --at-version`."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.undo.advice import not_retained
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Found, Lines, Result
from raftkv.protocol.errors import NotRetained

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.undo.changes import PastChange


async def changes(session: Session, call: Call) -> Result:
    """Return the retained changes of a prefix or a key, newest first."""
    if call.words and "key" in call.options:
        raise UsageError("Changes takes a PREFIX or --key, not both")
    option, prefix, kv = call.options.get, call.words[0] if call.words else b"", session.kv(call.options)

    async def read() -> AsyncIterator[PastChange]:
        is_empty = True
        try:
            async for change in kv.changes(prefix, key=option("key"), since=option("since"), limit=option("limit")):
                is_empty = False
                yield change
        except NotRetained as error:
            raise await not_retained(session, call, error, option("key", prefix), "key" in call.options) from None
        if is_empty:
            hint_at_glob(session, prefix)
            if sys.stdout.isatty():
                note(f"{session.settings.program}: {call}: no changes were found")

    return Lines(read())


async def get_at_version(session: Session, call: Call) -> Result:
    """Return the value that a key had at a version."""
    if session.in_transaction:
        raise UsageError("Get --at-version is not allowed inside a transaction; Commit or Abort it first")
    if len(call.words) > 1 or call.options.keys() & {"snapshot", "for_update"}:
        raise UsageError("Get --at-version takes one key, and neither --snapshot nor --for-update")
    (key,) = call.words
    try:
        found = await session.kv(call.options).get(key, at_version=call.options["at_version"])
    except NotRetained as error:
        raise await not_retained(session, call, error, key, True) from None
    assert found is not None
    return Found(key, found.value, found.version)
