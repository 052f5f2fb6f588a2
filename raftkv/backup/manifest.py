"""The backup manifest: the checkpoint files of each group, and which checkpoint holds each shard.

A manifest is a JSON object with `format`, `release`, `sha256` and `backup`. The checksum covers `backup`, serialised
with sorted keys and no whitespace, so line endings and indentation don't matter. Every later release can read it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, NamedTuple, Protocol

from raftkv import __version__
from raftkv.backup.errors import BackupError, NewerRelease
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.limits import NUMBER_MAX, SHARDS_MAX
from raftkv.protocol.messages import ROLES
from raftkv.storage.checkpoint import PART_NAME, Part

FORMAT = 1
SALVAGE_FORMAT = 2
"""The format of a salvaged backup. It has its own number, because its missing shards are not empty ones."""
MANIFEST_BYTES_MAX = 64 << 20
FILES = "files"
STORE_PREFIX_CHARS = 24
"""This much of `GroupFiles.store` identifies the replica's store. A bucket may change the rest, to get a new folder."""
_MADE_MS_MAX = 2**45
"""About 1,100 years, so that `datetime` can represent the time."""


class GroupFiles(NamedTuple):
    """The copy of one group's engine. `replica` is the ID of its source, and `store` that one's store ID in hex."""

    role: str
    gid: int
    replica: int
    store: str
    parts: tuple[Part, ...]

    def path_of(self, part: Part) -> str:
        """Return where a file lies in a directory of backups. Two files have the same path only if they are equal."""
        return f"{FILES}/{self.store}/{part.size_bytes}-{part.crc:08x}-{part.name}"


class Salvaged(NamedTuple):
    """The shards of a salvaged backup that may lack the latest writes, that had no copy, and that weren't selected."""

    stale: tuple[int, ...]
    missing: tuple[int, ...]
    omitted: tuple[int, ...]


class Manifest(NamedTuple):
    """One backup: the cluster during the write barrier with the number `write_barrier`, at `cluster_time_ms`.

    `made_ms` is that moment in Unix time, by the daemons' clocks; up to 0.6.0, by that of the machine that made the
    backup. If it was moved to follow an earlier backup's, `clock_ms` is what the clocks showed. `places` says for each
    shard which group's copy has it; 0 if no group has ever had the shard. `number` counts the backups in a directory,
    and is 0 in a stream.

    If `salvage` is set, the copies are from different moments, `write_barrier` and `number` are 0, and the times are
    those of the latest copy. `lags_ms` then says how much earlier each of the `groups` stopped.

    `required_tls` says that authentication wasn't on, but that the cluster's listeners beyond loopback admitted only
    clients with a certificate or a login. Neither 0.6.0 nor a salvage knows that.

    If the backup was made during a `chain` of a continuous backup, `positions` has the end of each shard's trail.
    """

    cluster_id: str
    cluster_version: int
    write_barrier: int
    cluster_time_ms: int
    made_ms: int
    places: tuple[int, ...]
    groups: tuple[GroupFiles, ...]
    number: int = 0
    salvage: Salvaged | None = None
    clock_ms: int = 0
    lags_ms: tuple[int, ...] = ()
    required_tls: bool = False
    chain: bytes = b""
    positions: tuple[int, ...] = ()

    @property
    def id(self) -> bytes:
        """16 bytes that no other backup has."""
        moment = self.write_barrier if self.salvage is None else checksum_of([self.places, self.groups])
        return hashlib.sha256(f"{self.cluster_id}/{moment}".encode()).digest()[:16]

    @property
    def taken_ms(self) -> int:
        """The Unix time from which the backup's age is measured."""
        return self.clock_ms or self.made_ms

    @property
    def made(self) -> str:
        return utc_text(self.made_ms)

    @property
    def file_name(self) -> str:
        kind = "stream" if self.salvage is None else "salvage"
        return numbered_name(self.number) if self.number else f"{kind}-{self.made.replace(':', '')}.json"

    @property
    def files(self) -> dict[str, Part]:
        """All files, by their paths in a directory of backups."""
        return {group.path_of(part): part for group in self.groups for part in group.parts}

    @property
    def size_bytes(self) -> int:
        return sum(part.size_bytes for group in self.groups for part in group.parts)

    def encode(self) -> bytes:
        """Return the file's content. The keys are a stored format, so they don't follow the names of the fields."""
        backup = {
            "cluster_id": self.cluster_id,
            "level": self.cluster_version,
            "halt": self.write_barrier,
            "map_time_ms": self.cluster_time_ms,
            "made_ms": self.made_ms,
            "places": self.places,
            "groups": [
                {"role": each.role, "gid": each.gid, "replica": each.replica, "store": each.store, "parts": each.parts}
                for each in self.groups
            ],
            "number": self.number,
        }
        salvage = self.salvage
        optional = {
            "salvage": salvage and {"stale": salvage.stale, "missing": salvage.missing, "omitted": salvage.omitted},
            "clock_ms": self.clock_ms,
            "lags_ms": self.lags_ms,
            "required_tls": self.required_tls,
            "chain": self.chain.hex(),
            "positions": self.positions,
        }
        backup |= {name: value for name, value in optional.items() if value}
        number = FORMAT if self.salvage is None else SALVAGE_FORMAT
        document = {"format": number, "release": __version__, "sha256": checksum_of(backup), "backup": backup}
        return json.dumps(document).encode() + b"\n"


