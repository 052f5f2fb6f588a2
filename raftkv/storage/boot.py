"""Crash recovery: reconciles the engine and the log, as a pure function of their contents.

Either may be ahead. If the log is ahead, its entries are replayed. The engine may be ahead because an entry is applied
once a majority has it on disk, and that majority need not include this replica. The engine is also ahead if the crash
occurred after a snapshot replaced the engine but before the log was reset.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.raft.actions import HardState
from raftkv.raft.membership import Membership
from raftkv.storage.errors import DirectoryDamaged, StateLost
from raftkv.storage.wal.log import WalState


@dataclass(frozen=True, slots=True)
class Applied:
    """The last log entry whose effect the engine contains: its index, term and timestamp (when its leader made it)."""

    index: int = 0
    term: int = 0
    timestamp_ms: int = 0


@dataclass(frozen=True, slots=True)
class Restart:
    """With what the log has to begin anew at start-up, because it doesn't fit the engine.

    It is emptied, and goes on after entry `index`.
    """

    hard_state: HardState
    index: int
    term: int
    membership: Membership | None


def reconcile(directory: str, applied: Applied, membership: Membership | None, log: WalState) -> Restart | None:
    """Return how the log must be reset, or None if it stays as it is and its entries above `applied` can be replayed.

    `membership` is the one that the engine holds, as of `applied`. A log that ends below `applied`, or has another term
    there, restarts at `applied`. If the entry there is of a later term than the log's current one, that becomes the
    current term, without a vote.

    Raises StateLost if entries between `applied` and the log's start are missing, DirectoryDamaged if log and engine
    contradict each other.
    """
    if log.start_index > applied.index:
        raise StateLost(directory, log.start_index, applied.index)
    if _term_at(log, applied.index) == applied.term:
        return None
    if log.start_index == applied.index:
        raise DirectoryDamaged(
            directory,
            f"entry {applied.index} has term {log.start_term} in the log but term {applied.term} in the engine",
        )
    hard_state = log.hard_state
    if applied.term > hard_state.term:
        hard_state = HardState(applied.term, None)
    return Restart(hard_state, applied.index, applied.term, membership)


def _term_at(log: WalState, index: int) -> int | None:
    if index == log.start_index:
        return log.start_term
    position = index - log.start_index - 1
    return log.entries[position].term if position < len(log.entries) else None
