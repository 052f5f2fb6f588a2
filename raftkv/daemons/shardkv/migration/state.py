"""What the destination's leader knows about one migration without logging it, and when it requests the handoff.

The shard is frozen for the final pass, which copies what changed during the previous one. So the handoff is requested
after a pass that was short. If the passes don't shrink, the migration becomes more urgent. This module does no I/O.
"""

from __future__ import annotations

from collections import deque
from enum import IntEnum

BACKOFF_S_MIN = 0.05
SMALL_BYTES = 256 * 1024
SHORT_S = 0.1
"""A pass is short if it copied at most SMALL_BYTES, or took at most this much longer than the network requires."""
FETCHES_PER_PASS = 2
"""The network time of a pass with one batch, in fetches: the fetch itself, and then the commit."""
SHRUNK = 0.6
"""A pass has shrunk if it is at most this share of the previous one."""
RATE_S = 3.0
RATE_SAMPLES = 6
"""The reported rate is that of the last RATE_S, which are sampled so many times."""


class Urgency(IntEnum):
    YIELDING = 0
    """The copy slows down when clients queue."""
    RACING = 1
    """The copy competes with clients."""
    THROTTLING = 2
    """The source also slows the writes to the shard."""


class Move:
    """One migration to this group, or the release that ends it. A new leader starts with a new one."""

    def __init__(self, now: float) -> None:
        self.began_s = now
        self.waits_for: str | None = None
        """Why the migration is blocked, for operators; None if it isn't."""
        self.is_queued = False
        """Whether it waits for other migrations from the same group."""
        self.limited_s = float("-inf")
        """When its last pause for the rate limit ends, in loop time."""
        self.backoff_s = BACKOFF_S_MIN
        self.attempt = 1
        """The number of the next attempt to copy the shard."""
        self.listed_s = float("-inf")
        """When the source's change list was last renewed, in loop time."""
        self.frozen = 0
        """The ID of the change list with which the source has frozen the shard; 0 if that isn't known."""
        self.urgency = Urgency.YIELDING
        self.may_freeze = False
        """Whether the last pass was short."""
        self.last_pass_bytes = 0
        self._pass_bytes = 0
        self._pass_began_s = now
        self._copied_bytes = 0
        self._samples: deque[tuple[float, int]] = deque(maxlen=RATE_SAMPLES)

    def begin_pass(self, now: float) -> None:
        self._pass_bytes, self._pass_began_s = 0, now
        if not self._samples:
            self._samples.append((now, self._copied_bytes))

    def count(self, size_bytes: int, now: float) -> None:
        """Count a page of the current pass."""
        sampled_s, _ = self._samples[-1]
        if now >= sampled_s + RATE_S / RATE_SAMPLES:
            self._samples.append((now, self._copied_bytes))
        self._pass_bytes += size_bytes
        self._copied_bytes += size_bytes

    def end_pass(self, now: float, quickest_fetch_s: float) -> None:
        is_quick = now - self._pass_began_s <= SHORT_S + FETCHES_PER_PASS * quickest_fetch_s
        self.may_freeze = is_quick or self._pass_bytes <= SMALL_BYTES
        if not self.may_freeze and 0 < SHRUNK * self.last_pass_bytes < self._pass_bytes:
            self.urgency = Urgency(min(self.urgency + 1, Urgency.THROTTLING))
        self.last_pass_bytes = self._pass_bytes

    def unblocked(self) -> None:
        self.waits_for, self.backoff_s = None, BACKOFF_S_MIN

    def interrupted(self) -> None:
        """Forget what an error may have outdated. A blocked migration must not keep the source's writes throttled."""
        self.frozen = self.last_pass_bytes = 0
        self.may_freeze = False
        self.urgency = Urgency.YIELDING

    def bytes_per_s(self, now: float) -> int:
        if not self._samples or self.is_queued or self.waits_for is not None:
            return 0
        since_s, copied_bytes = self._samples[0]
        return int((self._copied_bytes - copied_bytes) / max(now - since_s, RATE_S / RATE_SAMPLES))
