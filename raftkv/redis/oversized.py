"""Counts and logs the commands that are refused because they handle too much data at once.

Such a command fails again on every retry. If it is the scheduler of a job queue, no scheduled job runs any more, and
the application may not report that.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import Final

from raftkv.redis.session.state import Session
from raftkv.redis.wire.replies import Refusal

log = logging.getLogger("raftkv.daemons.redis.oversized")

LOG_INTERVAL_S: Final = 60.0
LOGGED_CHARACTERS_MAX: Final = 400
_TOO_MUCH: Final = re.compile(
    "in batches|smaller batches|; use SCAN|a MULTI holds at most|the reply would have more than"
    "|the command would read more than|pages that the command reads|it needs more than"
)
"""Matches by text, because errors lose their types in a worker or a script."""


class Oversized:
    """The refusals of one daemon."""

    def __init__(self) -> None:
        self.total = 0
        self._log_s = float("-inf")

    def note(self, session: Session, refusal: Refusal) -> None:
        """Call this with each error reply."""
        text = str(refusal)[:LOGGED_CHARACTERS_MAX]
        if _TOO_MUCH.search(text) is None:
            return
        self.total += 1
        if (now_s := asyncio.get_running_loop().time()) >= self._log_s:
            self._log_s = now_s + LOG_INTERVAL_S
            log.warning("refused an oversized %s from %s: %r", session.last_command, session.peername, text)
