"""Reachability probes: coverage counters that show which rare states a simulation has reached.

A probe is a name and a count. The simulator increments some probes directly. Most are triggered by the format string of
a daemon's log message, or by the class of an error that a client received.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

LOGGED = {
    "%s: %s in term %d, leader %s": "role changed",
    "%s: group bootstrap complete, voters %s": "group formed",
    "%s: admitted to the group, voters %s": "store admitted",
    "%s waits to be admitted: %s": "waits to be admitted",
    "%s: removed %s from the group": "member removed",
    "%s: sending snapshot at index %d to replica %d": "snapshot sent",
    "%s: installed snapshot at index %d": "snapshot installed",
    "%s: rejected snapshot at index %d: %s": "snapshot refused",
    "%s: the log for replica %d can't be read: %s": "log not read back",
    "%s: rejected snapshot from replica %d: %s": "snapshot chunk refused",
    "%s: can't create a snapshot for replica %d: %s": "snapshot not to be had",
    "%s: replica %d must be replaced: %s": "regressed peer refused",
    "%s: the leadership transfer to %d timed out": "leadership transfer timed out",
    "%s: leadership transfer failed: %s": "leadership not handed over",
    "%s: applied configuration %d": "configuration logged by a group",
    "%s: copying shard %d from group %d (configuration %d)": "import begun",
    "%s: discarding the partial copy of shard %d from group %d": "import dropped",
    "%s: writes to shard %d outrun its copy; asking group %d to throttle them": "writes throttled for a migration",
    "%s: migrated shard %d from group %d in %.1f s": "shard arrived",
    "%s: no controller is responding at %s: %s": "controllers silent for long",
    "%s: the controllers are responding again": "controllers back",
    "%s: disk stalled; stepping down so that another replica can lead": "office given up over a disk",
    "%s: the storage engine is stalled (%s); writes are delayed": "engine stalled",
    "%s: the group has confirmed the end of the log": "doubt ended",
    "%s: %s is damaged: %s; the replica must be replaced": "damage reported",
    "%s: the scrub found no damage in %.0f s": "scrub passed",
}
"""Which probe a log record counts for, by the record's template: its text before the values are filled in."""

ERRORS = (
    "OutcomeUnknown", "Timeout", "CasMismatch", "VersionMismatch", "Busy", "NotLeader", "Expired",
)  # fmt: skip

NAMED = (
    "crash with a write in flight",
    "power lost while starting",
    "power lost while writing",
    "write torn by a crash",
    "segment rolled",
    "log compacted",
    "log read back for a follower",
    "log restarted at the applied index",
    "engine behind the log at start",
    "unconfirmed write survived a crash",
    "unconfirmed write lost by a crash",
    "entries overwritten after a conflict",
    "leader restarted",
    "leadership transfer begun",
    "restarted replica became ready",
    "follower reads through its leader",
    "map changed by join",
    "map changed by leave",
    "map changed by move",
    "map not changed",
    "last group stayed",
    "last group came back",
    "snapshot damaged",
    "user timeout",
    "watcher got no answer",
    "hostile bytes sent",
    "connection congested",
    "exit: full or failing disk",
    "exit: damaged data",
    "exit: must be replaced",
    "revocation confirmed",
    "revocation unconfirmed",
    "revocation confirmed later",
    "revocation lost by a crash",
    "revoked user asks a departed replica",
    "request before the user table is confirmed",
    "user table changed by a snapshot",
    "forwarder fenced",
    "refusal in trial mode",
    "impostor refused",
    "workload's connections closed",
    "group rejoined after missing changes",
    "watch followed a handover",
    "watch continued at another replica",
    "watch resumed within a revision",
    "watch shared a poll",
    "watch got an interim reply",
    "watch retried after an interim reply",
    "watch reset by eviction",
    "watch reset by a restart or snapshot",
    "watch reset by a flush",
    "watch reset by a discard",
    "watch reset by a restore",
    "watch reset by unreachable replicas",
    "watch failed without progress",
    "progress blocked by a prepared transaction",
    "guarded write committed",
    "stale holder's write refused",
    "lock taken over from an expired holder",
    "racing resolve: committed",
    "racing resolve: aborted",
    "salvage from majorities",
    "salvage from stale survivors",
    "salvage: frozen holder",
    "salvage: two copies of a shard",
    "salvage: partial import",
    "salvage: missing shard",
    "salvage: longer log of an older term",
    "salvage: uncommitted tail",
    "salvage: membership change in progress",
    "salvage: transaction committed",
    "salvage: transaction aborted",
    "salvage: transaction in doubt",
    "salvage: transaction partial",
    "salvage: torn transaction without evidence",
    "salvage: a group has no majority",
    "salvage: skipped after the last group left",
    "blocking pop from its first key",
    "blocking pop from a later key",
    "server lost before a pop was confirmed",
    "pop refused on a low disk",
    "requeue after a timeout",
    "requeue after a disconnect",
    "collection with pages",
    "EXEC after WATCH aborted",
    "EXEC after WATCH committed",
    "watch got a collection's operations",
    "committed entry garbled",
    "vote garbled",
    "restart while doubtful",
    "all replicas doubtful",
    "log end lost below the mark",
    "bad block on a leader",
    "bad block on a follower",
    "bad block in a copy",
    "bad block in an incoming snapshot",
    "bad block read",
    "damaged leader handed over",
    "damaged replica replaced",
    "verify: ok",
    "verify: damaged",
    "verify: unverified",
)

