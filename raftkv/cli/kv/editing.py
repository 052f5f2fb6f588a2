"""The command Edit, which the shell also has as `\\e`. It never overwrites a concurrent change, or loses the text."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.interpreter.command_table import Argument, Call, Command, InTransaction
from raftkv.cli.kv.editor import edit, find_editor, keep
from raftkv.cli.kv.expiry import expiry_of
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Nothing, Result
from raftkv.protocol.errors import VersionMismatch

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def edit_value(session: Session, call: Call, environment: Mapping[str, str] = os.environ) -> Result:
    """Open a value in the editor, and store what was saved unless the key has changed meanwhile."""
    (key,) = call.words
    txn, client = session.open_transaction(call.options), session.kv(call.options)
    editor = find_editor(environment)
    found = await (txn or client).get(key)
    before = found.value if found is not None else b""
    after = await edit(key, before, editor, may_read_stdin=session.one_shot)
    if after == before:
        note("nothing was changed")
        return Nothing()
    try:
        if txn is not None:
            await txn.put(key, after, **expiry_of(found))
            session.drafts[key] = partial(keep, key, after)
            return Done()
        version = found.version if found is not None else 0
        return Done({"version": await client.put(key, after, if_version=version, **expiry_of(found))})
    except BaseException as error:
        keep(key, after)
        if isinstance(error, VersionMismatch):
            what = "was changed" if error.version else "was deleted or expired"
            raise LocalFailure(f"the key {what} while you edited it; nothing was written", ExitCode.CONFLICT) from None
        raise


EDIT = Command(
    "Edit",
    "edit the value of KEY in $VISUAL or $EDITOR",
    edit_value,
    (Argument("KEY", completes="keys"),),
    details=(
        "A missing key starts with an empty value, and an existing one keeps its TTL. Nothing is stored if the value\n"
        "is unchanged or the editor fails. A trailing newline added by the editor is removed.\n"
        "If the key changes meanwhile, nothing is written and the exit code is 7. A value that can't be stored, or\n"
        "whose transaction fails, is saved to a file."
    ),
    examples=("Edit app/config.yaml",),
    writes=True,
    in_transaction=InTransaction.PART,
    topic="Keys",
)
