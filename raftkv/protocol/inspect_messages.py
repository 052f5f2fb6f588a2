"""Operators' questions to one daemon: the bodies of INSPECT requests, and their replies. Since release 0.4.0.

    [SIZES, …]                 see `size_messages`
    [HOT, duration_ms]         → `HotReply`, once the replica has counted requests by key for that long
    [SLOW]                     → `SlowReply`
    [CLIENTS]                  → `ClientsReply`

Any replica answers from its own state. Nothing is logged, so no cluster version is needed; an earlier release refuses
the verb. Replies are maps, to which later releases may add fields. They never contain values, and a key is nil unless
the user may read it. This module must never do I/O.
"""

from __future__ import annotations

from enum import IntEnum


class InspectOp(IntEnum):
    SIZES = 1
    HOT = 2
    SLOW = 3
    CLIENTS = 4
