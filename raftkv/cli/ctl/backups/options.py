"""The options of Backup and Restore."""

from __future__ import annotations

import re

from raftkv.cli.ctl.backups.forms import CHANGES
from raftkv.cli.interpreter.command_table import Flag, Option, Repeatable, parse_bytes, parse_count
from raftkv.protocol.durations import parse_duration
from raftkv.protocol.limits import SHARDS_MAX
from raftkv.protocol.timestamps import parse_timestamp

RATE_MIN = 64 << 10
EVERY_S_MIN = 0.1
EVERY_S_MAX = 60.0
_RATE = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,3})?) ?(?:([kmg])i?)?b?(?:/s)?", re.ASCII | re.IGNORECASE)
_SHARDS = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9}))?")
_UNITS = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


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


def parse_every(text: str) -> float:
    """Convert the interval between cuts to seconds. Raises ValueError."""
    if not EVERY_S_MIN <= (seconds := parse_duration(text)) <= EVERY_S_MAX:
        raise ValueError(f"{text!r} is out of range: it must be between 100ms and 1m")
    return seconds


def _rate(default: str) -> Option[int]:
    return Option(
        ("--rate",),
        "rate limit in bytes per second, such as 20M; 0 for no limit",
        parse_rate,
        "RATE",
        default,
        variable=False,
    )


# ---- Backup

KEEP = Option(
    ("--keep",),
    "retention: keep only the last N backups; with --follow, the last N days",
    parse_count,
    "N",
    variable=False,
)
FOLLOW = Flag(("--follow",), "back up continuously until stopped, so that any second can be restored", variable=False)
EVERY_S = 1.0
"""The default of --every."""
EVERY = Option(
    ("--every",),
    "with --follow: how often changes are stored, from 100ms to 1m",
    parse_every,
    "TIME",
    f"{EVERY_S:g}s",
    variable=False,
)
UNFOLLOW = Flag(("--unfollow",), "end the continuous backup, so that the shards stop recording changes", variable=False)
BACKUP_BYTES_PER_S = 64 << 20
"""The default of --rate."""
BACKUP_RATE = _rate(f"{BACKUP_BYTES_PER_S >> 20}M")

# ---- Restore

AT = Option(
    ("--at",), "use the newest saved state that is not later than this", parse_timestamp, "TIMESTAMP", variable=False
)
CHECK = Flag(("--check",), "only verify the backup and summarise its contents; needs no cluster", variable=False)
DRY_RUN = Flag(
    ("--dry-run",),
    "only list what would change",
    variable=False,
    forms=CHANGES,
)
ONLY = Repeatable(
    ("--only",),
    "restore only keys that begin with PREFIX, using ordinary writes; may be repeated",
    parse_bytes,
    "PREFIX",
    variable=False,
    if_empty="restore all keys; write --all if that is meant",
    completes="keys",
)
KEY = Repeatable(
    ("--key",),
    "restore exactly this key, using ordinary writes; may be repeated",
    parse_bytes,
    "KEY",
    variable=False,
    completes="keys",
)
EXCLUDE = Repeatable(
    ("--exclude",),
    "leave out the keys that begin with PREFIX; may be repeated",
    parse_bytes,
    "PREFIX",
    variable=False,
    if_empty="leave out all keys",
    completes="keys",
)
ALL = Flag(("--all",), "restore all keys into a cluster that is in use, using ordinary writes", variable=False)
SHARDS = Option(
    ("--shards",),
    "restore only these shards of the backup, using ordinary writes",
    parse_shards,
    "3,5-7",
    variable=False,
)
INTO = Option(
    ("--into",),
    "replace the prefix of one --only, or one --key, with PREFIX; with --all, prepend it",
    parse_bytes,
    "PREFIX",
    variable=False,
    if_empty="remove the prefix from the restored keys; write --strip-prefix if that is meant",
    completes="keys",
)
STRIP_PREFIX = Flag(("--strip-prefix",), "with one --only: remove that prefix from the restored keys", variable=False)
OVERWRITE = Flag(("--overwrite",), "with --only, --key, --all or --shards: overwrite existing keys", variable=False)
RESUME_TTLS = Flag(
    ("--resume-ttls",),
    "give keys the TTLs that they had in the backup, even if they have expired since",
    variable=False,
)
USERS = Flag(("--users",), "also create the backup's users that don't exist, with their secrets", variable=False)
ONLY_USERS = Flag(("--only-users",), "like --users, but restore no keys", variable=False)
CANCEL = Flag(("--cancel",), "cancel an unfinished restore and reopen the cluster, empty", variable=False)
RESTORE_RATE = _rate("0")
