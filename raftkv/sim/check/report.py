"""Explains why a key isn't linearizable, with a timeline of a minimal counterexample.

The history is truncated at the earliest time at which no linearization exists. Operations in flight at that time get an
unknown outcome. Reads are removed if the rest is still not linearizable without them. Writes are never removed, but a
long timeline shows only the last operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raftkv.sim.check.history import NOTHING, Kind, Operation, Status
from raftkv.sim.check.model import Register, is_pure, matters
from raftkv.sim.check.one_key import KeyOutcome, check_key, not_linearizable
from raftkv.sim.check.tokens import plain, show
from raftkv.sim.check.verdict import Anomaly, Deadline

BUDGET_S: Final = 5.0
"""How long to look for a small part of the history that still isn't linearizable. Then the smallest found is shown."""

LINES_MAX: Final = 24
BAR_COLUMNS: Final = 32


def explain_key(
    key: bytes, operations: Sequence[Operation], outcome: KeyOutcome, *, budget_s: float = BUDGET_S
) -> Anomaly:
    """Return the anomaly of a key that isn't linearizable, with its timeline. `outcome` is that of `check_key`."""
    if outcome.contradiction is not None:
        found = outcome.contradiction
        return replace(found, text=f"key {show(key)}: {found.text}", detail=timeline(found.operations))
    deadline = Deadline(budget_s)
    window = without_needless_reads(first_failing(operations, deadline), deadline)
    stuck = check_key(window, Deadline(budget_s))
    if stuck.linearizable is False and stuck.contradiction is None:
        return not_linearizable(key, window, _picture(window, stuck))
    return not_linearizable(key, window, timeline(window))


def first_failing(operations: Sequence[Operation], deadline: Deadline) -> list[Operation]:
    """Return the shortest beginning of a history that isn't linearizable, as far as the deadline lets it be found."""
    moments = sorted({op.return_ns for op in operations if op.status is Status.OK and op.return_ns is not None})
    good, bad = -1, len(moments) - 1
    while bad - good > 1 and not deadline.passed:
        middle = (good + bad) // 2
        if check_key(until(operations, moments[middle]), deadline).linearizable is False:
            bad = middle
        else:
            good = middle
    return until(operations, moments[bad]) if moments else list(operations)


def until(operations: Sequence[Operation], moment_ns: int) -> list[Operation]:
    """Return the history as it was known at `moment_ns`.

    Operations that were called later are left out. Those that were answered later have an unknown outcome.
    """
    known: list[Operation] = []
    for operation in operations:
        if operation.call_ns > moment_ns:
            continue
        if operation.return_ns is not None and operation.return_ns > moment_ns and not operation.is_unknown:
            operation = replace(operation, status=Status.UNKNOWN, return_ns=None, output=NOTHING)
        if matters(operation):
            known.append(operation)
    return known


