"""Histories with one anomaly each, and the name that the checkers must give it."""

from __future__ import annotations

from raftkv.sim.check.history import Operation, Status
from tests.sim.check.build import OPEN, append, cas, cas_refused, delete, failed, get, put, txn

ANOMALIES: dict[str, tuple[str, list[Operation]]] = {
    "nobody wrote it": ("phantom", [put(b"a;", 1, 2), get(b"b;", 3, 4)]),
    "part of a token": ("phantom", [put(b"a;", 1, 2), get(b"a", 3, 4)]),
    "empty": ("phantom", [put(b"a;", 1, 2), get(b"", 3, 4)]),
    "only a failed write wrote it": ("phantom", [failed(b"a;", 1, 2), get(b"a;", 3, 4)]),
    "a put as if appended": ("phantom", [put(b"a;", 1, 2), put(b"b;", 1, 2), get(b"a;b;", 3, 4)]),
    "cas found what was never there": ("phantom", [put(b"a;", 1, 2), cas(b"x;", b"b;", 3, 4)]),
    "refused cas found what was never there": ("phantom", [put(b"a;", 1, 2), cas_refused(b"b;", 3, 4, found=b"c;")]),
    "twice in one value": ("duplicate", [append(b"a;", 1, 2), get(b"a;a;", 3, 4)]),
    "in two values": (
        "duplicate",
        [put(b"a;", 1, 9), put(b"b;", 1, 9), append(b"c;", 1, 9), get(b"a;c;", 1, 9), get(b"b;c;", 1, 9)],
    ),
    "two orders": (
        "fork",
        [put(b"x;", 1, 9), append(b"a;", 1, 9), append(b"b;", 1, 9), get(b"x;a;b;", 1, 9), get(b"x;b;a;", 1, 9)],
    ),
    "seen before its call": ("future-read", [get(b"a;", 1, 2), put(b"a;", 3, 4)]),
    "unknown, and seen before its call": ("future-read", [get(b"a;", 1, 2), put(b"a;", 3, OPEN)]),
    "appended after what follows it": (
        "order-against-real-time",
        [append(b"a;", 1, 2), append(b"c;", 3, 4), append(b"b;", 5, 6), get(b"a;b;c;", 7, 8)],
    ),
    "overwritten": ("stale-read", [put(b"a;", 1, 2), put(b"b;", 3, 4), get(b"a;", 5, 6)]),
    "overwritten, as a reader knew": (
        "stale-read",
        [put(b"a;", 1, 2), put(b"b;", 3, OPEN), get(b"b;", 4, 5), get(b"a;", 6, 7)],
    ),
    "deleted": ("stale-read", [put(b"a;", 1, 2), delete(True, 3, 4), get(b"a;", 5, 6)]),
    "shorter than before": (
        "stale-read",
        [append(b"a;", 1, 2), append(b"b;", 3, 9), get(b"a;b;", 4, 5), get(b"a;", 6, 7)],
    ),
    "append is missing": (
        "lost-write",
        [put(b"a;", 1, 2), append(b"b;", 3, 4), append(b"c;", 5, 6), get(b"a;c;", 7, 8)],
    ),
    "nothing is left": ("lost-write", [put(b"a;", 1, 2), get(None, 3, 4)]),
    "refused because absent": ("lost-write", [put(b"a;", 1, 2), cas_refused(b"a;", 3, 4, 0)]),
    "one version twice": ("version-conflict", [put(b"a;", 1, 9, 4), put(b"b;", 1, 9, 4)]),
    "two values at one version": ("version-conflict", [put(b"a;", 1, 9, 4), get(b"b;", 1, 9, 4), put(b"b;", 1, 9)]),
    "versions fall": ("version-order", [put(b"a;", 1, 2, 4), put(b"b;", 3, 4, 3)]),
    "read before its version was made": ("version-order", [get(b"a;", 1, 2, 4), put(b"a;", 3, 4, 4)]),
}


BAD: dict[str, tuple[str, list[Operation]]] = {
    "dirty write": ("G0", [txn("x+1 y+1", 1, 9), txn("x+2 y+2", 1, 9), txn("x=12", 1, 9), txn("y=21", 1, 9)]),
    "dirty write against real time": ("G0-realtime", [txn("x+1", 1, 2), txn("x+2", 3, 4), txn("x=21", 1, 9)]),
    "aborted read": ("G1a", [txn("x+1", 1, 2, Status.FAIL), txn("x=1", 1, 9)]),
    "intermediate read": ("G1b", [txn("x+1 x+2", 1, 9), txn("x=1", 1, 9)]),
    "circular information": ("G1c", [txn("x+1 y=1", 1, 9), txn("y+1 x=1", 1, 9)]),
    "read before it was written": ("G1c-realtime", [txn("x=1", 1, 2), txn("x+1", 3, 4)]),
    "read skew": ("G-single", [txn("x+1 y+1", 1, 9), txn("x=1 y=", 1, 9)]),
    "lost update": ("G-single", [txn("x= x+1", 1, 9), txn("x= x+2", 1, 9), txn("x=12", 1, 9)]),
    "stale read": ("G-single-realtime", [txn("x+1", 1, 2), txn("x=", 3, 4)]),
    "lost append": ("G-single-realtime", [txn("x+1", 1, 2), txn("x+2", 3, 4), txn("x=1", 5, 6)]),
    "write skew": ("G2", [txn("x= y+1", 1, 9), txn("y= x+1", 1, 9)]),
    "long fork": ("G2", [txn("x+1", 1, 9), txn("y+1", 1, 9), txn("x=1 y=", 1, 9), txn("x= y=1", 1, 9)]),
    "order against real time": ("G2-realtime", [txn("y+1", 1, 2), txn("x=", 3, 4), txn("x+1 y=", 1, 9)]),
    "disagrees with itself": ("internal", [txn("x+1", 1, 2), txn("x= x=1", 1, 9)]),
    "doesn't see its own append": ("internal", [txn("x+1 x=", 1, 9)]),
    "own appends in another order": ("internal", [txn("x+1 x+2", 1, 2), txn("x=21", 3, 4)]),
    "first own append lost": ("internal", [txn("x+1 x+2", 1, 2), txn("x=2", 3, 4)]),
    "nobody appended": ("phantom", [txn("x=7", 1, 2)]),
    "twice": ("duplicate-elements", [txn("x+1", 1, 2), txn("x=11", 3, 4)]),
    "two orders": ("incompatible-order", [txn("x+1", 1, 9), txn("x+2", 1, 9), txn("x=12", 1, 9), txn("x=21", 1, 9)]),
    "half of an unknown one": ("G-single", [txn("x+1 y+1", 1, OPEN), txn("x=1 y=", 2, 3)]),
    "unknown, seen before its call": ("G1c-realtime", [txn("x=1", 1, 2), txn("x+1", 3, OPEN)]),
}
