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
    EVERY,
    EXCLUDE,
    FOLLOW,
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
    UNFOLLOW,
    USERS,
)
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command
from raftkv.cli.output.results import Result

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


def _check_backup_options(call: Call) -> None:
    if call.get(UNFOLLOW):
        if call.words or any(option in call.options for option in (FOLLOW, EVERY, KEEP, BACKUP_RATE)):
            raise UsageError(
                "Backup: --unfollow takes no PLACE and no other options; it leaves all backups as they are"
            )
    elif not call.words:
        raise UsageError(
            "Backup needs more arguments: specify a directory, s3://BUCKET/PREFIX, or - for standard output"
        )
    elif EVERY in call.options and not call.get(FOLLOW):
        raise UsageError("Backup: --every needs --follow")
    elif call.get(FOLLOW) and call.words[0] == b"-":
        raise UsageError("Backup: --follow requires a directory or bucket; it can't be used with - (standard output)")


async def _back_up(session: Session, call: Call) -> Result:
    _check_backup_options(call)
    if call.get(FOLLOW) or call.get(UNFOLLOW):
        from raftkv.cli.ctl.backups.follow import end_following, follow

        return await (follow if call.get(FOLLOW) else end_following)(session, call)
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
    (Argument("PLACE", required=False, completes="files"),),
    (
        KEEP,
        BACKUP_RATE,
        FOLLOW,
        EVERY,
        UNFOLLOW,
    ),
    "PLACE is a directory, s3://BUCKET/PREFIX, or - for standard output. For a bucket, set AWS_ACCESS_KEY_ID,\n"
    "AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless it is at Amazon, AWS_ENDPOINT_URL; or set AWS_PROFILE.\n"
    "The backup is online: reads continue, and writes pause briefly. Backups are incremental: only files that PLACE\n"
    "lacks are transferred, so the same command also resumes an interrupted backup.\n"
    "All groups send at once, and --rate limits their total.\n"
    "A stream is always a full backup: set -o pipefail; raftkv-ctl backup - | zstd > all.tar.zst\n"
    "With --follow, it stores the changes every second, and makes a full backup at first and then daily; --rate\n"
    "limits only those. It prints a line for each, and one once PLACE can be restored. After a stop, the same\n"
    "command continues without a gap, because the shards keep recording until --unfollow. Run only one follower.",
    (
        "Backup /backups/kv",
        "Backup /backups/kv --keep 7 --rate 20M",
        "Backup s3://backups/kv --keep 288",
        "Backup s3://backups/kv --follow --keep 7",
        "Backup --unfollow",
    ),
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
    "The periods that `Backup --follow` has covered come last, on standard error if the output is plain. In JSON,\n"
    "`until` is the latest time to which a backup can be rolled forward, or null.\n"
    "Exit code 1 if a manifest or an increment can't be read.",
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
        EXCLUDE,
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
    "Without those options, --exclude and --db restore a part of the keys into an empty cluster.\n"
    "BACKUP is a backup directory or s3://BUCKET/PREFIX, a backup-NUMBER.json there, a file written by `Backup -`,\n"
    "or - for standard input. Of a directory or bucket, the latest state is used, including the changes that\n"
    "`Backup --follow` has stored. Streams and buckets are copied to $TMPDIR first.\n"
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
        "Restore /backups/kv --only user: --at '10m ago'",
        "Restore /backups/kv --shards 3,5",
        "Restore /backups/kv --exclude session: --exclude cache:",
        "Restore s3://backups/kv --at 2027-01-31T09:30:00Z",
    ),
    writes=True,
    forms=SUMMARY,
    topic="Maintenance",
)
