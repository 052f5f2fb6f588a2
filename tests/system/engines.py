"""What lies in the engines of daemons that have been stopped: rows, shards, bytes on disk.

Only a graceful stop flushes an engine; after SIGKILL part of the rows is in the log alone.
"""

from __future__ import annotations

import asyncio
import tempfile
import warnings
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from pathlib import Path

from raftkv.machines.rows import DATA_PREFIX, META_PREFIX, unpack_meta
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.shards import META_KEY_BYTES
from raftkv.salvage.copies import Copy, Workspace, read_identity
from raftkv.salvage.sources import Source
from raftkv.salvage.survivors import machine_of
from raftkv.storage.disk import OsDisk
from raftkv.storage.engine import StorageEngine
from raftkv.storage.rocks.engine import RocksEngine
from raftkv.storage.store import Store, read_applied

Rows = dict[bytes, bytes]


def engine_dir(data_dir: Path) -> Path:
    return data_dir / "engine" / (data_dir / "CURRENT").read_text().strip()


def rows_of(data_dir: Path) -> tuple[int, Rows]:
    """The applied index, and all rows but the store's own."""
    with closing(RocksEngine(str(engine_dir(data_dir)))) as engine:
        return read_applied(str(data_dir), engine).index, _replicated_rows(engine)


def _replicated_rows(engine: StorageEngine) -> Rows:
    return dict(engine.scan(b"\x01", b"\xff"))


def engine_bytes(data_dir: Path) -> int:
    """Of the tables, as they lie there."""
    return sum(path.stat().st_size for path in engine_dir(data_dir).glob("*.sst"))


def misplaced(groups: Mapping[int, Sequence[Path]], owners: Sequence[int]) -> tuple[list[str], int]:
    """Problems, and how many rows the shards have: `groups` are the data directories of each group's replicas.

    Each shard's rows must lie in the engines of its owner only, under one incarnation and in the state Serving; nothing
    of a migration may be left; and the replicas of a group must be equal, row for row.
    """
    problems: list[str] = []
    total = 0
    for gid, data_dirs in groups.items():
        problems += unequal(data_dirs)
        _, rows = rows_of(data_dirs[0])
        total += sum(key.startswith(DATA_PREFIX) for key in rows)
        problems += [f"group {gid}: {text}" for text in _of_one(gid, rows, owners)]
    return problems, total


def unequal(data_dirs: Sequence[Path]) -> list[str]:
    """Report where the replicas of one group differ, at the highest index that any of them has applied.

    Replicas never stop at the same instant, and a group logs entries even without clients. A replica that is behind is
    therefore compared after a copy of it has applied the missing entries.
    """
    contents = {data_dir: rows_of(data_dir) for data_dir in data_dirs}
    ahead = max(data_dirs, key=lambda data_dir: contents[data_dir][0])
    index, rows = contents.pop(ahead)
    problems = []
    for data_dir, (other_index, applied) in contents.items():
        other = applied if other_index == index else asyncio.run(_caught_up(data_dir, ahead))
        if other is None:
            warnings.warn(f"{data_dir.name} is not compared: {ahead.name} has compacted its log", stacklevel=2)
        elif differing := sorted(key for key in rows.keys() | other.keys() if rows.get(key) != other.get(key)):
            first = differing[0]
            text = f"{ahead.name} (applied {index}) and {data_dir.name} (applied {other_index})"
            text += f" differ in {len(differing)} rows, first {first!r}: {rows.get(first)!r} and {other.get(first)!r}"
            problems.append(text[:600])
    return problems


async def _caught_up(behind: Path, ahead: Path) -> Rows | None:
    """Return the rows of `behind` at the applied index of `ahead`; None if the entries between them were compacted."""
    async with _working_copy(ahead) as (_, model), _working_copy(behind) as (copy, store):
        first, last = store.applied.index + 1, model.applied.index
        if model.start_index >= first:
            return None
        store.entries = [entry for entry in model.entries if first <= entry.index <= last]
        assert await copy.replay(store, machine_of(store.identity)), copy.damage
        return _replicated_rows(store.engine)


@asynccontextmanager
async def _working_copy(data_dir: Path) -> AsyncIterator[tuple[Copy, Store]]:
    """Open a copy, because an old release may have to use the directory again."""
    with closing(OsDisk()) as disk, tempfile.TemporaryDirectory() as root:
        workspace = Workspace(disk, root, partial(RocksEngine, compacts=False), partial(RocksEngine, read_only=True))
        source = Source(disk, str(data_dir))
        copy = Copy(workspace, f"{root}/copy", source, read_identity(source))
        async with copy.opened() as store:
            yield copy, store


def _of_one(gid: int, rows: Rows, owners: Sequence[int]) -> Iterator[str]:
    held: dict[int, set[bytes]] = {}
    for key in rows:
        if key.startswith(DATA_PREFIX):
            held.setdefault(int.from_bytes(key[1:3]), set()).add(key[:15])
    serving = set()
    for key in rows:
        if not key.startswith(META_PREFIX):
            continue
        shard = int.from_bytes(key[1:META_KEY_BYTES])
        if len(key) != META_KEY_BYTES:
            yield f"a row of a migration is left of shard {shard}: {key!r}"
        elif (state := unpack_meta(rows[key]).state) is not ShardState.SERVING:
            yield f"shard {shard} is {state.name}"
        else:
            serving.add(shard)
    mine = {shard for shard, owner in enumerate(owners) if owner == gid}
    if serving != mine:
        yield f"serves the shards {sorted(serving)}, owns {sorted(mine)}"
    for shard, prefixes in sorted(held.items()):
        if shard not in mine:
            count = sum(key[:15] in prefixes for key in rows)
            yield f"{count} rows of shard {shard}, which group {owners[shard]} owns"
        elif len(prefixes) > 1:
            yield f"rows of shard {shard} under {len(prefixes)} incarnations"


def total_bytes(groups: Mapping[int, list[Path]]) -> int:
    while True:
        try:
            return sum(engine_bytes(data_dir) for group in groups.values() for data_dir in group)
        except FileNotFoundError:
            continue  # a table went between the list and the look
