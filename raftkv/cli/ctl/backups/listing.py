"""Implements `raftkv-ctl Backups`: lists the backups in a directory or bucket, and the periods between them."""

from __future__ import annotations

import stat
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from raftkv.backup.continuous.points import find_periods
from raftkv.backup.continuous.shelves import BucketShelf, DirectoryShelf, Shelf
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import utc_text
from raftkv.cli.ctl.backups.errors import errors_with_advice
from raftkv.cli.ctl.backups.files import bucket_argument, is_bucket, noter, path_argument, path_text
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import OUTPUT
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Lines, Result, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def list_backups(session: Session, call: Call) -> Result:
    shelf: Shelf
    with errors_with_advice(session, call, "the directory"):
        if is_bucket(call):
            bucket, _ = await bucket_argument(session, call)
            catalog, shelf = await bucket.read_catalog(), BucketShelf(bucket.objects)
        elif stat.S_ISDIR((path := path_argument(call)).stat().st_mode):
            catalog, shelf = Directory(path).catalog(), DirectoryShelf(path)
        else:
            raise BackupError(f"{path} is not a directory: `raftkv-ctl Restore FILE --check` describes a single backup")
        problems = list(catalog.problems.values())
        periods = await find_periods(shelf, catalog, lambda error: problems.append(str(error)))
    numbered = catalog.numbered
    until = {period.chain: utc_text(period.to_ms) for period in periods}
    output = call.get(OUTPUT, session.settings.output)
    if not catalog.manifests and not catalog.problems:
        noter(session, call)(f"{catalog.place} has no backup")

    async def lines() -> AsyncIterator[Mapping[str, object] | str]:
        for name, manifest in catalog.manifests.items():
            yield {
                "made": manifest.made,
                "manifest": path_text(f"{catalog.place}/{name}"),
                "number": manifest.number,
                "bytes": manifest.size_bytes,
                "cluster_id": manifest.cluster_id,
                "salvaged": manifest.salvage is not None,
                "until": until.get(manifest.chain) if name in numbered else None,
            }
        for period in periods:
            text = f"continuous from {utc_text(period.from_ms)} to {utc_text(period.to_ms)}"
            if output == "table":
                yield f"{text} ({count(period.increments, 'increment')})"
            elif output == "plain":  # programs take each line of standard output for a backup
                note(text)
        if problems:
            raise LocalFailure(f"{call}: the list is incomplete: {'; '.join(problems)}")

    return Lines(lines())