class Files(Protocol):
    """A backup that is about to be written: its manifest, and a source of its files."""

    manifest: Manifest

    def chunks(self, path: str) -> AsyncIterator[bytes]:
        """Yield the bytes of a file of the manifest. Raise an error at the end if they are wrong."""


def decode_manifest(encoded: bytes, where: str) -> Manifest:
    """Return the manifest in a file, which errors call `where`. Raise BackupError."""
    with suppress(ValueError, TypeError, KeyError, OverflowError, RecursionError):
        document = json.loads(encoded)
        if document["format"] > SALVAGE_FORMAT or document["backup"]["level"] > PRESENT.highest:
            raise NewerRelease(where, document["release"], __version__)
        backup = document["backup"]
        if checksum_of(backup) != document["sha256"]:
            raise BackupError(f"{where} has been changed (checksum mismatch)")
        salvage = backup.get("salvage")
        manifest = Manifest(
            str(backup["cluster_id"]),
            int(backup["level"]),
            int(backup["halt"]),
            int(backup["map_time_ms"]),
            int(backup["made_ms"]),
            tuple(map(int, backup["places"])),
            tuple(
                GroupFiles(
                    str(each["role"]),
                    int(each["gid"]),
                    int(each["replica"]),
                    bytes.fromhex(each["store"]).hex(),
                    parts_of(each["parts"]),
                )
                for each in backup["groups"]
            ),
            int(backup["number"]),
            None
            if salvage is None
            else Salvaged(*(tuple(map(int, salvage[key])) for key in ("stale", "missing", "omitted"))),
            int(backup.get("clock_ms", 0)),
            tuple(map(int, backup.get("lags_ms", ()))),
            bool(backup.get("required_tls")),
            bytes.fromhex(backup.get("chain", "")),
            tuple(map(int, backup.get("positions", ()))),
        )
        if _is_consistent(manifest):
            return manifest
    raise BackupError(f"{where} is not the manifest of a backup, or it is damaged")


def _is_consistent(manifest: Manifest) -> bool:
    """Whether a restore can rely on the fields. The checksum doesn't show that, because any program can compute it."""
    groups = {(group.role, group.gid) for group in manifest.groups}
    return (
        manifest.cluster_id.isprintable()
        and max(abs(manifest.made_ms), abs(manifest.clock_ms)) <= _MADE_MS_MAX
        and len(manifest.lags_ms) in (0, len(groups))
        and all(0 <= lag_ms <= _MADE_MS_MAX for lag_ms in manifest.lags_ms)
        and all(
            0 <= number <= NUMBER_MAX
            for number in (manifest.cluster_version, manifest.cluster_time_ms, manifest.number)
        )
        and len(groups) == len(manifest.groups)
        and all(group.role in ROLES and group.store for group in manifest.groups)  # both become parts of paths
        and len(manifest.positions) == (len(manifest.places) if manifest.chain else 0)
        and 0 < len(manifest.places) <= SHARDS_MAX
        and all(("shardkv", gid) in groups for gid in manifest.places if gid)
    )


def numbered_name(number: int) -> str:
    return f"backup-{number:06}.json"


def mismatch(part: Part, size_bytes: int, crc: int) -> str | None:
    """Return how a file with this size and checksum differs from the manifest's, or None."""
    if size_bytes != part.size_bytes:
        return f"has {size_bytes} bytes instead of {part.size_bytes}"
    return None if crc == part.crc else "has been changed (checksum mismatch)"


def utc_text(unix_ms: int, *, has_ms: bool = False) -> str:
    fraction = f".{unix_ms % 1000:03}" if has_ms else ""
    return datetime.fromtimestamp(unix_ms // 1000, UTC).strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z")


def parts_of(rows: Any) -> tuple[Part, ...]:
    """Return the files that rows of [name, size, crc32] name. Raise ValueError or TypeError if one can't be a file."""
    parts = tuple(Part(str(name), int(size_bytes), int(crc)) for name, size_bytes, crc in rows)
    if not all(PART_NAME.fullmatch(part.name) and part.size_bytes >= 0 and part.crc >= 0 for part in parts):
        raise ValueError("invalid storage engine file entry")
    return parts


def checksum_of(backup: Any) -> str:
    return hashlib.sha256(json.dumps(backup, sort_keys=True, separators=(",", ":")).encode()).hexdigest()
