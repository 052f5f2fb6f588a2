"""Finds and damages the log's writes and the engine's tables on a simulated disk. `nemesis/damage.py` decides when."""

from __future__ import annotations

import random
from contextlib import suppress
from typing import NamedTuple

from raftkv.daemons.replica.replica import Replica
from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry
from raftkv.sim.disk import Media, MediaFile
from raftkv.storage.engine import Range
from raftkv.storage.errors import EngineUnreadable
from raftkv.storage.memory import STATE_FILE, MemoryEngine, with_bad_block
from raftkv.storage.wal.format import (
    BATCH_HEADER_BYTES,
    BLOCK_BYTES,
    Bad,
    batch_headers,
    decode_batch,
    decode_batch_header,
    decode_segment_header,
)
from raftkv.storage.wal.mark import MARK_FILE, Mark

NO_ROWS: Range = (b"", b"")
"""The range of a block that is never read, such as one under a range delete."""


class LogWrite(NamedTuple):
    """A batch at `position` of a segment, and at the global `offset`. `first_index` is 0 if it has no entries."""

    path: str
    file: MediaFile
    position: int
    offset: int
    size_bytes: int
    first_index: int
    has_vote: bool


def log_writes(media: Media) -> list[LogWrite]:
    """Return the readable batches on the media, oldest first, without those that only fill a sector."""
    writes = []
    for path, file in _segments(media).items():
        data = bytes(file.durable)
        header = decode_segment_header(data)
        for position, durable in batch_headers(data, BLOCK_BYTES, header):
            offset = header.base + position
            if position == BLOCK_BYTES or durable == offset:
                with suppress(Bad):
                    records = decode_batch(data, position, header).records
                    size_bytes = BATCH_HEADER_BYTES + decode_batch_header(data, position, header)[1]
                    first_index = min((each.index for each in records if isinstance(each, Entry)), default=0)
                    has_vote = position > BLOCK_BYTES and any(isinstance(each, HardState) for each in records)
                    writes.append(LogWrite(path, file, position, offset, size_bytes, first_index, has_vote))
    return writes


def _segments(media: Media) -> dict[str, MediaFile]:
    return {path: file for path, file in media.files() if "/wal/" in path and path.endswith(".wal")}


def mark_of(media: Media) -> Mark:
    return next((Mark.decode(bytes(file.durable)) for path, file in media.files() if path.endswith(MARK_FILE)), Mark())


def garble(media: Media, write: LogWrite, rng: random.Random) -> None:
    """Flip a bit in one byte of a batch, or in many."""
    for at in rng.sample(range(write.size_bytes), rng.choice((1, BATCH_HEADER_BYTES))):
        media.flip(write.file, write.position + at, rng.randrange(8))


def erase_from(media: Media, write: LogWrite, rng: random.Random) -> None:
    """Zero, truncate or delete the segment of a batch, and delete all later segments."""
    kept = bytes(write.file.durable[: write.position])
    write.file.overwrite(kept.ljust(rng.choice((0, len(write.file.durable))), b"\0"))
    for path in _segments(media):
        if path > write.path or (path == write.path and rng.random() < 0.3):
            media.delete(path)


def engine_of(replica: Replica) -> MemoryEngine:
    engine = replica.store.engine
    assert isinstance(engine, MemoryEngine)
    return engine


def copied_tables(media: Media) -> list[MediaFile]:
    return [file for path, file in media.files() if "/checkpoints/" in path and path.endswith(STATE_FILE)]


def add_bad_block(media: Media, replica: Replica, rng: random.Random) -> bool:
    """Damage the table of a running replica, and its copies, which are hard links in RocksDB.

    Return False if there is no table, or it is being replaced.
    """
    engine = engine_of(replica)
    table = dict(media.files()).get(engine._path)
    if table is None or engine._flushing.locked() or replica.snapshots.installing:
        return False
    key = rng.choice(list(engine._state))
    engine.bad_block = rng.choice((NO_ROWS, (key, key + b"\xff")))
    for file in (table, *copied_tables(media)):
        with suppress(EngineUnreadable):  # another fault has damaged this copy
            file.overwrite(with_bad_block(bytes(file.content), engine.bad_block))
    return True


def damage_incoming_table(media: Media) -> bool:
    """Damage the table of an arriving snapshot between its last write and its sync. Return False if there is none."""
    for path, file in media.files():
        if "/incoming/" in path and path.endswith(STATE_FILE) and file.unsynced:
            with suppress(EngineUnreadable):  # it is incomplete
                file.overwrite(with_bad_block(bytes(file.content), NO_ROWS))
                return True
    return False
