"""The click command `raftkv salvage`. Its work loads RocksDB, so that is imported lazily."""

from __future__ import annotations

import click

from raftkv.cli.ctl.backups.options import parse_shards
from raftkv.cli.tools.daemons import option
from raftkv.protocol.local_paths import check_backup_directory


def _shards(context: click.Context, parameter: click.Parameter, text: str | None) -> frozenset[int] | None:
    try:
        return None if text is None else parse_shards(text)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


@click.command()
@click.argument("directories", metavar="DATA_DIR...", nargs=-1, required=True, type=click.Path(readable=False))
@click.option(
    "--to",
    "target",
    metavar="BACKUP_DIR",
    type=click.Path(readable=False, allow_dash=True),
    help="A new directory for the backup, or - for standard output.",
)
@click.option("--dry-run", is_flag=True, help="Print the report, and write nothing.")
@click.option("--allow-missing", is_flag=True, help="Write the backup even if some shards have no copy, or lack keys.")
@click.option("--allow-older", is_flag=True, help="Keep values that unreadable data may have overwritten or deleted.")
@click.option("--shards", metavar="3,5-7", callback=_shards, help="Only these shards, for `restore --shards`.")
@option(
    "-o",
    "--output",
    type=click.Choice(["plain", "json", "table"], case_sensitive=False),
    default="plain",
    help="json prints one object; plain and table print a text report.",
)
def salvage(
    directories: tuple[str, ...],
    target: str | None,
    dry_run: bool,
    allow_missing: bool,
    allow_older: bool,
    shards: frozenset[int] | None,
    output: str,
) -> None:
    """Make a backup from the data directories of stopped daemons, after groups have lost their majority.

    \b
      raftkv salvage /var/lib/raftkv --dry-run
      raftkv salvage /var/lib/raftkv /mnt/machine2 --to /backups/salvaged
      raftkv-ctl restore /backups/salvaged             into a new cluster

    Each DATA_DIR is a daemon's or a node's --data-dir, or a directory that contains some. They are never modified. The
    report shows the best directory of each group, the source of each shard, and the transactions that may be partial.
    Given a majority of each group's directories, no acknowledged write is missing; otherwise the latest writes may be.
    The logs are replayed in $TMPDIR. See `raftkv manual recovery`.
    """
    if target is None and not dry_run:
        raise click.UsageError("specify --to BACKUP_DIR, or --dry-run for the report alone")
    if "" in (*directories, target):
        raise click.UsageError("empty directory name; is a shell variable unset?")
    if "://" in (target or ""):
        raise click.UsageError("URLs are not supported; specify a directory, or use - and a pipe")
    try:
        check_backup_directory(target or "")
    except ValueError as error:
        raise click.UsageError(f"--to: {error}") from None
    from raftkv.cli.tools.salvage.running import Request, run

    run(Request(directories, None if dry_run else target, allow_missing, shards, output == "json", allow_older))
