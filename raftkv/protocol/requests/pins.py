"""PIN requests, with which a group keeps a state for snapshots (docs/decisions/0031-ranges.md).

The coordinators' leader makes a *cut* through all groups with SERVED, HOLD, and CONFIRM or CANCEL. Clients send OPEN
and RELEASE.

A cut and a token are 16 random bytes. Each reader has its own token, which its `PinnedRead`s name. The pin is at the
replica that led the group at the time. A token must never name two states, so a retried OPEN has a new one, and a
cut's tokens are valid only after CONFIRM.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

from msgspec import Meta

from raftkv.protocol.fields import Id, ShardNumber
from raftkv.protocol.limits import PINS_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import Request
from raftkv.protocol.timeouts import PAUSE_MS_MAX
from raftkv.protocol.users import USER


class PinRequest(Request):
    verb = Verb.PIN


class SnapshotServed(PinRequest, tag=1, forbid_unknown_fields=False):
    """Reply: the shards that the group serves."""


class SnapshotHold(PinRequest, tag=2):
    """Pause writes for up to `hold_ms`, and pin the state for these readers. Reply: a `Held`."""

    cut: Id
    hold_ms: Annotated[int, Meta(ge=0, le=PAUSE_MS_MAX)]
    tokens: Annotated[list[Id], Meta(max_length=PINS_MAX)]


class SnapshotConfirm(PinRequest, tag=3):
    """Resume writes. This succeeds if nothing was written since the HOLD that returned `term` and `last_index`."""

    cut: Id
    term: int
    last_index: int


class SnapshotCancel(PinRequest, tag=4):
    """Resume writes, and drop the pin."""

    cut: Id


class SnapshotOpen(PinRequest, tag=5):
    """Reply: the pinned shards; none unless this group alone can give a snapshot."""

    permission = USER
    needs_grant = True

    token: Id


class SnapshotRelease(PinRequest, tag=6):
    permission = USER

    token: Id


# ---- replies

ShardList = list[ShardNumber]
"""The reply to a SERVED or an OPEN."""


class Held(NamedTuple):
    """The reply to a HOLD."""

    shards: ShardList
    term: int
    last_index: int


class Cut(NamedTuple):
    """A reader's snapshot: its `token`, and the gid of the group that has pinned each shard."""

    token: Id
    owners: list[int]
