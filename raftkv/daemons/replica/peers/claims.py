"""Detects two processes that claim to be the same replica, for example on copies of one data directory.

Such a pair votes twice and can lose acknowledged writes. Both processes dial the other replicas, which keep only the
latest connection from each replica. So the two displace each other's connections many times a second, whereas a replica
that merely lost its connection reconnects once. This module does no I/O: the caller passes in the time.
"""

from __future__ import annotations

from collections import deque

TURNS_MIN = 5
WITHIN_S = 10.0
"""If a replica's connection is replaced TURNS_MIN times within this time, two processes claim to be that replica."""


class Claims:
    """Counts how often the connection of each replica is replaced, and so finds out if two processes claim to be it."""

    def __init__(self) -> None:
        self._turns: dict[int, deque[float]] = {}
        self._found: dict[int, str] = {}

    def replaced(self, replica: int, before: str, after: str, now_s: float) -> str | None:
        """Note that a connection of `replica`, from address `after`, has replaced one from `before` that was alive.

        Return a message for the log if this shows for the first time that two processes claim to be `replica`.
        """
        is_known = replica in self.doubles(now_s)
        turns = self._turns.setdefault(replica, deque(maxlen=TURNS_MIN))
        turns.append(now_s)
        if not self._is_double(replica, now_s):
            return None
        where = " and ".join(sorted((before, after)))
        self._found[replica] = (
            f"two processes say that they are replica {replica}, at {where}: stop the one that isn't at its address in "
            "--peers, or acknowledged writes may be lost"
        )
        return None if is_known else self._found[replica]

    def doubles(self, now_s: float) -> dict[int, str]:
        """Return, by replica, a message for each one that two processes claim to be at present."""
        return {replica: text for replica, text in self._found.items() if self._is_double(replica, now_s)}

    def _is_double(self, replica: int, now_s: float) -> bool:
        turns = self._turns.get(replica)
        return turns is not None and len(turns) == TURNS_MIN and now_s - turns[0] <= WITHIN_S
