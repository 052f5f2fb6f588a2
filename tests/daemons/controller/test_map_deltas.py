"""A delta turns the caller's shard map into the latest one, or is rejected."""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest

from raftkv.daemons.controller.map_deltas import BASES_MAX, DELTA, MapEncoder, decode_map
from raftkv.machines.shard_map import ShardMap

GROUPS = {gid: (f"host{gid}:1", f"host{gid}:2") for gid in range(2, 10)}
FIRST = ShardMap(1, tuple(GROUPS) * 4, GROUPS)
JOINED = ShardMap(2, (1, *FIRST.owners[1:]), {1: ("new:1",), **GROUPS})
READDRESSED = replace(JOINED, groups={**JOINED.groups, 3: ("elsewhere:1",)})
EMPTIED = ShardMap(3, (0,) * FIRST.shards, {}, given_up_ms=77)
MAPS = [FIRST, JOINED, READDRESSED, EMPTIED]


@pytest.mark.parametrize("old", MAPS)
@pytest.mark.parametrize("new", MAPS)
def test_delta_yields_the_latest_map(old: ShardMap, new: ShardMap) -> None:
    encoder = MapEncoder()
    base = decode_map(encoder.encode(old, b""), None)
    encoded = encoder.encode(new, base.digest)
    assert decode_map(encoded, base) == decode_map(new.encode(), None)
    assert (encoded == DELTA) == (old == new)
    assert len(encoded) <= len(new.encode()) / (1 if EMPTIED in (old, new) else 3)
    assert encoder.encode(new, b"") == new.encode()


def test_unknown_or_forgotten_base_gets_the_whole_map() -> None:
    encoder = MapEncoder()
    base = decode_map(encoder.encode(FIRST, b"unknown"), None)
    maps = [replace(FIRST, num=2 + later) for later in range(BASES_MAX)]
    are_deltas = [encoder.encode(each, base.digest).startswith(DELTA) for each in maps]
    assert are_deltas == [True] * (BASES_MAX - 1) + [False]


def test_delta_from_another_base_is_rejected() -> None:
    encoder = MapEncoder()
    delta = encoder.encode(READDRESSED, decode_map(encoder.encode(JOINED, b""), None).digest)
    with pytest.raises(ValueError, match="doesn't apply"):
        decode_map(delta, decode_map(FIRST.encode(), None))
    with pytest.raises(ValueError, match="not an encoded shard map"):
        decode_map(delta, None)


@pytest.mark.parametrize("fields", [7, [], [b"", 2, [[99, 2]], [], 0], [b"", 2, [], [[2, 5]], 0], [b"", -1, [], [], 0]])
def test_malformed_delta_is_rejected(fields: object) -> None:
    with pytest.raises(ValueError, match="not a delta"):
        decode_map(DELTA + msgpack.packb(fields), decode_map(FIRST.encode(), None))
