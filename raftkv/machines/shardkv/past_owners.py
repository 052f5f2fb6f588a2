"""An index of the shards' owners and the groups' addresses in a group's stored configurations.

It is a cache, on which no command may depend. After a restart it is rebuilt backwards, as far as a migration needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.machines.rows import config_key
from raftkv.machines.shard_map import ShardMap

if TYPE_CHECKING:
    from raftkv.storage.engine import StorageEngine


class PastOwners:
    """`oldest` is the number of the earliest configuration in the index; 0 while it is empty."""

    def __init__(self) -> None:
        self.oldest = 0
        self.addresses: dict[int, tuple[str, ...]] = {}
        self._last_owned: dict[int, dict[int, int]] = {}
        """For each gid and shard, the last configuration in which the group owned the shard."""

    def add(self, config: ShardMap) -> None:
        """Add the configuration after the latest one in the index, or the one before `oldest`."""
        is_later = config.num > self.oldest
        if not is_later or not self.oldest:
            self.oldest = config.num
        for gid, addresses in config.groups.items():
            if is_later or gid not in self.addresses:
                self.addresses[gid] = addresses
                self._last_owned.setdefault(gid, {})
        for shard, gid in enumerate(config.owners if config.groups else ()):
            owned = self._last_owned[gid]
            if is_later or shard not in owned:
                owned[shard] = config.num

    def read_earlier(self, engine: StorageEngine) -> bool:
        """Add the configuration before `oldest`. Return False if there is none; number 0 has no groups."""
        if self.oldest <= 1:
            return False
        encoded = engine.get(config_key(self.oldest - 1))
        assert encoded is not None, f"configuration {self.oldest - 1} is missing"
        self.add(ShardMap.decode(encoded))
        return True

    def of_shard(self, shard: int, since: int) -> list[int]:
        """Return the shard's owners from configuration `since` on, newest first."""
        found = [(owned[shard], gid) for gid, owned in self._last_owned.items() if owned.get(shard, -1) >= since]
        return [gid for _, gid in sorted(found, reverse=True)]
