"""What a group's replica has heard from the controllers. Its leader polls them (`map_follower.py`)."""

from __future__ import annotations

import asyncio

from raftkv.protocol.errors import Unavailable
from raftkv.protocol.limits import TIMESTAMP_AHEAD_MS_MAX
from raftkv.protocol.replies.losses import NOTHING_LOST

HEARD_OF_MAX = 16


class TermView:
    """What the leader has heard during its term. It is empty on other replicas."""

    def __init__(self) -> None:
        self.cluster_time_ms = 0
        """The latest cluster time; 0 before the first reply."""
        self.heard_s = 0.0
        """When `cluster_time_ms` was last raised, in loop time."""
        self.asked_s = 0.0
        """When the request for that reply was sent."""
        self.is_cut_off = False
        """Whether no controller has answered for a long time."""
        self.next_cluster_version = 0
        """The controllers' cluster version while this group is at an earlier one, else 0."""
        self.cluster_version_waits_for: str | None = None
        """Why the group can't go to that cluster version yet, for operators."""


class ControllerView:
    """The knowledge that outlives a term, because a re-elected leader needs it while the controllers are down."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._loop = asyncio.get_running_loop()
        self.heard_of: dict[str, None] = {}
        """The addresses of controllers that have announced themselves, the latest last."""
        self.coordinators: dict[int, tuple[str, ...]] = {}
        """The addresses of each coordinator group, by gid."""
        self.losses = NOTHING_LOST
        self.term = TermView()

    def controller_is_at(self, address: str) -> None:
        """Remember the address that a controller has announced. All that were known may have moved."""
        self.heard_of.pop(address, None)
        self.heard_of[address] = None
        if len(self.heard_of) > HEARD_OF_MAX:
            del self.heard_of[next(iter(self.heard_of))]

    def time_now_ms(self) -> int:
        """Estimate the present cluster time, even while no controller answers. Safety must not depend on it."""
        term = self.term
        return term.cluster_time_ms and term.cluster_time_ms + int((self._loop.time() - term.heard_s) * 1000)

    def time_now_ms_max(self) -> int:
        """Like `time_now_ms`, but a delayed reply makes this estimate too high instead of too low."""
        term = self.term
        return term.cluster_time_ms and term.cluster_time_ms + int((self._loop.time() - term.asked_s) * 1000)

    def check_timestamp(self, timestamp_ms: int, logged_ms: int) -> None:
        """Raise Unavailable if a client's timestamp is so far ahead that its session or outcome would never be swept.

        `logged_ms` is the cluster time in the group's log. The error is transient, because this leader may be the one
        that is behind. A leader that has never reached a controller can't tell, and must keep serving.
        """
        if timestamp_ms <= logged_ms + TIMESTAMP_AHEAD_MS_MAX or (
            self.term.is_cut_off and not self.term.cluster_time_ms
        ):
            return
        now_ms = max(logged_ms, self.time_now_ms())
        if timestamp_ms > now_ms + TIMESTAMP_AHEAD_MS_MAX:
            raise Unavailable(
                f"the timestamp of the write or transaction ID, {timestamp_ms} ms, is in the future: cluster time at "
                f"{self._name} is {now_ms} ms; timestamps must come from the controllers, not from a local clock"
            )
