"""INSPECT requests: operators' questions to one daemon.

Nothing is logged, so no cluster version is needed. Any replica answers from its own state, except that only a group's
leader answers about named locks. `replies/inspection.py` and `replies/locks.py` have the replies.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from raftkv.protocol.errors import Malformed
from raftkv.protocol.fields import Key, Need
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.inspection import SAMPLE_MS_MAX
from raftkv.protocol.replies.locks import SEARCH_MS_MAX
from raftkv.protocol.requests.base import Request
from raftkv.protocol.users import MONITOR, READ, USER, WRITE

Unsigned = Annotated[int, Meta(ge=0)]


class InspectRequest(Request, forbid_unknown_fields=False):
    verb = Verb.INSPECT
    permission = MONITOR
    is_filtered = True


class InspectSizes(InspectRequest, tag=1, forbid_unknown_fields=True):
    """Scan a shard for a moment, once entry `applied_index` is applied. Reply: a `SizeReply`.

    Page 0 starts a scan, and each following page continues it. The replica keeps the position with the connection,
    because a cursor would reveal a key. It answers Unavailable if it has lost the scan, or doesn't serve the shard.
    Without any fields, the reply is a `RoomReply`.
    """

    label = "sizes"

    shard: Unsigned = -1
    page: Unsigned = -1
    applied_index: Unsigned = -1

    def validate(self) -> None:
        if self.shard >= 0 > self.applied_index:
            raise Malformed("INSPECT SIZES takes a shard, a page number and a log index")


class InspectHot(InspectRequest, tag=2):
    """Count requests by key for `duration_ms`. Reply: a `HotReply`."""

    label = "hot"

    duration_ms: Annotated[int, Meta(ge=1, le=SAMPLE_MS_MAX)]


class InspectSlow(InspectRequest, tag=3):
    """Reply: a `SlowReply`."""

    label = "slow"


class InspectClients(InspectRequest, tag=4):
    """Reply: a `ClientsReply`."""

    label = "clients"


class InspectEvents(InspectRequest, tag=8):
    """List the events that are at most `age_ms_max` old. Reply: an `EventsReply`."""

    label = "events"

    age_ms_max: Unsigned


class InspectLocks(InspectRequest, tag=5):
    """List the locks that the user may read, in all shards of the group that serves `shard`.

    Reply: {"locks": [`HeldLock` …], "shards": […], "stopped": `Stop`}.
    """

    label = "locks"
    permission = USER

    shard: Unsigned
    prefix: Key
    search_ms: Annotated[int, Meta(ge=0, le=SEARCH_MS_MAX)]


class LockRequest(InspectRequest):
    label = "lock"
    permission = USER
    is_filtered = False

    shard: Unsigned
    key: Key


class InspectHolder(LockRequest, tag=6):
    """Reply: {"locks": [`HeldLock`]}, with an empty list if the key is not a lock."""

    def needs(self) -> Iterable[Need]:
        return [(READ, self.key)]


class InspectHold(LockRequest, tag=7):
    """A holder describes itself, on acquiring its lock and then every HOLD_INTERVAL_S. The last fields are a `Process`.

    The leader keeps the description in memory only (docs/decisions/0034-lock-holders.md).
    """

    holder_id: str
    age_ms: Annotated[int, Meta(ge=0, le=2**48)]
    host: str
    pid: int
    program: str
    os_user: str

    def needs(self) -> Iterable[Need]:
        return [(WRITE, self.key)]
