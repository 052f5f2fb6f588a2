"""SHARD requests, most of which a migration's destination sends to the source.

`replies/migration.py` has the replies.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from raftkv.protocol.fields import Gid, Number, Positive, ShardNumber
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.migration import ATTEMPT_MAX, BATCH_BYTES_MAX, CURSOR_BYTES_MAX
from raftkv.protocol.requests.base import Request

Cursor = Annotated[bytes, Meta(max_length=CURSOR_BYTES_MAX)]
"""Empty for the first page."""


class ShardRequest(Request):
    """Configuration `config_num` has assigned the shard to the destination group, `to_gid`."""

    verb = Verb.SHARD
    label = "migration"

    shard: ShardNumber
    to_gid: Gid
    config_num: Positive


class CopyRequest(ShardRequest):
    """Part of one attempt to copy the shard. The destination has all changes up to the source's log index `since`."""

    attempt: Annotated[int, Meta(ge=1, le=ATTEMPT_MAX)]


class ShardList(CopyRequest, tag=1):
    """Start or renew the source's list of changed keys. Reply: [0, list_id]."""


class ShardPull(CopyRequest, tag=2):
    """Reply: a `ShardPage` of all rows. Only release 0.6.0 sends this and `ShardChanges`."""

    list_id: Positive
    cursor: Cursor


class ShardChanges(CopyRequest, tag=3):
    """Reply: a `ShardPage` of the rows that have changed."""

    list_id: Positive
    since: Number
    cursor: Cursor


class ShardPages(CopyRequest, tag=6):
    """Fetch pages until they hold `size_bytes`: those of a PULL if `since` is 0, and otherwise those of CHANGES.

    With `throttle` the source slows the writes to the shard. Reply: [pages, its clients' queueing delay in percent of
    the tolerated one].
    """

    list_id: Positive
    since: Number
    cursor: Cursor
    size_bytes: Annotated[int, Meta(ge=1, le=BATCH_BYTES_MAX)]
    throttle: bool


class ShardFreeze(CopyRequest, tag=4):
    """ASK, the handoff request: the source stops serving the shard. Reply: [0]."""

    list_id: Positive
    since: Number


class ShardRelease(ShardRequest, tag=5):
    """Delete the source's rows. Reply: [0, bool]."""


class ShardRoom(ShardRequest, tag=7):
    """From the destination's leader to its own followers, which ignore the fields. Reply: a `DiskRoom`."""


class PausePops(Request, tag=8):
    """From the leader of group `gid`, whose disks are nearly full, to the replicas of all groups. Reply: [].

    For a few seconds they answer pops with `refusal`, because a consumer might have to record its job in that group.
    An empty one says that the group has space again.
    """

    verb = Verb.SHARD
    label = "pause_pops"

    gid: Gid
    refusal: Annotated[str, Meta(max_length=400)]
