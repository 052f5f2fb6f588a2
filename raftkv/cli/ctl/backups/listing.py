"""Implements `raftkv-ctl Backups`: lists the backups in a directory or bucket."""

from __future__ import annotations

import stat
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING

from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.cli.ctl.backups.errors import errors_with_advice
from raftkv.cli.ctl.backups.files import bucket_argument, is_bucket, noter, path_argument, path_text
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.output.results import Lines, Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def list_backups(session: Session, call: Call) -> Result:
    with errors_with_advice(session, call, "the directory"):
        if is_bucket(call):
            bucket, _ = await bucket_argument(session, call)
            catalog = await bucket.read_catalog()
        elif stat.S_ISDIR((path := path_argument(call)).stat().st_mode):
            catalog = Directory(path).catalog()
        else:
            raise BackupError(f"{path} is not a directory: `raftkv-ctl Restore FILE --check` describes a single backup")
    if not catalog.manifests and not catalog.problems:
        noter(session, call)(f"{catalog.place} has no backup")

    async def lines() -> AsyncIterator[Mapping[str, object]]:
        for name, manifest in catalog.manifests.items():
            yield {
                "made": manifest.made,
                "manifest": path_text(f"{catalog.place}/{name}"),
                "number": manifest.number,
                "bytes": manifest.size_bytes,
                "cluster_id": manifest.cluster_id,
                "salvaged": manifest.salvage is not None,
            }
        if catalog.problems:
            raise LocalFailure(f"{call}: the list is incomplete: {'; '.join(catalog.problems.values())}")

    return Lines(lines())