DECISIONS = {
    "has not heard it": "nodes: dead replica replaced",
    "because it is damaged": "nodes: damaged replica rebuilt",
    "has lost its directory": "nodes: lost replica rebuilt",
    "because it keeps restarting": "nodes: replica in a crash loop replaced",
    "because it accepts no new": "nodes: unreachable replica replaced",
    "which may stop": "nodes: permit granted",
    "returns its permit": "nodes: permit returned",
    "has expired": "nodes: permit expired",
    "raised the number of replicas": "nodes: replicas raised",
    "coordinator groups": "nodes: coordinator group added",
    "has only": "nodes: missing voter added",
    "replicas in all": "nodes: replicas balanced",
    "controllers belong": "nodes: controller moved to a seed",
    "share a host or zone": "nodes: failure domain restored",
    "cancel the new": "nodes: move cancelled",
    "while it forms": "nodes: new group abandoned",
    "all its shards have migrated": "nodes: group ended",
    "it never joined": "nodes: unused directory deleted",
    "is fully repaired": "nodes: replaced directory deleted",
    "is dead": "nodes: node declared dead",
    "is back": "nodes: dead node returned",
    "forgot the previous node": "nodes: predecessor forgotten",
    "is decommissioned": "nodes: node decommissioned",
    "cancelled the decommissioning": "nodes: decommissioning cancelled",
    " leave; ": "nodes: operator's Leave followed",
    " join; ": "nodes: operator's Join followed",
}
"""Which probe a decision of the reconciler counts for, by a part of its reason."""

OF_NODES = (
    "nodes: init interrupted",
    "nodes: leaders balanced",
    "nodes: dead voter removed first",
    "nodes: pause overridden",
    "nodes: node restarted beside orphans",
    "nodes: volume returned",
    "nodes: returned after replacement",
    "nodes: target died",
    "nodes: hung daemon killed",
    "nodes: forming member died",
    "nodes: child exited as damaged",
    "nodes: child exited as rejected",
    *DECISIONS.values(),
)

OF_UNDO = (
    "journal records compared",
    "journal trimmed",
    "journal migrated",
    "vote before a rule's confirmation",
    "retained keys cleared in slices",
    "past changes listed",
    "old version read",
    "transaction refused for its old values",
    "bulk write undone",
    "undo planned",
    "undo written",
    "undo of a key written",
    "undo: look-back found a part",
    "undo: change kept for a later one",
    "undo: late transaction entangled",
    "undo refused: below the floor",
    "undo refused: trimmed part",
    "undo refused: changed again",
    "undo refused: conflict",
)

OF_FOLLOWER = (
    "cut checked", "cut checked from a full backup", "cut merged", "cut restored", "chain begun",
    "increment that is no cut", "full backup", "full backup with a prepared transaction",
    "full backup with a receipt", "full backup with pages", "full backup with a TTL", "cut with a receipt",
    "cut with pages", "cut with a TTL", "range delete stored", "trail trimmed", "trail trimmed during a migration",
    "trail overflowed", "shard changed and frozen in one entry", "group lost", "shard thawed", "killed", "paused",
    "cut off", "create slow", "create failed", "create timed out", "create repeated", "restore interrupted",
    "restore had a rival", "receipt requeued by a restore",
)  # fmt: skip

_COMPOSED = (*(f"client got {name}" for name in ERRORS), *(f"follower: {name}" for name in OF_FOLLOWER))
KNOWN = tuple(dict.fromkeys((*LOGGED.values(), *NAMED, *OF_NODES, *OF_UNDO, *_COMPOSED)))


class Probes:
    """Counts how often one run has reached each probe."""

    def __init__(self) -> None:
        self.hits: dict[str, int] = {}
        self.on_audit: Callable[[dict[str, Any]], None] = lambda record: None
        """Called with each record of the daemons' audit logs."""

    def hit(self, name: str, count: int = 1) -> None:
        self.hits[name] = self.hits.get(name, 0) + count

    def missed(self) -> list[str]:
        return [name for name in KNOWN if name not in self.hits]


class _Handler(logging.Handler):
    """Counts probes by the templates of log records, and passes the records on to `show`."""

    def __init__(self, probes: Probes, show: Callable[[logging.LogRecord], None] | None) -> None:
        super().__init__()
        self._probes = probes
        self._show = show

    def handle(self, record: logging.LogRecord) -> bool:
        name = LOGGED.get(str(record.msg))
        if name is not None:
            self._probes.hit(name)
        if (audit := getattr(record, "audit", None)) is not None:
            self._probes.on_audit(audit)
        if self._show is not None:
            self._show(record)
        return True


@contextmanager
def listening(
    probes: Probes, show: Callable[[logging.LogRecord], None] | None = None, level: int = logging.INFO
) -> Iterator[None]:
    """While the context lasts, count probes by what daemons and clients log, and pass the log records to `show`.

    The other log handlers get nothing meanwhile.
    """
    logger = logging.getLogger("raftkv")
    before = logger.level, logger.propagate, list(logger.handlers)
    logger.setLevel(level)
    logger.propagate = False
    logger.handlers[:] = [_Handler(probes, show)]
    try:
        yield
    finally:
        logger.level, logger.propagate, logger.handlers[:] = before[0], before[1], before[2]
        logger.setLevel(before[0])
