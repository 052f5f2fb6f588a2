"""The error policy: after which store errors a command is forwarded, and how the others map to Redis replies."""

from __future__ import annotations

import re
from inspect import isawaitable
from typing import Any, Final

from raftkv.protocol import errors
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.protocol.error_texts import IS_DAMAGED, REPLACED_RETAINED, RESERVED_FOR_DELETIONS
from raftkv.protocol.errors import RaftKVError
from raftkv.redis.wire.replies import WRONG_TYPE, Refusal

DISCONNECT: Final = object()
"""Stands in for a reply: the connection is closed when it is this reply's turn."""

_DATABASE_PREFIX: Final = re.compile(re.escape(DATABASES_PREFIX.decode(errors="backslashreplace")) + r"\d+:")
_TXID: Final = re.compile(r"\b(transaction|resolve) [0-9a-f]{8,}")
_RERUNS: Final = "the work of finding the pages that the command reads"
_RETRY_IT: Final = "LOADING nothing was applied; try again"

SPLIT_IT: Final = "split the work into smaller batches"
_WAYS_OUT: Final = {
    "the work on collections, in bytes of pages,": "read, add or remove the elements in batches, such as 1,000 at once",
    "the reply": "read, pop or remove the elements in smaller batches",
    "the number of the transaction's keys": f"a command, MULTI or script is one transaction, so {SPLIT_IT}",
    "the transaction": f"a command, MULTI or script is one transaction, so {SPLIT_IT}",
    REPLACED_RETAINED: f"a command, MULTI or script is one transaction, so {SPLIT_IT}",
    "the command": SPLIT_IT,
}
"""By `TooLarge.what`. A group can't send the advice itself, because sessions record its errors."""


class Transient(Refusal):
    """The gateway's own error reply for a command that had no effect, and that failed due to the cluster's state."""


class Failure(Refusal):
    """A final error reply for a command that the cluster's state has made fail, and that may have had an effect."""


def ends_pipeline(result: Any) -> bool:
    """Whether the commands behind one with this result must not run, because they would overtake it or its retry.

    A low disk is no such reason: the pops and deletions behind a refused write are what frees space.
    """
    if isinstance(result, RaftKVError):
        has_failed = not result.definite or is_transient(result)
    else:
        has_failed = isinstance(result, Transient | Failure)
    return has_failed and RESERVED_FOR_DELETIONS not in str(result)


def behind_a_failure() -> Transient:
    return Transient("TRYAGAIN the command was not executed, because an earlier command of its pipeline failed")


def can_forward(result: Any) -> bool:
    """Whether `result` is an error that had no effect, and that another daemon or a later retry may avoid."""
    return isinstance(result, RaftKVError) and result.definite and not isinstance(result, errors.Busy | errors.TooLarge)


def is_transient(result: Any) -> bool:
    """Whether `result` is an error that had no effect, and that is due to the state of the cluster."""
    is_final = isinstance(result, errors.TooLarge | errors.WrongType | errors.BadRequest | errors.Denied)
    return isinstance(result, RaftKVError) and result.definite and not is_final


def timed_out() -> RaftKVError:
    """Return the error for a command that missed its deadline before it was sent to a log. It is never sent."""
    return errors.Timeout("the command timed out in the queue and was not executed")


def too_many_reruns(limit_bytes: int) -> RaftKVError:
    return errors.TooLarge(_RERUNS, limit_bytes)


def suits_a_worker(result: Any, uses_collections: bool) -> bool:
    """Whether `result` is an error that a worker may avoid: it may read more, and it waits for pages without reruns."""
    if not isinstance(result, errors.TooLarge) or result.what in ("the transaction", REPLACED_RETAINED):
        return False
    return uses_collections or result.what == _RERUNS


def text_of(error: RaftKVError) -> str:
    """Return the error's message. That of a limit which a backlog may reach also says what to do."""
    way_out = _WAYS_OUT.get(error.what) if isinstance(error, errors.TooLarge) and not error.advice else None
    return _DATABASE_PREFIX.sub("", str(error)) + (f"; {way_out}" if way_out else "")


def refusal_of(error: RaftKVError) -> Refusal:
    """Return the error reply with the closest Redis error code, so that clients handle it as they would with Redis."""
    if isinstance(error, errors.WrongType):
        return Refusal(WRONG_TYPE)
    text = text_of(error)
    if not error.definite:
        return Refusal(
            f"ERR outcome unknown: the command may have been applied or may still be; read before retrying ({text})"
        )
    if isinstance(error, errors.Busy):
        return Refusal(f"BUSY {text}")
    if isinstance(error, errors.Locked | errors.Conflict | errors.Aborted):
        return Refusal(f"TRYAGAIN {text}")
    if isinstance(error, errors.Unavailable | errors.NotLeader | errors.WrongGroup | errors.Expired):
        return Refusal(f"CLUSTERDOWN {text}")
    return Refusal(f"ERR {text}")


def without_txids(refusal: Refusal) -> Refusal:
    """Return an error for a user who isn't an admin. With a transaction's ID, a native client could abort it."""
    return Refusal(_TXID.sub(r"\1 (ID hidden)", str(refusal)))


def like_a_restart(error: RaftKVError | Transient) -> Any:
    """Return what the client of a script or of a collection is told, and with `--redis-errors reconnect` any client.

    Programs take any error for the script's own: django-redis then increments by GET and SET, and loses counts. The
    workers of job queues exit. So the cluster's failures look like those of a Redis that is loading, or has gone away.
    """
    if isinstance(error, Transient):
        refusal: Refusal = error
    elif is_transient(error) or (isinstance(error, errors.BadRequest) and IS_DAMAGED not in str(error)):
        refusal = refusal_of(error)  # a BadRequest may come from a group that is being upgraded
    else:
        return refusal_of(error) if error.definite else DISCONNECT
    return Failure(f"{_RETRY_IT} ({refusal})")


def within_a_pipeline(refusal: Refusal) -> Refusal:
    """Keep a client from resending a whole pipeline, whose other commands succeed each time, while a disk is low."""
    text = str(refusal)
    if text.startswith(_RETRY_IT) and RESERVED_FOR_DELETIONS in text:
        return Refusal(f"OOM this command was not applied{text.removeprefix(_RETRY_IT)}")
    return refusal


async def outcome_of(reply: Any) -> Any:
    """Await a reply if necessary. Return it, or the Refusal or RaftKVError that it raises."""
    try:
        while isawaitable(reply):
            reply = await reply
    except (Refusal, RaftKVError) as error:
        return error.with_traceback(None)
    return reply


async def resolve(reply: Any) -> Any:
    """Return the outcome of a command inside a script or EXEC, with any error as a Refusal.

    It is never `like_a_restart`: the client would resend a transaction that has committed.
    """
    reply = await outcome_of(reply)
    return refusal_of(reply) if isinstance(reply, RaftKVError) else reply
