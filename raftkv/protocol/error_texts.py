"""Error texts that daemons match in each other's replies.

These errors have no wire code of their own, and daemons of earlier releases recognize them by their text. The texts are
therefore part of the protocol, and must never change.
"""

from __future__ import annotations

from typing import Final

from raftkv.protocol.errors import Aborted, Busy

IS_DAMAGED: Final = "the collection is damaged; delete the key, or restore it"
"""The reason of a `BadRequest`. A Redis gateway reports it as a permanent error, instead of asking for a retry."""

STALE_FORWARDER: Final = "the daemon that forwards this request has not received the latest user table yet"
"""The whole reason of an `Unavailable`. A Redis gateway resends the Pub/Sub request that was refused with it."""

REQUIRES_CLUSTER_VERSION: Final = "requires cluster version"
"""Part of the `BadRequest` for a command above the group's version. Redis gateways of 0.6.0 look for it."""

RESERVED_FOR_DELETIONS: Final = "is reserved for deletions"
"""In the Busy of a group whose disks are nearly full. A coordinator then aborts, and gateways don't retry."""

CLEARS_RETAINED: Final = "retained keys can't be deleted as a range; use a client of release 0.6.0 or later"
"""The whole reason of a `BadRequest` for a `Clear`. The client then deletes the keys in slices."""

REPLACED_RETAINED: Final = "the size of the retained values that the transaction replaces"
"""The `what` of a `TooLarge`. A Redis gateway adds advice to it."""


def is_out_of_space(result: object) -> bool:
    """Whether `result` is the refusal of a nearly full disk, from a group or through a coordinator."""
    return isinstance(result, (Busy, Aborted)) and RESERVED_FOR_DELETIONS in str(result)
