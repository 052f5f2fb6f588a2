"""Copies a collection through operations: reads it in chunks, and converts each into the operations that add it.

RENAME, export and the restore of single keys use this, because pages belong to the key for which they were written.
"""

from __future__ import annotations

from typing import Any, Final, final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.operations import Operation

_FIRST_ID: Final = bytes(16)
_LAST_ID: Final = b"\xff" * 16
# Positions in a stream's entry
_ENTRY_ID: Final = 0
_ENTRY_FIELDS: Final = 1


@final
class Chunks:
    """The position of a reader in a collection of type `kind`, which must not change until `is_done`.

    A chunk is [field, value, …] of a hash, [member, score, …] of a sorted set, [[id, [field, value, …]], …] of a
    stream, or the elements of a list or set. A stream's last chunk is [[last id, nil]].
    """

    def __init__(self, kind: int) -> None:
        self.kind = kind
        self.is_done = False
        self._position = 0
        self._has_all_entries = False

    def next_read(self, count: int) -> Operation:
        """Return the operation that reads the next chunk, of about `count` elements."""
        kind, position = self.kind, self._position
        if kind == op.LIST:
            return [op.LIST_RANGE, position, position + count - 1]
        if kind == op.SORTED_SET:
            return [op.SORTED_RANGE, op.BY_RANK, position, position + count - 1, 0, 0, -1]
        if kind != op.STREAM:
            return [op.HASH_SCAN if kind == op.HASH else op.SET_SCAN, position, count]
        if self._has_all_entries:
            return [op.STREAM_LAST_ID]
        return [op.STREAM_RANGE, position.to_bytes(16), _LAST_ID, 0, count]

    def take(self, reply: Any) -> list[Any]:
        """Advance by the reply to `next_read`, and return its chunk, which may be empty."""
        if self.kind in (op.HASH, op.SET):
            cursor, items = reply[:2]
            self._position, self.is_done = cursor, cursor == 0
            return list(items)
        if self._has_all_entries:
            self.is_done = True
            return [[reply, None]]
        if self.kind != op.STREAM:
            self._position += len(reply) // (2 if self.kind == op.SORTED_SET else 1)
            self.is_done = not reply
        elif reply and reply[-1][_ENTRY_ID] != _LAST_ID:
            self._position = int.from_bytes(reply[-1][_ENTRY_ID]) + 1
        else:
            self._has_all_entries = True
        return list(reply)


def operations_adding(kind: int, chunk: list[Any]) -> list[Operation]:
    """Return the operations that add a chunk to the copy."""
    if not chunk:
        return []
    if kind == op.STREAM:
        return [
            [op.STREAM_SET_ID, 0, entry[_ENTRY_ID]]
            if entry[_ENTRY_FIELDS] is None
            else [op.STREAM_ADD, 0, entry[_ENTRY_ID], -1, _FIRST_ID, 0, *entry[_ENTRY_FIELDS]]
            for entry in chunk
        ]
    if kind == op.SORTED_SET:
        return [[op.SORTED_ADD, 0, *[chunk[at ^ 1] for at in range(len(chunk))]]]
    head = [op.SET_ADD] if kind == op.SET else [op.HASH_PUT if kind == op.HASH else op.LIST_PUSH, 0]
    return [[*head, *chunk]]
