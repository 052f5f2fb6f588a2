"""The checker of the scenario `queues` accepts what the gateway may do, and names what it must not."""

from __future__ import annotations

import math
from typing import Any

import pytest

from raftkv.sim.check.history import Status
from raftkv.sim.queues.checker import Backup, Operation, QueueHistory, StreamRead
from raftkv.sim.run import run_seed
from raftkv.sim.scenario import ScenarioError, load, parse


def done(at: float, until: float | None = None, **fields: Any) -> Operation:
    return Operation("op", at, at + 0.5 if until is None else until, fields.pop("status", Status.OK), **fields)


def unknown(at: float, **fields: Any) -> Operation:
    return Operation("op", at, math.inf, Status.UNKNOWN, **fields)


def push(at: float, elements: str, key: bytes = b"q", **fields: Any) -> Operation:
    return done(at, pushes=[(key, each.encode()) for each in elements], **fields)


def pop(at: float, elements: str, key: bytes = b"q", **fields: Any) -> Operation:
    """A `-` stands for nil."""
    return done(at, pops=[(key, None if each == "-" else each.encode()) for each in elements], **fields)


def history(*operations: Operation, **fields: Any) -> QueueHistory:
    return QueueHistory(frozenset([b"z"]), list(operations), **fields)


def stream(final: str, *reads: StreamRead, **adds: tuple[Operation, int]) -> QueueHistory:
    entries = {name.encode(): add for name, add in adds.items()}
    return history(stream=[each.encode() for each in final], stream_adds=entries, stream_reads=list(reads))


def backup(at: float, elements: str, *strings: bytes) -> dict[str, Any]:
    return {"backups": [Backup(done(at), {b"q": [each.encode() for each in elements]}, frozenset(strings))]}


A = [(b"q", b"a")]
REQUEUED = {b"a": [3.0]}
LOST_POP = unknown(2, sources=[b"q"])
LOST_MOVE = unknown(2, sources=[b"q"], target=b"t")
LOST_EXEC = unknown(1, pushes=A, mark=b"m")
BLOCKING = pop(2, "a", has_receipt=True)

GOOD = {
    "in order": history(pop(0, "-"), push(1, "ab"), pop(2, "a"), pop(3, "b-")),
    "concurrent pushes": history(push(1, "a"), push(1.2, "b"), pop(2, "ba")),
    "concurrent pops": history(push(1, "ab"), pop(2, "b"), pop(2.2, "a")),
    "nil during a push": history(push(1, "a"), pop(1.2, "-"), pop(2, "a")),
    "nil between two elements": history(push(1, "a"), pop(2, "-", until=6), pop(3, "a"), push(4, "b"), pop(7, "b")),
    "an unknown push applies": history(unknown(1, pushes=A), pop(2, "-"), pop(3, "a")),
    "an unknown push doesn't apply": history(unknown(1, pushes=A)),
    "a plain pop's reply is lost": history(push(1, "ab"), LOST_POP, pop(3, "b-")),
    "a requeue repeats a job": history(push(1, "ab"), BLOCKING, pop(2.6, "b-"), pop(4, "a"), requeues=REQUEUED),
    "a move's reply is lost": history(push(1, "a"), LOST_MOVE, pop(3, "-"), targets={b"t": [b"a"]}),
    "an unknown transaction applies": history(LOST_EXEC, pop(2, "a"), marks={b"m": 1}),
    "a lower score arrives later": history(
        push(1, "b", b"z"), pop(2, "b", b"z"), push(3, "a", b"z"), pop(4, "a", b"z")
    ),
    "a backup has what is queued": history(push(1, "ab"), pop(2, "a"), pop(4, "b"), **backup(3, "b")),
    "a backup requeues a job with a receipt": history(push(1, "a"), BLOCKING, **backup(3, "a")),
    "a stream": stream("ab", StreamRead(done(2), 0, [b"a"]), a=(done(1), 0), b=(unknown(1), -1)),
}

