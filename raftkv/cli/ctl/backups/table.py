"""The command table entries of `Backup`, `Backups` and `Restore`. Their handlers are imported lazily."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.interpreter.command_table import (
    AnyOption,
    Argument,
    Call,
    Command,
    Flag,
    Option,
    Repeatable,
    parse_bytes,
    parse_count,
)
from raftkv.cli.output.forms import Forms, OutputLines, as_typed, json_bytes, printable
from raftkv.cli.output.results import Done, Result, size_text
from raftkv.protocol.limits import SHARDS_MAX

if TYPE_CHECKING:
    from raftkv.backup.preview import Change
    from raftkv.cli.interpreter.session import Session

RATE_MIN = 64 << 10
_RATE = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,3})?) ?(?:([kmg])i?)?b?(?:/s)?", re.ASCII | re.IGNORECASE)
_SHARDS = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")
_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}

_SUMMARY = Forms(
    plain=lambda done: [f"OK {done.fields['summary']}"] if done.fields else ["OK"],
    json=lambda done: {"ok": True, **done.fields},
)


def parse_rate(text: str) -> int:
    """Convert a rate such as `500k`, `20M` or `1G` to bytes per second; 0 means no limit. Raises ValueError."""
    found = _RATE.fullmatch(text)
    rate = float(found[1]) * _UNITS[(found[2] or "").lower()] if found else -1
    if rate != 0 and rate < RATE_MIN:
        raise ValueError(
            f"{text!r} is not a valid rate; use bytes per second (at least 64k), such as 20M, or 0 for no limit"
        )
    return int(rate)


def parse_shards(text: str) -> frozenset[int]:
    """Convert a list such as `3,5-7` to shard numbers. Raises ValueError."""
    shards: set[int] = set()
    for part in text.split(","):
        found = _SHARDS.fullmatch(part.strip())
        first, last = (int(found[1]), int(found[2] or found[1])) if found else (0, -1)
        if not first <= last < SHARDS_MAX:
            raise ValueError(f"{text!r} is not a list of shards; use numbers below {SHARDS_MAX}, such as 3,5-7")
        shards.update(range(first, last + 1))
    return frozenset(shards)


def parse_timestamp(text: str) -> int:
    from raftkv.protocol import timestamps  # slow to import

    return timestamps.parse_timestamp(text)


def _backup_line(backup: Mapping[str, Any]) -> list[str]:
    return [f"{backup['made']}  {size_text(backup['bytes']):>11}  {printable(backup['manifest'].encode())}"]


def _change_line(part: Change | Done) -> OutputLines:
    if isinstance(part, Done):
        return _SUMMARY.plain(part)
    return [f"{part.action:<9}  {part.type_name:<6}  {as_typed(part.key)}"]


def _change_object(part: Change | Done) -> Mapping[str, Any]:
    if isinstance(part, Done):
        return {"ok": True, **part.fields}
    name = "user" if part.type_name == "user" else "key"
    return {"action": part.action, "type": part.type_name, name: json_bytes(part.key)}


async def _list(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.backups.listing import list_backups

    return await list_backups(session, call)


async def _back_up(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.backups.backup import back_up

    return await back_up(session, call)


async def _restore(session: Session, call: Call) -> Result:
    from raftkv.cli.ctl.backups.restore import restore

    return await restore(session, call)


def _rate(default: str) -> AnyOption:
    return Option(
        ("--rate",),
        "rate limit in bytes per second, such as 20M; 0 for no limit",
        parse_rate,
        "RATE",
        default,
        variable=False,
    )


BACKUP = Command(
    "Backup",
    "save a consistent snapshot of all keys",
    _back_up,
    (Argument("DIR", completes="files"),),
    (
        Option(("--keep",), "retention: keep only the last N backups in DIR", parse_count, "N", variable=False),
        _rate("64M"),
    ),
    "DIR is a directory, s3://BUCKET/PREFIX, or - for standard output. For a bucket, set AWS_ACCESS_KEY_ID,\n"
    "AWS_SECRET_ACCESS_KEY, AWS_REGION and, unless it is at Amazon, AWS_ENDPOINT_URL; or set AWS_PROFILE.\n"
    "The backup is online: reads continue, and writes pause briefly. Backups are incremental: only files that DIR\n"
    "lacks are transferred, so the same command also resumes an interrupted backup.\n"
    "All groups send at once, and --rate limits their total.\n"
    "A stream is always a full backup: set -o pipefail; raftkv-ctl backup - | zstd > all.tar.zst",
    ("Backup /backups/kv", "Backup /backups/kv --keep 7 --rate 20M", "Backup s3://backups/kv --keep 288"),
    forms=_SUMMARY,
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
    forms=Forms(plain=_backup_line, json=dict),
    topic="Maintenance",
)

RESTORE = Command(
    "Restore",
    "restore a backup, or some of its keys",
    _restore,
    (Argument("BACKUP", required=False, completes="files"),),
    (
        Option(
            ("--at",), "use the newest backup that is not later than this", parse_timestamp, "TIMESTAMP", variable=False
        ),
        Flag(("--check",), "only verify the backup and summarise its contents; needs no cluster", variable=False),
        Flag(
            ("--dry-run",),
            "only list what would change",
            variable=False,
            forms=Forms(plain=_change_line, json=_change_object),
        ),
        Repeatable(
            ("--only",),
            "restore only keys that begin with PREFIX, using ordinary writes; may be repeated",
            parse_bytes,
            "PREFIX",
            variable=False,
            if_empty="restore all keys; write --all if that is meant",
            completes="keys",
        ),
        Repeatable(
            ("--key",),
            "restore exactly this key, using ordinary writes; may be repeated",
            parse_bytes,
            "KEY",
            variable=False,
            completes="keys",
        ),
        Flag(("--all",), "restore all keys into a cluster that is in use, using ordinary writes", variable=False),
        Option(
            ("--shards",),
            "restore only these shards of the backup, using ordinary writes",
            parse_shards,
            "3,5-7",
            variable=False,
        ),
        Option(
            ("--into",),
            "replace the prefix of one --only, or one --key, with PREFIX; with --all, prepend it",
            parse_bytes,
            "PREFIX",
            variable=False,
            if_empty="remove the prefix from the restored keys; write --strip-prefix if that is meant",
            completes="keys",
        ),
        Flag(("--strip-prefix",), "with one --only: remove that prefix from the restored keys", variable=False),
        Flag(("--overwrite",), "with --only, --key, --all or --shards: overwrite existing keys", variable=False),
        Flag(
            ("--resume-ttls",),
            "give keys the TTLs that they had in the backup, even if they have expired since",
            variable=False,
        ),
        Flag(("--users",), "also create the backup's users that don't exist, with their secrets", variable=False),
        Flag(("--only-users",), "like --users, but restore no keys", variable=False),
        Flag(("--cancel",), "cancel an unfinished restore and reopen the cluster, empty", variable=False),
        _rate("0"),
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
    forms=_SUMMARY,
    topic="Maintenance",
)
