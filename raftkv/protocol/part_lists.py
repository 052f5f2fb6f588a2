"""Builds and encodes a transaction's list of parts. These are hot paths, and mypyc can't compile `parts.py`."""

from __future__ import annotations

from msgspec.structs import astuple

from raftkv.protocol.frames import encode_body
from raftkv.protocol.parts import Part


def part_of(parts: dict[int, Part], shard: int) -> Part:
    """Return the shard's part, and add an empty one if there is none."""
    part = parts.get(shard)
    if part is None:
        part = parts[shard] = Part(shard, [], [])
    return part


def parts_to_wire(parts: list[Part]) -> list[object]:
    """Return parts as they are encoded. Without ranges a part must have three items, but msgspec would write four."""
    return [astuple(part) if part.ranges else [part.shard, part.reads, part.writes] for part in parts]


def encode_parts(parts: list[Part]) -> bytes:
    return encode_body(parts_to_wire(parts))
