"""Sends the latest shard map to a polling group as a *delta*: its difference from the map that the group already has.

Every group polls the controllers, and the map grows with the number of groups. Sending it whole would make the
controllers' traffic quadratic.

A poll names its map by digest, not by number, because addresses change within a configuration. In the reply, a delta
takes the place of the encoded map. It is `DELTA` alone if nothing has changed, and otherwise `DELTA` followed by

    [digest of the result, num, [[shard, new owner] …], [[gid, new addresses or nil] …], given_up_ms]
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, NamedTuple

import msgpack

from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.limits import ID_BYTES

DELTA: Final = b"\xc1"
"""No msgpack value, and so no encoded map, begins with this byte."""
BASES_MAX: Final = 8
"""How many recent maps a controller keeps. A group with an older one gets the whole map."""


class KnownMap(NamedTuple):
    """A shard map, with the digest of its encoding."""

    shard_map: ShardMap
    digest: bytes


class MapEncoder:
    """A controller's side. It encodes each map, and each delta, once for all groups."""

    def __init__(self) -> None:
        self._latest: KnownMap | None = None
        self._bases: dict[bytes, ShardMap] = {}
        """The maps that were sent last, by digest, oldest first."""
        self._encodings: dict[bytes, bytes] = {}
        """The latest map's encoding, by the digest of the base; the whole map under the empty digest."""

    def encode(self, latest: ShardMap, base_digest: bytes) -> bytes:
        """Return `latest` for a caller that has the map with `base_digest`: as a delta if that is shorter."""
        if self._latest is None or self._latest.shard_map != latest:
            encoded = latest.encode()
            self._latest = KnownMap(latest, _digest(encoded))
            self._encodings = {b"": encoded, self._latest.digest: DELTA}
            self._bases.pop(self._latest.digest, None)
            self._bases[self._latest.digest] = latest
            if len(self._bases) > BASES_MAX:
                del self._bases[next(iter(self._bases))]
        whole = self._encodings[b""]
        if base_digest not in self._encodings and base_digest in self._bases:
            self._encodings[base_digest] = min(whole, _delta(self._bases[base_digest], self._latest), key=len)
        return self._encodings.get(base_digest, whole)


def decode_map(encoded: bytes, base: KnownMap | None) -> KnownMap:
    """Decode a whole map, or a delta from `base`. Raise ValueError if it is neither."""
    if base is None or not encoded.startswith(DELTA):
        return KnownMap(ShardMap.decode(encoded), _digest(encoded))
    if encoded == DELTA:
        return base
    try:
        digest, num, new_owners, new_groups, given_up_ms = msgpack.unpackb(encoded[len(DELTA) :])
        owners = list(base.shard_map.owners)
        for shard, gid in new_owners:
            owners[shard] = gid
        groups = {**base.shard_map.groups, **dict(new_groups)}
        remaining = {gid: tuple(addresses) for gid, addresses in groups.items() if addresses is not None}
        result = decode_map(ShardMap(num, tuple(owners), remaining, given_up_ms).encode(), None)
    except (ValueError, TypeError, LookupError, msgpack.UnpackException) as error:
        raise ValueError(f"not a delta of the shard map: {type(error).__name__}") from error
    if result.digest != digest:
        raise ValueError("the delta doesn't apply to this shard map")
    return result


def _delta(base: ShardMap, target: KnownMap) -> bytes:
    new = target.shard_map
    owners = [(shard, gid) for shard, gid in enumerate(new.owners) if gid != base.owners[shard]]
    gids = sorted({*base.groups, *new.groups})
    groups = [(gid, new.groups.get(gid)) for gid in gids if new.groups.get(gid) != base.groups.get(gid)]
    encoded: bytes = msgpack.packb([target.digest, new.num, owners, groups, new.given_up_ms])
    return DELTA + encoded


def _digest(encoded: bytes) -> bytes:
    return blake2b(encoded, digest_size=ID_BYTES).digest()
