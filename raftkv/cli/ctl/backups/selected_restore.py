"""Implements `raftkv-ctl Restore` of selected keys into a cluster that is in use."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from raftkv.backup.clocks import read_clock
from raftkv.backup.contents import Contents
from raftkv.backup.errors import BackupError
from raftkv.backup.instant import check_floor
from raftkv.backup.outcomes import ask_outcomes
from raftkv.backup.preview import preview
from raftkv.backup.selected import bring_back
from raftkv.backup.throttle import Throttle
from raftkv.cli.ctl.backups.dry_run import expired_text, kept_text, list_changes
from raftkv.cli.ctl.backups.errors import Advise
from raftkv.cli.ctl.backups.files import (
    noter,
)
from raftkv.cli.ctl.backups.options import (
    OVERWRITE,
    RESTORE_RATE,
)
from raftkv.cli.ctl.backups.selection import (
    Selection,
    check_found,
    keys_text,
    note_requeued,
)
from raftkv.cli.ctl.backups.source import ttls_of
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Emit, Result, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

SOME_KEYS_RESTORED = "some keys may have been restored; it is safe to run the command again"


async def restore_selected(
    session: Session, call: Call, contents: Contents, advise: Advise, emit: Emit | None
) -> Result:
    selection = Selection.of(call)
    async with session.own_backup_client(call.options) as client:
        check_floor(standing := await client.standing())
        ttls = ttls_of(call, contents.manifest, await read_clock(client))
    if selection.shards is not None:
        await _ask_outcomes(session, call, contents, selection.shards, standing.cluster_time_ms)
    check_found(call, contents)
    note_requeued(session, call, contents)
    pairs = (selection.renamed(pair) for _, pair in selection.pairs(contents, is_sorted=emit is not None))
    kv, overwrite = session.kv(call.options), call.get(OVERWRITE)
    if emit:
        return await list_changes(session, call, contents, preview(kv, pairs, ttls, overwrite=overwrite), ttls, emit)
    stored: Counter[bool] = Counter()
    incomplete: set[bytes] = set()
    advise(SOME_KEYS_RESTORED)
    with progress("Restore", None, counted=False) as show:

        def done(is_stored: bool) -> None:
            stored[is_stored] += 1
            show(stored.total(), count(stored.total(), "key"))

        throttle = Throttle(call.get(RESTORE_RATE, 0))
        try:
            await bring_back(kv, pairs, ttls, throttle, done, incomplete, overwrite=overwrite)
        finally:
            if incomplete:
                advise(f"these collections may be incomplete: {keys_text(incomplete)}; run the command again")
    made = contents.manifest.made
    if incomplete:
        advise("")
        raise BackupError(
            f"{count(stored[True], 'key')} restored, but these collections are incomplete, because other clients "
            f"changed them before their restore had finished: {keys_text(incomplete)}; stop those clients, delete the "
            "collections, and run the command again"
        )
    summary = f"{count(stored[True], 'key')} as of {made}{kept_text(stored[False])}{expired_text(ttls)}"
    return Done(
        {"summary": summary, "made": made, "keys": stored[True], "kept": stored[False], "expired": ttls.expired}
    )


async def _ask_outcomes(session: Session, call: Call, contents: Contents, shards: frozenset[int], now_ms: int) -> None:
    for txid, keys in await ask_outcomes(session.kv(call.options), contents, shards, now_ms):
        noter(session, call)(
            f"the cluster no longer knows the outcome of transaction {txid.hex()}, "
            f"so its writes are not restored: {' '.join(map(show_word, keys))}"
        )
