"""Keeps a daemon's latest events in memory, for `raftkv-ctl events` and `top`, and writes them to its log.

A sentence must never contain a key or a transaction ID: those are kept beside it, hidden from users who may not see
them, and not logged.
"""

from __future__ import annotations

import logging
from collections import defaultdict, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from raftkv.protocol.replies.inspection import Event

if TYPE_CHECKING:
    from raftkv.daemons.options import DaemonOptions

log = logging.getLogger("raftkv.daemons.events")

Kind = Literal["election", "member", "migration", "transaction", "repair", "disk"]
RECORDS_MAX: Final = 128
"""The limit for each kind, so that a large migration doesn't displace the elections."""
TEXT_CHARACTERS_MAX: Final = 400


class _Record(NamedTuple):
    number: int
    id: str
    at_s: float
    kind: Kind
    text: str
    txid: bytes
    key: bytes | None


class EventLog:
    """The events of one daemon. `group` and `replica_name(replica_id)` are the names to use in sentences."""

    def __init__(self, options: DaemonOptions, clock: Callable[[], float]) -> None:
        self.group = options.group.title
        self.replica_name = options.replica_name
        self.own_name = options.replica_name(options.replica)
        self._name = options.name
        self._clock = clock
        self._records: defaultdict[Kind, deque[_Record]] = defaultdict(lambda: deque(maxlen=RECORDS_MAX))
        self._added = 0

    def add(
        self,
        kind: Kind,
        text: str,
        *,
        txid: bytes = b"",
        key: bytes | None = None,
        shared_id: str = "",
        level: int = logging.INFO,
    ) -> None:
        """Record an event. One that several replicas see needs a `shared_id`, which is unique within the group."""
        now_s = self._clock()
        self._added += 1
        event_id = shared_id or f"{self.own_name} {now_s} {self._added}"
        self._records[kind].append(_Record(self._added, event_id, now_s, kind, text[:TEXT_CHARACTERS_MAX], txid, key))
        log.log(level, "%s: %s", self._name, text)

    def listing(self, age_ms_max: int, may_see: Callable[[bytes], bool], sees_txids: bool) -> list[Event]:
        """Return the recent events, oldest first."""
        now_s = self._clock()
        since_s = now_s - age_ms_max / 1000
        return [
            {
                "id": each.id,
                "age_ms": int(1000 * (now_s - each.at_s)),
                "kind": each.kind,
                "text": each.text,
                "txid": each.txid if sees_txids else b"",
                "has_key": each.key is not None,
                "key": each.key if each.key is not None and may_see(each.key) else None,
            }
            for each in sorted(each for records in self._records.values() for each in records if each.at_s >= since_s)
        ]
