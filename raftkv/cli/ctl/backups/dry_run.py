"""Implements `raftkv-ctl Restore --dry-run`: lists the changes, and then sums them up. It never changes the cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from itertools import islice
from typing import TYPE_CHECKING

from raftkv.backup.at_rest import Saved
from raftkv.backup.clocks import Ttls
from raftkv.backup.contents import Contents
from raftkv.backup.errors import BackupError
from raftkv.backup.preview import Action, Change
from raftkv.cli.ctl.backups.files import YIELD_EVERY
from raftkv.cli.ctl.backups.options import ONLY_USERS, USERS
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.results import Done, Emit, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def creations(pairs: Iterator[Saved]) -> AsyncIterator[list[Change]]:
    """Yield the changes of a restore into an empty cluster."""
    while batch := [Change.of(Action.CREATE, saved) for saved in islice(pairs, YIELD_EVERY)]:
        yield batch
        await asyncio.sleep(0)


async def list_changes(
    session: Session, call: Call, contents: Contents, changes: AsyncIterator[list[Change]], ttls: Ttls, emit: Emit
) -> Done:
    """Print the `changes` of keys, and the users that the call creates. Return the summary."""
    totals: Counter[Action] = Counter()
    async for batch in changes:
        totals.update(change.action for change in batch)
        await emit([change for change in batch if change.action is not Action.KEEP])
    if totals[Action.FAIL]:
        raise BackupError(
            f"the restore would leave {count(totals[Action.FAIL], 'collection')} incomplete, which other clients "
            "changed after an interrupted restore; delete those marked `fail`, or use --overwrite"
        )
    made, kept = contents.manifest.made, totals.pop(Action.KEEP, 0)
    fields = {"keys": totals.total(), "kept": kept, "expired": ttls.expired}
    restored = [] if call.get(ONLY_USERS) else [count(totals.total(), "key")]
    if call.get(USERS) or call.get(ONLY_USERS):
        async with session.own_backup_client(call.options) as client:
            new = sorted(contents.users.keys() - {user.name for user in (await client.users()).users})
        await emit([Change(Action.CREATE, "user", name.encode()) for name in new])
        fields |= {"users": len(new), "users_kept": len(contents.users) - len(new)}
        restored.append(count(len(new), "user"))
    summary = f"would restore {' and '.join(restored)} as of {made}{kept_text(kept)}{expired_text(ttls)}"
    return Done({"summary": summary, "dry_run": True, "made": made, **fields})


def kept_text(kept: int) -> str:
    return f"; {count(kept, 'key')} left as found, which --overwrite replaces" if kept else ""


def expired_text(ttls: Ttls) -> str:
    return f"; {count(ttls.expired, 'key')} expired since then, which --resume-ttls restores" if ttls.expired else ""
