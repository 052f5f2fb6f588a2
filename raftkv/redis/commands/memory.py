"""MEMORY USAGE: the size of a key's name and data. A collection's is extrapolated from its first elements."""

from __future__ import annotations

from typing import Any, Final

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import Chunks
from raftkv.redis.commands.strings import integer
from raftkv.redis.execution.view import View
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import SYNTAX, Refusal

SAMPLES_DEFAULT: Final = 5
SAMPLES_MAX: Final = 256
SAMPLED_BYTES_MAX: Final = 64 * 1024
"""Sampling stops at either bound, whatever SAMPLES asks for."""
_CHUNK_MAX: Final = 3
"""How many elements are read at a time. Even the largest ones then fit into the budget of one command."""
_SCORE_BYTES: Final = 8


def usage(view: View, args: Request) -> int | None:
    key, samples = args[2], SAMPLES_DEFAULT
    for at in range(3, len(args), 2):
        if args[at].upper() != b"SAMPLES" or at + 1 == len(args) or (samples := integer(args[at + 1])) < 0:
            raise Refusal(SYNTAX)
    if not view.has(key):
        return None
    if view.kind(key) == op.STRING:
        return len(key) + len(view.get(key) or b"")
    return len(key) + _collection_bytes(view, key, min(samples or SAMPLES_MAX, SAMPLES_MAX))


def _collection_bytes(view: View, key: bytes, samples: int) -> int:
    kind = view.kind(key)
    count: int = view.apply(key, [op.LENGTH, kind])
    chunks, samples = Chunks(kind), min(samples, count)
    sampled = sampled_bytes = 0
    while sampled < samples and sampled_bytes < SAMPLED_BYTES_MAX and not chunks.is_done:
        chunk = chunks.take(view.apply(key, chunks.next_read(min(samples - sampled, sampled + 1, _CHUNK_MAX))))
        sampled += len(chunk) // (2 if kind in (op.HASH, op.SORTED_SET) else 1)
        sampled_bytes += _size_bytes(chunk)
    return sampled_bytes * count // max(sampled, 1)


def _size_bytes(item: Any) -> int:
    if isinstance(item, bytes):
        return len(item)
    return _SCORE_BYTES if isinstance(item, float) else sum(map(_size_bytes, item or ()))
