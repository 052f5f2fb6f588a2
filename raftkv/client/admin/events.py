"""Merges the event logs of all daemons (`daemons/monitoring/inspection/events.py`) into one stream.

Daemons report ages, which this module converts to the client's clock, so the servers' clocks needn't agree.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

from raftkv.client.admin.inspection import Group, find_groups, inspect_groups
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.limits import NUMBER_MAX
from raftkv.protocol.requests.inspection import InspectEvents

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.inspection import EventsReply

OVERLAP_S = 5.0
"""Consecutive polls overlap by this much, because a request takes time to arrive."""
SEEN_MAX = 200_000
NO_MAP = "the controllers have no quorum, so groups may be missing"


class ClusterEvent(NamedTuple):
    """An `Event` of the group with the label `group`. `unix_s` is by this machine's clock."""

    unix_s: float
    group: str
    kind: str
    text: str
    txid: bytes
    has_key: bool
    key: bytes | None


class News(NamedTuple):
    """The new `events`, oldest first, and a phrase on each of the `gaps`: daemons whose events are missing."""

    events: list[ClusterEvent]
    gaps: list[str]


class EventFeed:
    """Polls a cluster for the events that it hasn't returned yet. A daemon has `timeout_s` to answer."""

    def __init__(self, client: Controllers, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._groups: list[Group] = []
        self._complete: tuple[float, list[Group]] = (0.0, [])
        """When the last poll without gaps began, and the groups that it asked."""
        self._seen: dict[tuple[str, str], None] = {}

    async def poll(self, map_timeout_s: float | None = None) -> News:
        """Wait for the shard map for `map_timeout_s`, by default as long as for a daemon. Then use the last known one.

        Raise the error if this client lacks permission, or if no controller has ever responded.
        """
        began_s = time.monotonic()
        outage: Unavailable | None = None
        try:
            self._groups = await find_groups(self._client, map_timeout_s or self._timeout_s)
        except Unavailable as error:
            outage = error
        groups = self._groups or [Group("controller", tuple(self._client._cluster.addresses))]
        complete_s, asked = self._complete
        age_ms_max = int(1000 * (time.monotonic() - complete_s + OVERLAP_S)) if groups == asked else NUMBER_MAX
        answers, gaps = await inspect_groups(self._client, groups, InspectEvents(age_ms_max), timeout_s=self._timeout_s)
        if outage is not None:
            if not self._groups and not answers:
                raise outage
            gaps.insert(0, NO_MAP)
        if not gaps:
            self._complete = began_s, groups
        found: list[tuple[ClusterEvent, str]] = []
        for answer in answers:
            reply: EventsReply = answer.reply
            for each in reply["events"]:
                about = each["kind"], each["text"], each["txid"], each["has_key"], each["key"]
                unix_s = answer.unix_s - each["age_ms"] / 1000
                found.append((ClusterEvent(unix_s, answer.group.label, *about), each["id"]))
        found.sort(key=lambda pair: pair[0].unix_s)
        return News([event for event, event_id in found if self._is_new(event.group, event_id)], gaps)

    def _is_new(self, group: str, event_id: str) -> bool:
        if (group, event_id) in self._seen:
            return False
        self._seen[group, event_id] = None
        if len(self._seen) > SEEN_MAX:
            del self._seen[next(iter(self._seen))]
        return True
