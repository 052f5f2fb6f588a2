"""Reads the entries that follow the damage in a log, which recovery discards.

They are usable if an engine, or another replica's log, has everything before them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress

from raftkv.raft.actions import HardState
from raftkv.raft.entry import Entry
from raftkv.storage.wal.format import (
    BLOCK_BYTES,
    Bad,
    NotUnderstood,
    batch_headers,
    decode_batch,
    decode_segment_header,
)


def last_entries(segments: Iterable[bytes]) -> list[Entry]:
    """Return the entries in the last unbroken run of batches. A lost batch may have replaced any earlier entry."""
    entries: list[Entry] = []
    end = 0
    for data in segments:
        with suppress(Bad):
            header = decode_segment_header(data[:BLOCK_BYTES])
            for position, _ in batch_headers(data, BLOCK_BYTES, header):
                with suppress(Bad, NotUnderstood):
                    batch = decode_batch(data, position, header)
                    if (batch.durable if position == BLOCK_BYTES else header.base + position) != end:
                        entries = []
                    end = header.base + batch.end
                    for record in batch.records:
                        if isinstance(record, Entry):
                            kept = record.index - entries[0].index if entries else 0
                            entries[kept if 0 <= kept <= len(entries) else 0 :] = [record]
                        elif not isinstance(record, HardState) and record[1]:  # a snapshot has reset the log
                            entries = []
    return entries


def continuation(position: tuple[int, int], entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return those of `entries` that extend a log that ends at (term, index), by Raft's Log Matching property."""
    term, index = position
    skipped = index + 1 - entries[0].index if entries else -1
    return entries[skipped:] if 0 <= skipped <= len(entries) and entries[max(0, skipped - 1)].term == term else ()
