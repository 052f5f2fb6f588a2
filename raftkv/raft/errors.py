"""The core's exceptions: rejected requests and detected safety violations.

RaftRefusal                the request was rejected and had no effect
├── NotLeader(leader)      retry at `leader`, if known
├── Busy(limit_bytes)      too many uncommitted bytes; retry later
├── Transferring(target)   leadership transfer to `target`; retry later
└── ChangeRefused(reason)  the membership change or transfer is not allowed
    └── ChangeTooEarly     not allowed yet; retry later
SafetyViolation            the log contradicts committed entries; the process must exit
"""

from __future__ import annotations


class RaftRefusal(Exception):
    """The core rejected a request, which had no effect."""


class NotLeader(RaftRefusal):
    def __init__(self, leader: int | None) -> None:
        super().__init__("no leader is known" if leader is None else f"replica {leader} is the leader")
        self.leader = leader


class Busy(RaftRefusal):
    def __init__(self, limit_bytes: int) -> None:
        super().__init__(f"more than {limit_bytes} bytes are waiting to be committed")
        self.limit_bytes = limit_bytes


class Transferring(RaftRefusal):
    def __init__(self, target: int) -> None:
        super().__init__(f"leadership is being transferred to replica {target}")
        self.target = target


class ChangeRefused(RaftRefusal):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


class ChangeTooEarly(ChangeRefused):
    """The leader was elected too recently, or the previous change isn't committed yet."""


class SafetyViolation(Exception):
    """Committed entries are contradicted, because of a bug or a faulty disk. The process must exit."""
