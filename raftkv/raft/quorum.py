"""Quorum arithmetic: pure functions of plain values."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum


def quorum_size(voters: int) -> int:
    """The smallest majority of `voters` replicas."""
    return voters // 2 + 1


def quorum_value(values: list[int]) -> int:
    """The greatest value that a majority has reached: 5 of [9, 3, 5], because two of the three are at least 5.

    `values` has one item per voter, and is sorted in place. Without voters the result is -1, which is below any index,
    round or time in use.
    """
    if not values:
        return -1
    values.sort()
    return values[(len(values) - 1) // 2]


class VoteResult(Enum):
    WON = "won"
    LOST = "lost"
    PENDING = "pending"


def vote_result(voters: Collection[int], votes: Mapping[int, bool], doubtful: Collection[int] = ()) -> VoteResult:
    """Return whether an election is won, lost or undecided. Votes of replicas that aren't voters don't count.

    The winner needs the vote of a replica that still has each committed entry. A majority guarantees that only without
    the `doubtful` voters. A unanimous vote guarantees it if any replica has the entry.
    """
    quorum = quorum_size(len(voters))
    granted = [voter for voter in voters if votes.get(voter) is True]
    refused = len([voter for voter in voters if votes.get(voter) is False])
    trusted = [voter for voter in granted if voter not in doubtful]
    if voters and (len(trusted) >= quorum or len(granted) == len(voters)):
        return VoteResult.WON
    if len(voters) - refused < quorum:
        return VoteResult.LOST
    return VoteResult.PENDING
