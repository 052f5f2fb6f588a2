"""The command table entries of `Backup` and `Restore`. Their handlers load RocksDB, so they are imported lazily."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from raftkv.cli.command_table import Argument, Call, Command, Option, parse_bytes, parse_count
from raftkv.cli.output.forms import Forms
from raftkv.cli.output.results import Result
from raftkv.protocol.limits import SHARDS_MAX

if TYPE_CHECKING:
    from raftkv.cli.session import Session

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


async def _back_up(session: Session, call: Call) -> Result:
    from raftkv.cli.commands.admin.backup import back_up

    return await back_up(session, call)


async def _restore(session: Session, call: Call) -> Result:
    from raftkv.cli.commands.admin.restore import restore

    return await restore(session, call)


def _rate(default: str) -> Option:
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
    "DIR is a directory, or - for standard output.\n"
    "The backup is online: reads continue, and writes pause briefly. Backups to a directory are incremental: only\n"
    "files that DIR lacks are transferred, so the same command also resumes an interrupted backup.\n"
    "A stream is always a full backup: set -o pipefail; raftkv-ctl backup - | zstd > all.tar.zst",
    ("Backup /backups/kv", "Backup /backups/kv --keep 7 --rate 20M"),
    forms=_SUMMARY,
    topic="Maintenance",
)

RESTORE = Command(
    "Restore",
    "restore a backup, or some of its keys",
    _restore,
    (Argument("BACKUP", required=False, completes="files"),),
    (
        Option(("--check",), "only verify the backup and summarise its contents; needs no cluster", variable=False),
        Option(
            ("--only",),
            "restore only keys that begin with PREFIX, using ordinary writes",
            parse_bytes,
            "PREFIX",
            variable=False,
        ),
        Option(
            ("--shards",),
            "restore only these shards of the backup, using ordinary writes",
            parse_shards,
            "3,5-7",
            variable=False,
        ),
        Option(("--into",), "with --only: replace that prefix with this PREFIX", parse_bytes, "PREFIX", variable=False),
        Option(("--overwrite",), "with --only or --shards: overwrite existing keys", variable=False),
        Option(("--users",), "also create the backup's users that don't exist, with their secrets", variable=False),
        Option(("--only-users",), "like --users, but restore no keys", variable=False),
        Option(("--cancel",), "cancel an unfinished restore and reopen the cluster, empty", variable=False),
        _rate("0"),
    ),
    "Restores into an empty cluster with any number of groups, replicas and shards. With --only or --shards, restores\n"
    "selected keys into a cluster that is in use, and deletes none. --shards refills a group's shards after\n"
    "`Leave --lost`.\n"
    "BACKUP is a backup directory (its latest backup is used), a backup-NUMBER.json in such a directory, a file\n"
    "written by `Backup -`, or - for standard input. A stream is unpacked in $TMPDIR first.\n"
    "The cluster is closed to clients until a full restore completes. Run the same command to resume an\n"
    "interrupted restore.\n"
    "Users are restored only on request, because a backup may hold secrets that were revoked since. Existing users\n"
    "and the authentication mode never change.",
    (
        "Restore /backups/kv",
        "Restore /backups/kv --users",
        "Restore /backups/kv/backup-000007.json --check",
        "Restore /backups/kv --only user:7: --into old:user:7:",
        "Restore /backups/kv --shards 3,5",
    ),
    writes=True,
    forms=_SUMMARY,
    topic="Maintenance",
)
