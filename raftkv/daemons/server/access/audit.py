"""The audit log: one JSON object for each refusal, failed login, administrative change and prefix deletion.

Records go to the logger "raftkv.audit"; `daemons/process/logs.py` adds the time and writes them to `--audit-log`. A
record must never contain a value or a secret. It has a user's name only if that user exists, because a secret is easily
typed in place of a name.

Anyone can cause refusals, so they are rate-limited, and what is left out is counted. Changes are never left out.
"""

from __future__ import annotations

import asyncio
import json
import logging
from typing import Any

log = logging.getLogger("raftkv.audit")

WINDOW_S = 1.0
DISTINCT_MAX = 49
"""How many different refusals one window logs. With a count for each, and one for all others, that is 99 lines."""


class AuditLog:
    """The audit log of the daemon `name`. `omitted` counts the records that exceeded the rate limit."""

    def __init__(self, name: str) -> None:
        self.omitted = 0
        self._name = name
        self._loop = asyncio.get_running_loop()
        self._window: dict[tuple[Any, ...], dict[str, Any]] = {}
        """The first of each kind of refusal in this window. Its "count" is the number of repetitions."""
        self._omitted_in_window = 0
        self._timer: asyncio.TimerHandle | None = None

    def change(self, record: dict[str, Any]) -> None:
        self._write(logging.INFO, record)

    def refusal(self, record: dict[str, Any]) -> None:
        """Log a refusal, or count it if it repeats one of this window from the same host."""
        kind = tuple({**record, "address": record["address"].rpartition(":")[0]}.values())
        first = self._window.get(kind)
        if first is not None:
            first["count"] += 1
        elif len(self._window) < DISTINCT_MAX:
            self._window[kind] = {**record, "count": 0}
            self._write(logging.WARNING, record)
        else:
            self._omitted_in_window += 1
            self.omitted += 1
        if self._timer is None:
            self._timer = self._loop.call_later(WINDOW_S, self.flush)

    def flush(self) -> None:
        """End the window, and log its counts."""
        if self._timer is not None:
            self._timer.cancel()
        for record in self._window.values():
            if record["count"]:
                self._write(logging.WARNING, record)
        if self._omitted_in_window:
            self._write(logging.WARNING, {"event": "omitted", "count": self._omitted_in_window})
        self._window, self._omitted_in_window, self._timer = {}, 0, None

    def _write(self, level: int, record: dict[str, Any]) -> None:
        record = {"daemon": self._name, **record}
        log.log(level, "audit: %s", json.dumps(record), extra={"audit": record})
