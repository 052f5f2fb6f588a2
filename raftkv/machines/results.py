"""Command results: arrays that begin with 0 for success, or with an error code.

The codes are those of the classes in `protocol/errors.py`. The session records a result as the request's final reply
only if its code is in `FINAL_CODES`. Other errors are not cached, so a retry may succeed.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.protocol import errors

Result = list[Any]

# Positions in a result
CODE: Final = 0
RETURNED: Final = 1  # after OK: the first value that the command returns
HOLDER: Final = 1  # after LOCKED: the txid of the transaction that holds the lock
REASON: Final = 1  # after BUSY or BAD_REQUEST: the error message

# Codes
OK: Final = 0
WRONG_GROUP: Final = errors.WrongGroup.code
LOCKED: Final = errors.Locked.code
CONFLICT: Final = errors.Conflict.code
ABORTED: Final = errors.Aborted.code
BUSY: Final = errors.Busy.code
TOO_LARGE: Final = errors.TooLarge.code
BAD_REQUEST: Final = errors.BadRequest.code
EXPIRED: Final = errors.Expired.code
UNAVAILABLE: Final = errors.Unavailable.code
CAS_MISMATCH: Final = errors.CasMismatch.code
VERSION_MISMATCH: Final = errors.VersionMismatch.code
BAD_COUNTER: Final = errors.BadCounter.code
WRONG_TYPE: Final = errors.WrongType.code
NO_SUCH_GROUP: Final = errors.NoSuchGroup.code
GROUP_EXISTS: Final = errors.GroupExists.code
BAD_SHARD: Final = errors.BadShard.code
LAST_GROUP: Final = errors.LastGroup.code
SUPERSEDED: Final = errors.Superseded.code
LIST_LOST: Final = errors.ListLost.code
NOT_HOLDER: Final = errors.NotHolder.code
DRAIN_OVER: Final = errors.DrainOver.code

FINAL_CODES: Final = frozenset((OK, CAS_MISMATCH, VERSION_MISMATCH, BAD_COUNTER, WRONG_TYPE))


def bad_request(reason: str) -> Result:
    return [BAD_REQUEST, reason]


def raise_if_refused(result: Result | None) -> None:
    """Raise the error that a command's result stands for; do nothing if the result is a success or None."""
    if result is not None and result[CODE] != OK:
        raise errors.from_result(result)
