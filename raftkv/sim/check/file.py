"""The work of `raftkv check FILE`: runs all checks that apply to a history file. The exit status gives the result."""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from pathlib import Path
from typing import TextIO

from raftkv.sim.check.appends import check_appends, is_append_only
from raftkv.sim.check.history import History, HistoryError, Kind
from raftkv.sim.check.linearizability import DEADLINE_S, check_linearizability
from raftkv.sim.check.one_key import by_key
from raftkv.sim.check.report import with_timeline
from raftkv.sim.check.screen import screen
from raftkv.sim.check.tokens import plain
from raftkv.sim.check.transactions import check_transactions
from raftkv.sim.check.verdict import Result, Verdict


class Exit(IntEnum):
    """The exit status of `raftkv check`."""

    PASSED = 0
    VIOLATED = 1
    USAGE = 2  # no such file, not a history
    UNDECIDED = 5  # the deadline passed, or the history can't tell: not a pass


STATUS = {Result.PASSED: Exit.PASSED, Result.VIOLATED: Exit.VIOLATED, Result.UNDECIDED: Exit.UNDECIDED}


def check_history(history: History, *, deadline_s: float | None = DEADLINE_S) -> Verdict:
    """Run every check that fits a history, and return one verdict.

    - Plain operations are checked for linearizability. A quick check, the screen, goes first. If it finds an anomaly in
      a key, no order is searched for that key, because the screen says more clearly what is wrong.
    - If the header says `"workload": "appends"`, keys with only appends and gets are checked as such, too.
    - Transactions are checked for strict serializability.
    """
    verdicts: list[Verdict] = []
    registers = [operation for operation in history.operations if operation.kind is not Kind.TXN]
    if registers:
        screened = screen(registers)
        named = [with_timeline(anomaly) for anomaly in screened.anomalies]
        faulty = {anomaly.operations[0].key for anomaly in named}
        verdicts.append(Verdict.of(len(registers), named))
        rest = [operation for operation in registers if operation.key not in faulty]
        verdicts.append(check_linearizability(rest, deadline_s=deadline_s))
        if history.header.get("workload") == "appends":
            only = {key for key, of_key in by_key(rest).items() if is_append_only(of_key)}
            verdicts.append(check_appends([operation for operation in rest if operation.key in only]))
    if len(registers) < len(history.operations):
        verdicts.append(check_transactions(history))
    verdict = Verdict.both(verdicts)
    return Verdict.of(len(history.operations), verdict.anomalies, verdict.reason)


def check_file(path: str | Path, *, deadline_s: float | None = DEADLINE_S) -> Verdict:
    """Check a history file as `check_history` does. Raises HistoryError if it can't be read or isn't a history."""
    return check_history(History.read(path), deadline_s=deadline_s)


def check_files(paths: Sequence[str], out: TextIO, errors: TextIO, *, deadline_s: float = DEADLINE_S) -> Exit:
    """Write the verdict on each file to `out`, and return the worst exit status of all.

    A file that is missing or malformed raises no exception: it gets a one-line message in `errors`.
    """
    statuses: set[Exit] = set()
    for path in paths:
        try:
            verdict = check_file(path, deadline_s=deadline_s)
        except HistoryError as error:
            errors.write(f"raftkv check: {plain(str(error))}\n")
            statuses.add(Exit.USAGE)
        else:
            prefix = f"{path}: " if len(paths) > 1 else ""
            out.write(f"{prefix}{verdict}\n")
            statuses.add(STATUS[verdict.result])
    return next(status for status in (Exit.VIOLATED, Exit.USAGE, Exit.UNDECIDED, Exit.PASSED) if status in statuses)
