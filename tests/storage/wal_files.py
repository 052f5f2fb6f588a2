"""Writes a log to the disk in memory, and finds the batches in its segments."""

from __future__ import annotations

from raftkv.raft.actions import HardState
from raftkv.storage.wal.format import BATCH_HEADER_BYTES, BLOCK_BYTES, decode_batch, decode_segment_header
from tests.storage.fake_disk import FakeDisk
from tests.storage.helpers import DIRECTORY, SEGMENT_BYTES, append, entry, open_wal, run, settle

FIRST = f"{DIRECTORY}/000000000001.wal"
SECOND = f"{DIRECTORY}/000000000002.wal"


def written(disk: FakeDisk, *batches: list[int], segment_bytes: int = SEGMENT_BYTES, votes: bool = False) -> None:
    """A closed log with one sync batch for each list of indices, after the one that begins it."""

    async def scenario() -> None:
        wal, _ = open_wal(disk, segment_bytes=segment_bytes)
        for indices in batches:
            await append(wal, HardState(indices[-1], 1) if votes else None, [entry(index) for index in indices])
        await settle()
        wal.close()

    run(scenario())


def batch_positions(data: bytes) -> list[tuple[int, int]]:
    """(start, end of its bytes) of every batch with records in a segment."""
    header = decode_segment_header(data)
    found = []
    position = BLOCK_BYTES
    while data[position : position + 4] != bytes(4):
        batch = decode_batch(data, position, header)
        length = int.from_bytes(data[position + BATCH_HEADER_BYTES - 4 : position + BATCH_HEADER_BYTES], "big")
        if length:
            found.append((position, position + BATCH_HEADER_BYTES + length))
        position = batch.end
        if position >= len(data):
            break
    return found