BAD = {
    "TransactionsAreAtomic": [
        history(done(1, mark=b"m")),
        history(done(1, mark=b"m"), marks={b"m": 2}),
        history(done(1, mark=b"m", status=Status.FAIL), marks={b"m": 1}),
    ],
    "NoPhantomElement": [
        history(pop(1, "a")),
        history(pop(1, "a"), push(2, "a")),
        history(push(1, "a", b"other"), pop(2, "a")),
        history(push(1, "a", status=Status.FAIL), pop(2, "a")),
        history(LOST_EXEC, pop(2, "a")),
        history(push(1, "a"), targets={b"t": [b"a"]}),
        history(push(1, "ab"), LOST_MOVE, targets={b"t": [b"a", b"b"]}),
    ],
    "NoDuplicateElement": [
        history(push(1, "a"), BLOCKING, pop(4, "a")),
        history(push(1, "a"), pop(2, "a"), pop(4, "a"), requeues=REQUEUED),
        history(push(1, "a"), BLOCKING, pop(4, "a", has_receipt=True), pop(5, "a"), requeues=REQUEUED),
        history(push(1, "a"), LOST_MOVE, pop(3, "a"), targets={b"t": [b"a"]}),
    ],
    "NoElementIsLost": [
        history(push(1, "a")),
        history(push(1, "ab"), LOST_POP),
        history(push(1, "a"), unknown(2, sources=[b"other"])),
        history(push(1, "a"), unknown(2, sources=[b"q"], has_receipt=True)),
        history(push(1, "a"), unknown(2, sources=[b"q"], mark=b"m")),
        history(push(1, "a"), LOST_MOVE),
        history(push(1, "a"), pop(2, "a", target=b"t")),
        history(LOST_EXEC, marks={b"m": 1}),
    ],
    "QueueOrderHolds": [
        history(push(1, "a"), push(2, "b"), pop(3, "b"), pop(4, "a")),
        history(push(1, "ab"), pop(2, "ba")),
        history(push(0, "ab"), pop(1, "b"), LOST_POP),
        history(push(1, "ba", b"z"), pop(2, "b", b"z"), pop(3, "a", b"z")),
    ],
    "NilIsJustified": [
        history(push(1, "a"), pop(2, "-"), pop(3, "a")),
        history(push(1, "a"), pop(2, "-", until=6), push(3, "b"), pop(4, "a"), pop(7, "b")),
    ],
    "ReceiptsAreAcknowledged": [history(push(1, "a"), BLOCKING, pop(4, "a"), requeues=REQUEUED, calm_s=0)],
    "BackupIsASnapshot": [
        history(push(1, "a"), pop(3, "a"), **backup(2, "")),
        history(push(1, "a"), pop(3, "a"), **backup(2, "aa")),
        history(push(1, "a"), pop(2, "a"), **backup(3, "a")),
        history(push(2, "a"), pop(3, "a"), **backup(1, "a")),
        history(LOST_EXEC, pop(3, "a"), marks={b"m": 1}, **backup(2, "a")),
        history(LOST_EXEC, pop(3, "a"), marks={b"m": 1}, **backup(2, "", b"m")),
    ],
    "StreamIsALog": [
        stream("a"),
        stream("", a=(done(1), 0)),
        stream("aa", a=(done(1), 0)),
        stream("ba", a=(done(1), 1), b=(done(2), 0)),
        stream("a", StreamRead(done(2), 0, []), a=(done(1), 0)),
        stream("ab", StreamRead(done(1), 0, [b"b"]), a=(done(1), 0), b=(done(1), 1)),
    ],
}


@pytest.mark.parametrize("name", GOOD)
def test_a_permitted_history_passes(name: str) -> None:
    assert GOOD[name].problem() is None


@pytest.mark.parametrize(("name", "number"), [(name, number) for name in BAD for number in range(len(BAD[name]))])
def test_a_violation_is_named(name: str, number: int) -> None:
    assert (BAD[name][number].problem() or "").startswith(f"{name}: ")


def test_an_unknown_action_is_refused() -> None:
    with pytest.raises(ScenarioError, match="unknown action 'shove'; valid actions: push, "):
        parse({"queues": {"mix": {"shove": 1}}}, "mine")


@pytest.mark.long
def test_a_seed_has_one_trace() -> None:
    first, second = (run_seed(2, load("queues").with_seconds(3)) for _ in range(2))
    assert first.passed, first.violations
    assert first.trace_hash == second.trace_hash
    assert first.probes["blocking pop from its first key"] > 0
