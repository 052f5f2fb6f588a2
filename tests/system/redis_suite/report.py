"""Summarises results of run.sh: report.py OUTFILE...

Each line has these fields, separated by tabs: mode, unit, test, ok|err|exception|skip, the commands that the server
counted during the test, and the failure message. A test that either run has skipped doesn't count, and one that
RaftKV's run didn't reach has failed. A test is `in scope` if Redis passes it, and RaftKV has all commands that it sent
to Redis, although perhaps not all of their options.
"""

from __future__ import annotations

import sys
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

from raftkv.redis.table import find


class Result(NamedTuple):
    outcome: str
    commands: str
    message: str


def is_supported(command: str) -> bool:
    name, _, subcommand = command.partition("|")
    spec = find(name.encode())
    return spec is not None and (subcommand in ("", "help") or subcommand in (spec.subcommands or ()))


def report(mode: str, ours: dict[tuple[str, str], Result], redis: dict[tuple[str, str], Result]) -> None:
    counts: dict[str, Counter[str]] = {unit: Counter() for unit, _ in ours}
    reasons: Counter[str] = Counter()
    for (unit, test), theirs in redis.items():
        if theirs.outcome == "skip" or unit not in counts:
            continue
        mine = ours.get((unit, test), Result("err", "", "not reached"))
        if mine.outcome == "skip":
            counts[unit]["run on Redis only"] += 1
            continue
        missing = sorted({name.partition("|")[0] for name in theirs.commands.split() if not is_supported(name)})
        passes, is_in_scope = mine.outcome == "ok", theirs.outcome == "ok" and not missing
        counts[unit].update({
            "tests": 1, "Redis passes": theirs.outcome == "ok", "RaftKV passes": passes,
            "in scope": is_in_scope, "of which pass": is_in_scope and passes,
        })  # fmt: skip
        if not passes and is_in_scope:
            print(f"{mode} {unit}: {test}: {mine.message}")
        elif not passes:
            reasons[" ".join(missing) if theirs.outcome == "ok" else "(fails on Redis too)"] += 1
    print(f"{mode}, failures out of scope:", ", ".join(f"{reason}: {count}" for reason, count in reasons.most_common()))
    for unit, count in [*counts.items(), ("total", sum(counts.values(), Counter()))]:
        print(f"{mode} {unit}:", ", ".join(f"{name} {int(number)}" for name, number in count.items()))


def main(paths: list[str]) -> None:
    results: defaultdict[str, dict[tuple[str, str], Result]] = defaultdict(dict)
    for path in paths:
        for line in Path(path).read_text(errors="replace").split("\n")[:-1]:
            mode, unit, test, *rest = line.split("\t")
            results[mode][unit, test] = Result(*rest)
    redis = results.pop("redis", None)
    if redis is None:
        sys.exit("there is nothing to compare with; also pass the results of a run with MODES=redis")
    for mode, ours in results.items():
        report(mode, ours, redis)


if __name__ == "__main__":
    main(sys.argv[1:])
