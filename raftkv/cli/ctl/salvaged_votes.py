"""`Leave --lost --salvaged`: checks the salvaged backup, and commits the transactions whose lost votes it has."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from os.path import expanduser
from pathlib import Path
from typing import TYPE_CHECKING

from raftkv.backup.contents import Contents
from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.backup.lost_votes import Voters, approved, commit_approved
from raftkv.cli.ctl.backups.errors import errors_with_advice
from raftkv.cli.ctl.endangered_transactions import find_endangered
from raftkv.cli.exit_codes import LocalFailure, exit_code_of
from raftkv.cli.output.forms import shards_text
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import byte_progress
from raftkv.cli.tools.server_packages import STORAGE_PACKAGES, missing_packages
from raftkv.protocol.errors import Denied

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.admin.losses import Forecast


async def preview(session: Session, call: Call, name: str, forecast: Forecast, waiting: Voters) -> list[str]:
    """Verify the backup in the directory `name`, and describe what it has for the `waiting` transactions."""
    async with _opened(session, call, name, forecast, verifies=True) as contents:
        found = len(approved(contents, forecast, waiting).keys() & waiting.keys())
        lacking = [shard for shard in forecast.shards if shard not in contents.shards]
        backup = f"the salvaged backup of {contents.manifest.made}"
    lines = [f"{backup} lacks {shards_text(lacking)}"] if lacking else []
    if waiting:
        effect = "; each is committed if its other shards voted yes too" if found else ""
        lines.append(f"{backup} has the lost votes for {found} of these transactions{effect}")
    return lines


async def commit(session: Session, call: Call, name: str, forecast: Forecast) -> None:
    """A group lists only some of its prepared transactions, so this repeats until it commits no more."""
    async with _opened(session, call, name, forecast) as contents, session.own_backup_client(call.options) as client:
        while True:
            waiting = (await find_endangered(client, forecast)).voters
            try:
                committed = await commit_approved(client, approved(contents, forecast, waiting))
            except Denied as error:
                problem = "committing transactions needs --cluster-key instead of a user; nothing was declared lost"
                raise LocalFailure(f"{call}: {problem}", exit_code_of(error)) from None
            if not committed:
                return
            for txid in committed:
                note(f"{session.settings.program}: committed transaction {txid.hex()} with its salvaged votes")


@asynccontextmanager
async def _opened(
    session: Session, call: Call, name: str, forecast: Forecast, verifies: bool = False
) -> AsyncIterator[Contents]:
    with errors_with_advice(session, call, name) as advise:
        advise("nothing was declared lost, and it is safe to run the command again")
        if problem := missing_packages("reading a backup", STORAGE_PACKAGES):
            raise BackupError(problem)
        directory = Directory(Path(expanduser(name)))  # noqa: PTH111, ASYNC240 - Path's fails for an unknown user
        directory.path.stat()
        if not directory.manifests() or (manifest := directory.latest()).salvage is None:
            raise BackupError(f"{name} has no salvaged backup: specify the directory that `raftkv salvage --to` wrote")
        async with session.own_backup_client(call.options) as client:
            if manifest.cluster_id != (await client.cluster_id()).hex():
                raise BackupError(f"{name} was salvaged from another cluster, {manifest.cluster_id}")
        if not any(manifest.places[shard] for shard in forecast.shards):
            raise BackupError(f"{name} lacks the lost {shards_text(forecast.shards)}: salvage the lost group's replica")
        if verifies:
            with byte_progress("Reading", manifest.size_bytes) as advance:
                await directory.verify(manifest, advance)
        with directory.contents(manifest) as contents:
            yield contents