def without_needless_reads(operations: Sequence[Operation], deadline: Deadline) -> list[Operation]:
    """Shorten a history that isn't linearizable: leave out operations that changed nothing, as long as it still isn't.

    People then see only what matters. Many operations are tried at a time at first, and then ever fewer.
    """
    kept = list(operations)
    size = max(1, sum(map(is_pure, kept)) // 2)
    while True:
        pure = [index for index, operation in enumerate(kept) if is_pure(operation)]
        for start in reversed(range(0, len(pure), size)):
            if deadline.passed:
                return kept
            out = set(pure[start : start + size])
            fewer = [operation for index, operation in enumerate(kept) if index not in out]
            if check_key(fewer, deadline).linearizable is False:
                kept = fewer
        if size == 1:
            return kept
        size //= 2


# ---- pictures


def describe(operation: Operation) -> str:
    """Return a text like `put "a" → ok at version 3` for an operation and its answer."""
    output = operation.output
    asked = {
        Kind.GET: "get",
        Kind.DELETE: "delete",
        Kind.CAS: f"cas {show(operation.expected)} to {show(operation.value)}",
    }.get(operation.kind, f"{operation.kind} {show(operation.value)}")
    if operation.if_version is not None:
        asked += f" if version {operation.if_version}"
    if operation.status is not Status.OK:
        return f"{asked} → {'failed' if operation.status is Status.FAIL else 'unknown'}"
    result = "ok"
    if output.mismatch:
        result = "mismatch"
        if output.version == 0 or output.shows_value:
            result += f" with {show(output.value)}"
    elif output.shows_value:
        result = show(output.value)
    elif output.existed is not None:
        result = "deleted" if output.existed else "absent"
    return f"{asked} → {result}" + (f" at version {output.version}" if output.version else "")


def timeline(operations: Sequence[Operation], marks: Sequence[str] = ()) -> str:
    """Draw a line for each operation, in the order of calls: its times in ms, its client, a bar, and what it did.

    `marks` are texts to put before the operations. Only the last LINES_MAX operations are drawn.
    """
    if not operations:
        return ""
    marked = list(zip(operations, marks or [""] * len(operations), strict=True))
    marked.sort(key=lambda item: (item[0].call_ns, item[0].return_ns is None, item[0].return_ns or 0))
    hidden = len(marked) - LINES_MAX
    shown = marked[max(0, hidden) :]
    events = sorted({moment for op, _ in shown for moment in (op.call_ns, op.return_ns) if moment is not None})
    column = {moment: place * BAR_COLUMNS // len(events) for place, moment in enumerate(events)}
    clients = max(len(plain(op.client)) for op, _ in shown)
    width = max(len(mark) for _, mark in shown)
    lines = [f"  … {hidden} earlier operations …"] if hidden > 0 else []
    for operation, mark in shown:
        end_ns = operation.return_ns
        start = column[operation.call_ns]
        stop = BAR_COLUMNS if end_ns is None else column[end_ns]
        bar = " " * start + "├" + "─" * (stop - start - 1) + ("…" if end_ns is None else "┤")
        end = "…" if end_ns is None else f"{end_ns / 1e6:.3f}"
        times = f"{operation.call_ns / 1e6:>11.3f} – {end:<11}"
        about = f"{plain(operation.client):<{clients}} {bar:<{BAR_COLUMNS + 2}}"
        lines.append(f"  {mark:>{width}} {times} {about} {describe(operation)}")
    return "\n".join(lines)


def _picture(operations: Sequence[Operation], stuck: KeyOutcome) -> str:
    """Draw the timeline of a key for which `stuck` says that there is no linearization.

    The numbers show the longest order that was found. Below the timeline are operations that could have come next by
    real time, but whose answers don't fit.
    """
    place = {id(operation): number for number, operation in enumerate(stuck.order, 1)}
    marks = [
        str(place[id(operation)]) if id(operation) in place else "?" if operation.is_unknown else "✗"
        for operation in operations
    ]
    lines = [timeline(operations, marks)]
    left = [operation for operation in operations if id(operation) not in place and not operation.is_unknown]
    lines.append(f"  The longest order that explains anything has {len(stuck.order)} operations (numbered).")
    lines.append(f"  After it the value is {_state(stuck.state, operations)}; then none of these fits:")
    lines += [f"    {plain(operation.client)}: {describe(operation)}" for operation in _next(left)[:8]]
    return "\n".join(lines)


def _next(left: Sequence[Operation]) -> list[Operation]:
    """Return which of `left` may come next in the order by real time: those called before any of them returned."""
    first_ns = min((op.return_ns for op in left if op.return_ns is not None), default=0)
    return [operation for operation in left if operation.call_ns <= first_ns]


def _state(state: Register, operations: Sequence[Operation]) -> str:
    """Return words for the value at which a search got stuck. A guided search only knows what it ends with."""
    if state.value is None:
        return "absent"
    text = f"{show(state.value)}" if state.value else "one that nobody saw"
    if state.value and any(operation.kind is Kind.APPEND for operation in operations):
        text = f"one that ends with {text}"
    return text + (f" at version {state.version}" if state.exact else "")


def with_timeline(anomaly: Anomaly) -> Anomaly:
    """Return the anomaly with the time-line of its operations."""
    return Anomaly(anomaly.name, anomaly.text, anomaly.operations, timeline(anomaly.operations))
