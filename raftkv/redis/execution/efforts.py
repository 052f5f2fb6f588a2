"""Tells a worker job that is too long for its deadline from one that the cluster has delayed.

The first must get a permanent error: its client would otherwise retry it forever.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.daemons.replica.waiting import Deliver
from raftkv.redis.wire.errors import SPLIT_IT, is_transient
from raftkv.redis.wire.replies import Refusal

OVERRUN_S: Final = 3.0
OVERRUN_SHARE: Final = 0.75
OVERRUN_REQUESTS: Final = 32
"""A job is too long if it has run for OVERRUN_S and for this share of its time, and has made this many requests or was
computing at its deadline."""
SLACK_S: Final = 0.2
"""An error this close to the deadline is due to it."""
KILLED: Final = "Script killed, and nothing was written"


class Effort:
    """How long a job's last attempt has run, without its stalls, and how many requests its worker has made."""

    def __init__(self, timeout: CancelScope, deliver: Deliver) -> None:
        self._timeout = timeout
        self._deliver = deliver
        self._overrun_s = max(OVERRUN_S, OVERRUN_SHARE * (timeout.deadline_s - asyncio.get_running_loop().time()))
        self.reset()

    def reset(self) -> None:
        self.running_s = 0.0
        self.requests = 0
        self.is_computing = False

    def deliver(self, token: Any, result: Any) -> None:
        """Deliver the job's result, with a permanent error in place of a timeout that the job has caused."""
        if (
            self.running_s >= self._overrun_s
            and (self.is_computing or self.requests >= OVERRUN_REQUESTS)
            and is_transient(result)
            and asyncio.get_running_loop().time() >= self._timeout.deadline_s - SLACK_S
        ):
            result = Refusal(f"ERR {KILLED}: it ran for {self.running_s:.1f} s and missed its deadline; {SPLIT_IT}")
        self._deliver(token, result)
