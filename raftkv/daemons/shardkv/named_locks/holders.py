"""What the holders of named locks have told this leader about themselves (`InspectHold`).

The descriptions are not replicated, and have no effect on safety. Holders repeat them, so a new leader learns them.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final, NamedTuple

from raftkv.protocol.limits import WATCH_POLLS_MAX
from raftkv.protocol.replies.locks import Holder, Process

DESCRIPTIONS_MAX: Final = WATCH_POLLS_MAX
"""Each holder also watches its key, so a daemon is not meant to have more of them."""


class Description(NamedTuple):
    """The times are loop times of this daemon."""

    shard: int
    holder_id: str
    process: Process
    user: str
    address: str
    acquired_s: float
    heard_s: float

    def as_of(self, now_s: float) -> Holder:
        age_ms, silent_ms = int(1000 * (now_s - self.acquired_s)), int(1000 * (now_s - self.heard_s))
        return Holder(self.process, self.user, self.address, age_ms, silent_ms)


class LockHolders:
    """The descriptions by key, the least recently heard first. One outlives its holder until the key is gone."""

    def __init__(self) -> None:
        self.by_key: dict[bytes, Description] = {}

    def add(self, key: bytes, description: Description) -> None:
        self.forget(key)
        if len(self.by_key) >= DESCRIPTIONS_MAX:
            self.forget(next(iter(self.by_key)))
        self.by_key[key] = description

    def forget(self, key: bytes) -> None:
        self.by_key.pop(key, None)

    def keep_shards(self, shards: Container[int]) -> None:
        self.by_key = {key: description for key, description in self.by_key.items() if description.shard in shards}
