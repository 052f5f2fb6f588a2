"""The deadlines that depend on the network, derived from the election timeout (docs/decisions/0056-timeouts.md).

The election timeout is the operator's one statement about the network: it is at least ten round trips, and a failover
takes up to twice as long. Safety never depends on these deadlines, so daemons may disagree about them.
"""

from __future__ import annotations

from typing import Final

ELECTION_TIMEOUT_MS_DEFAULT: Final = 500
ELECTION_TIMEOUT_MS_MIN: Final = 100
ELECTION_TIMEOUT_MS_MAX: Final = 5_000

ANSWER_S: Final = 3.0
"""How long a daemon waits for the reply of another group's replica, before it asks the next one."""
VOTES_S_MIN: Final = 5.0
VOTERS_PER_S: Final = 4_000_000
"""How many entries of voter lists a slow group stores per second."""
PAUSE_S_MIN: Final = 1.0
PAUSE_MS_MAX: Final = 2 * ELECTION_TIMEOUT_MS_MAX
"""The longest pause that a request may ask for."""

REDIS_S_DEFAULT: Final = 4.0
"""How long a Redis command may take to enter a log. This is an option and not derived, because it must stay below the
time after which clients resend a command, which is 5 s in many of them."""
REDIS_S_MAX: Final = 30.0
"""Well below `receipts.REPLY_MS`, for which a group keeps the reply that a gateway's retry needs."""


def votes_s(election_timeout_ms: int, shards: int) -> float:
    """Return how long a coordinator waits for a transaction's votes before it aborts.

    That covers a request to a silent leader, an election, and a second election after a split vote.
    """
    return max(VOTES_S_MIN, ANSWER_S + 4 * election_timeout_ms / 1000) + vote_work_s(shards)


def vote_work_s(shards: int) -> int:
    """Return the extra time for a vote on a transaction over this many shards: none below 2,000, and 25 s for 10,000.

    Each shard stores the list of all. A group does that in one step, which shows no progress.
    """
    return shards * shards // VOTERS_PER_S


def pause_s(election_timeout_ms: int) -> float:
    """Return how long a backup or a snapshot may pause writes: as long as a failover would."""
    return max(PAUSE_S_MIN, 2 * election_timeout_ms / 1000)
