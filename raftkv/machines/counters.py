"""The arithmetic of INCR: counters are signed 64-bit integers in canonical decimal form, as in Redis.

Clients apply the same rule in transactions. It is part of the state machine: a change requires a new cluster version.
"""

from __future__ import annotations

import re
from typing import Any, Final

from raftkv.protocol.errors import BadCounter

COUNTER_MIN: Final = -(1 << 63)
COUNTER_MAX: Final = (1 << 63) - 1
REPORTED_BYTES_MAX: Final = 65
"""How much of the value a refusal contains. The refusal is stored in the client's session."""

_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")


def is_step(by: Any) -> bool:
    return type(by) is int and COUNTER_MIN <= by <= COUNTER_MAX


def incremented(value: bytes | None, by: int) -> int:
    """Return the sum of `value`, which is None for an absent key, and `by`. Raise BadCounter."""
    if value is None:
        return by
    if _INTEGER.fullmatch(value) is None or not COUNTER_MIN <= int(value) <= COUNTER_MAX:
        raise BadCounter(value[:REPORTED_BYTES_MAX], False)
    total = int(value) + by
    if not COUNTER_MIN <= total <= COUNTER_MAX:
        raise BadCounter(value, True)
    return total
