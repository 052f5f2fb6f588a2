"""The controllers' record of the continuous backup: its current chain, and what its follower has reported.

The controllers issue the IDs of chains, so that a cluster has one chain at a time. `shardkv/changes/trails.py` is the
groups' side.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgpack

from raftkv.machines.commands.controller import BeginChain, EndChain, RecordCut
from raftkv.machines.results import OK, Result, bad_request
from raftkv.machines.rows import FOLLOWER_KEY
from raftkv.protocol.replies.trails import NO_CHAIN, ChainState, Coverage, chain_id, chain_time_ms

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

FOLLOWER_SILENCE_MS_MAX: Final = 30_000
"""After this long without a report, another follower may replace the chain."""
HAS_FOLLOWER: Final = (
    "another follower is backing this cluster up to another place; stop it, and wait "
    f"{FOLLOWER_SILENCE_MS_MAX // 1000} s or run `raftkv-ctl Backup --unfollow`"
)


class FollowerBook:
    """All times are cluster times.

    `since_ms` is when the continuous backup began, and 0 if there is none. `reported_ms` is when the follower of the
    current `chain` last reported, and 0 if it hasn't. `last` is the number of the increment that it reported.
    """

    def __init__(self) -> None:
        self.load(None)

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(FOLLOWER_KEY)
        self.chain = NO_CHAIN
        self.since_ms = 0
        self.reported_ms = 0
        self.last = 0
        self.coverage = Coverage()
        if row is not None:
            self.chain, self.since_ms, self.reported_ms, self.last, coverage = msgpack.unpackb(row)
            self.coverage = Coverage(*coverage)

    def is_live(self, now_ms: int) -> bool:
        return self.reported_ms > 0 and now_ms - self.reported_ms <= FOLLOWER_SILENCE_MS_MAX

    def lag_ms(self, now_ms: int) -> int | None:
        """Return the age of the latest cut that can be restored; None if there is no continuous backup."""
        return now_ms - (self.coverage.cut_ms or self.since_ms) if self.since_ms else None

    def begin(self, view: Overlay, command: BeginChain, now_ms: int) -> Result:
        """Return [0, the time in the new chain's ID]."""
        if command.replaces != self.chain and self.is_live(now_ms):
            return bad_request(HAS_FOLLOWER)
        self.since_ms = self.since_ms or max(1, now_ms)
        return self._next_chain(view, command.nonce, now_ms)

    def end(self, view: Overlay, command: EndChain, now_ms: int) -> Result:
        """Like `begin`, but the caller ends the trails with the new ID, which is above those of all chains so far."""
        self.since_ms, self.coverage = 0, Coverage()
        return self._next_chain(view, command.nonce, now_ms)

    def record(self, view: Overlay, command: RecordCut, now_ms: int) -> Result:
        """Return [0, a `ChainState`]."""
        if not self.since_ms or command.chain != self.chain:
            return [OK, int(ChainState.REPLACED if self.since_ms else ChainState.UNFOLLOWED)]
        if command.last < self.last and self.is_live(now_ms):  # its place is a stale copy of the live follower's
            return [OK, int(ChainState.REPLACED)]
        if (coverage := command.coverage) is not None:
            self.reported_ms, self.last = max(1, now_ms), command.last
            if coverage.cut_ms:
                self.coverage = Coverage(min(coverage.cut_ms, now_ms), coverage.oldest_unix_ms, coverage.latest_unix_ms)
            self._save(view)
        return [OK, int(ChainState.CURRENT)]

    def _next_chain(self, view: Overlay, nonce: bytes, now_ms: int) -> Result:
        self.chain, self.reported_ms = chain_id(max(now_ms, chain_time_ms(self.chain)) + 1, nonce), 0
        self._save(view)
        return [OK, chain_time_ms(self.chain)]

    def _save(self, view: Overlay) -> None:
        view.put(FOLLOWER_KEY, msgpack.packb([self.chain, self.since_ms, self.reported_ms, self.last, self.coverage]))
