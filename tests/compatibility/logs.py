"""The Raft logs of a release's own tests, with the effect that each entry had there. `make_logs.py` records them.

Unlike `tests/machines/streams.py`, these are fixed bytes, so they don't follow a change in how commands are built.
"""

from __future__ import annotations

import lzma
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgpack

from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.raft.entry import Entry
from tests.machines.support import Replica


class Log(NamedTuple):
    """`origin` is the release's test that wrote it. Each of the `entries` is (cluster version, encoded entry)."""

    origin: str
    role: str
    gid: int
    entries: list[tuple[int, bytes]]
    effects: list[tuple[int, int]]


def path_of(version: str) -> Path:
    return Path(__file__).parent / "data" / f"logs-{version}.xz"


def read_logs(version: str) -> list[Log]:
    return [Log(*log) for log in msgpack.unpackb(lzma.decompress(path_of(version).read_bytes()), use_list=False)]


def write_logs(path: Path, logs: Iterable[Log]) -> None:
    path.write_bytes(lzma.compress(msgpack.packb(list(logs))))


def replay(log: Log) -> Iterator[tuple[int, int]]:
    """Apply the log to an empty replica. For each entry, yield checksums of its results and of the changed rows."""
    others = {"controller": ShardMapMachine, "coordinator": CoordinatorMachine}
    replica = Replica(KvMachine(log.gid) if log.role == "shardkv" else others[log.role]())
    for cluster_version, encoded in log.entries:
        if cluster_version != replica.machine.cluster_version:
            replica.machine.set_cluster_version(cluster_version)
        before = dict(replica.engine.rows)
        results = [_without_error_text(result) for result in replica.apply(Entry.decode(encoded))]
        changed = sorted(before.items() ^ replica.engine.rows.items())
        yield zlib.crc32(msgpack.packb(results)), zlib.crc32(msgpack.packb(changed))


def _without_error_text(result: list[Any]) -> list[Any]:
    code, *fields = result
    return [code, *("" if code and isinstance(field, str) else field for field in fields)]
