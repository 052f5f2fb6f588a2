"""Restores the users of a backup, for `raftkv-ctl Restore --users` and `--only-users`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.backup.contents import Contents
from raftkv.backup.instant import check_floor
from raftkv.cli.ctl.backups.files import (
    noter,
)
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.results import count
from raftkv.protocol.users import Mode

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def check_may_add_users(session: Session, call: Call) -> None:
    async with session.own_backup_client(call.options) as client:
        check_floor(await client.standing())
        await client.check_may_add_users()


async def restore_users(session: Session, call: Call, contents: Contents) -> tuple[str, dict[str, int]]:
    """Create the backup's users. Return the text for the summary, and the fields for JSON."""
    async with session.own_backup_client(call.options) as client:
        added, lagging = await client.add_users(contents.users)
        mode = Mode((await client.standing()).auth.mode)
    kept = len(contents.users) - added
    notes = {
        "the backup has no users": not contents.users,
        f"{count(kept, 'user')} already existed, and stayed unchanged": kept,
        "restored users have the secrets and permissions of the backup, even revoked ones; check `Users`": added,
        f"not yet applied by {', '.join(lagging)}": lagging,
        f"the authentication mode stays {mode.name.lower()}; `Auth on` enforces permissions": added and mode != Mode.ON,
    }
    for text in (text for text, applies in notes.items() if applies):
        noter(session, call)(text)
    return count(added, "user"), {"users": added, "users_kept": kept}
