"""`raftkv-ctl Backup`, `Backups` and `Restore`.

Their work loads the storage layer and the state machines, which the help must not load, so each handler imports it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.ctl.backups.forms import LISTING, SUMMARY
from raftkv.cli.ctl.backups.options import (
    ALL,
    AT,
    BACKUP_RATE,
    CANCEL,
    CHECK,
    DRY_RUN,
    INTO,
    KEEP,
    KEY,
    ONLY,
    ONLY_USERS,
    OVERWRITE,
    RESTORE_RATE,
    RESUME_TTLS,
    SHARDS,
    STRIP_PREFIX,
    USERS,
)
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.output.results import Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def _back_up(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.backups.backup import back_up

    return await back_up(session, call)


async def _list(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.backups.listing import list_backups

    return await list_backups(session, call)


async def _restore(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.backups.restore import restore

    return await restore(session, call)


BACKUP = Command(
    "Backup",
    "save a consistent snapshot of all keys",
    _back_up,
    (Argument("DIR", completes="files"),),
    (
        KEEP,
        BACKUP_RATE,
    ),
    "DIR is a directory, s3://BUCKET/PREFIX, or - for standard output. For a bucket, set AWS_ACCESS_KEY_ID,\n"
    "AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless it is at Amazon, AWS_ENDPOINT_URL; or set AWS_PROFILE.\n"
    "The backup is online: reads continue, and writes pause briefly. Backups are incremental: only files that DIR\n"
    "lacks are transferred, so the same command also resumes an interrupted backup.\n"
    "All groups send at once, and --rate limits their total.\n"
    "A stream is always a full backup: set -o pipefail; raftkv-ctl backup - | zstd > all.tar.zst",
    ("Backup /backups/kv", "Backup /backups/kv --keep 7 --rate 20M", "Backup s3://backups/kv --keep 288"),
    forms=SUMMARY,
    topic="Maintenance",
)

BACKUPS = Command(
    "Backups",
    "list the backups in a directory or bucket",
    _list,
    (Argument("PLACE", completes="files"),),
    (),
    "PLACE is a directory or s3://BUCKET/PREFIX. Prints one line per backup, oldest first: its time in UTC, its size\n"
    "including shared files, and its manifest. Needs no cluster, and verifies no files: `Restore --check` does.\n"
    "Exit code 1 if a manifest can't be read.",
    ("Backups /backups/kv", "Backups s3://backups/kv -o json"),
    forms=LISTING,
    topic="Maintenance",
)

RESTORE = Command(
    "Restore",
    "restore a backup, or some of its keys",
    _restore,
    (Argument("BACKUP", required=False, completes="files"),),
    (
        AT,
        CHECK,
        DRY_RUN,
        ONLY,
        KEY,
        ALL,
        SHARDS,
        INTO,
        STRIP_PREFIX,
        OVERWRITE,
        RESUME_TTLS,
        USERS,
        ONLY_USERS,
        CANCEL,
        RESTORE_RATE,
    ),
    "Restores into an empty cluster with any number of groups, replicas and shards. With --only, --key, --all or\n"
    "--shards, restores selected keys into a cluster that is in use, and deletes none. --shards refills a group's\n"
    "shards after `Leave --lost`.\n"
    "BACKUP is a backup directory or s3://BUCKET/PREFIX (its latest backup is used), a backup-NUMBER.json there, a\n"
    "file written by `Backup -`, or - for standard input. Streams and buckets are copied to $TMPDIR first.\n"
    "TIMESTAMP is a time as `Backups`, `date` or a log prints it, or such as '2h ago'. Without a zone, it is local.\n"
    "TTLs are reduced by the backup's age, and expired keys are left out. A full restore also sets the backup's\n"
    "retention rules.\n"
    "The cluster is closed to clients until a full restore completes. Run the same command to resume an\n"
    "interrupted restore.\n"
    "Users are restored only on request, because a backup may hold secrets that were revoked since. Existing users\n"
    "and the authentication mode never change. If the backup's cluster had authentication, a restore into one that\n"
    "serves anonymous clients beyond loopback needs --insecure.",
    (
        "Restore /backups/kv",
        "Restore /backups/kv --users",
        "Restore /backups/kv/backup-000007.json --check",
        "Restore /backups/kv --only user:7: --into old:user:7:",
        "Restore /backups/kv --key db/host --overwrite --dry-run",
        "Restore /backups/kv --shards 3,5",
        "Restore s3://backups/kv --at 2027-01-31T09:30:00Z",
    ),
    writes=True,
    forms=SUMMARY,
    topic="Maintenance",
)
