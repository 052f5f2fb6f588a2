"""Makes a denial name the permission that the whole command needs.

A server names the permission of one request, and many commands read before they write. A user who was granted only
that permission would be denied again. The stronger permission includes the weaker, so the user lacks both.
"""

from __future__ import annotations

import re

from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import DRY_RUN, KEY, ONLY, RECURSIVE, SHARDS
from raftkv.protocol.errors import Denied, show

_WEAKER = re.compile(r"(.*?' has no )(read|monitor) permission(.*)")


def for_command(call: Call, error: BaseException) -> BaseException:
    """Return the error to report for `call`."""
    match = _WEAKER.fullmatch(error.reason) if isinstance(error, Denied) else None
    name = call.command.name
    # A preview only reads.
    writes = call.command.writes or name in ("Backup", "Verify", "Delete", "Import", "Keep", "Undo")
    if match is None or not writes or name in ("Commit", "Retain") or call.get(DRY_RUN):
        return error
    user, weaker, where = match.groups()
    if name == "Cp" and not where.startswith(f" on {show(call.words[1])}"[: -1 if call.get(RECURSIVE) else None]):
        return error  # the source is only read
    if name == "Restore" and not any(option in call.options for option in (ONLY, KEY, SHARDS)):
        return Denied(f"{user}admin permission")
    needed = "write" if weaker == "read" else "backup" if name in ("Backup", "Verify") else "admin"
    return Denied(f"{user}{needed} permission{where}")
