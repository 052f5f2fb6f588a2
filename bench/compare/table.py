"""Format the medians over the rounds, the ratios with their spread, and the targets as Markdown tables."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from bench.compare.measurements import VARIANTS, Cell, Clients, Sample


class Aim(NamedTuple):
    """What a ratio must reach, and what we would like it to reach."""

    bar: float
    goal: float | None = None


@dataclass(frozen=True)
class Comparison:
    """A ratio of two systems, and its aims by connections; without any it is for orientation.

    Without `below`, it is the figure of one system.
    """

    title: str
    operation: str
    figure: str
    above: str
    below: str | None
    aims: Mapping[Clients, Aim]
    high_is_good: bool = True


class Spread(NamedTuple):
    """The median of the rounds, the least and the greatest of them."""

    median: float
    low: float
    high: float


VARIANT_AIMS = {Cell("", 64, setup=setup).clients: Aim(1, 2) for setup in VARIANTS}
COMPARISONS = (
    Comparison(
        "native put/s, RaftKV ÷ etcd", "native-put", "rate", "raftkv", "etcd", {64: Aim(1.5, 3), **VARIANT_AIMS},
    ),
    Comparison(
        "native get/s, RaftKV ÷ etcd", "native-get", "rate", "raftkv", "etcd", {64: Aim(1.5, 4), **VARIANT_AIMS},
    ),
    Comparison("p99 of a native put, RaftKV ÷ etcd", "native-put", "p99_ms", "raftkv", "etcd", {}, high_is_good=False),
    Comparison("p99 of a native get, RaftKV ÷ etcd", "native-get", "p99_ms", "raftkv", "etcd", {}, high_is_good=False),
    Comparison(
        "durable put/s, RaftKV ÷ etcd", "put", "rate", "raftkv", "etcd",
        {1: Aim(1.5, 1.75), 64: Aim(3, 4), 256: Aim(3, 5)},
    ),
    Comparison(
        "linearizable get/s, RaftKV ÷ etcd", "get", "rate", "raftkv", "etcd",
        {1: Aim(1.5, 3), 64: Aim(3.5, 7), 256: Aim(3, 8)},
    ),
    Comparison(
        "durable put/s, RaftKV (3 replicas) ÷ Redis (1 node)", "put", "rate", "raftkv", "redis",
        {1: Aim(0.6), 64: Aim(1.5, 2), 256: Aim(1.5, 2)},
    ),
    Comparison(
        "p99 of durable put, RaftKV ÷ etcd", "put", "p99_ms", "raftkv", "etcd",
        {64: Aim(0.7, 0.25), 256: Aim(0.7, 0.25)}, high_is_good=False,
    ),
    Comparison(
        "CPU per put, RaftKV ÷ etcd", "put", "cpu_s_per_1000", "raftkv", "etcd",
        {64: Aim(0.25), 256: Aim(0.25)}, high_is_good=False,
    ),
    Comparison(
        "CPU per get, RaftKV ÷ etcd", "get", "cpu_s_per_1000", "raftkv", "etcd", {}, high_is_good=False,
    ),
    Comparison(
        "durable put/s, RaftKV ÷ Redis with a replica and WAIT 1", "put", "rate", "raftkv", "redis-wait",
        {64: Aim(1), 256: Aim(1)},
    ),
    Comparison("get/s, RaftKV (3 replicas) ÷ Redis (1 node)", "get", "rate", "raftkv", "redis", {}),
    Comparison("durable put/s, RaftKV ÷ PySyncObj", "put", "rate", "raftkv", "pysyncobj", {}),
    Comparison("linearizable get/s, RaftKV ÷ PySyncObj", "get", "rate", "raftkv", "pysyncobj", {}),
    Comparison(
        "commits/s, RaftKV ÷ etcd", "txn", "rate", "raftkv", "etcd",
        {"1/0": Aim(1.1, 1.5), "64/0": Aim(2, 3), "64/10": Aim(1.1, 1.5), "64/50": Aim(1.7, 2.5),
         "16/100": Aim(1, 1.5)},
    ),
    Comparison(
        "p99 of a transaction, RaftKV ÷ etcd", "txn", "p99_ms", "raftkv", "etcd",
        {"64/10": Aim(1, 0.5)}, high_is_good=False,
    ),
    Comparison("CPU per commit, RaftKV ÷ etcd", "txn", "cpu_s_per_1000", "raftkv", "etcd", {}, high_is_good=False),
    Comparison(
        "commits/s in one group, RaftKV ÷ etcd", "local-txn", "rate", "raftkv", "etcd",
        {"1/0": Aim(1.4, 2), "64/0": Aim(2.1, 3)},
    ),
    Comparison(
        "YCSB E requests/s, RaftKV ÷ etcd", "scan", "rate", "raftkv", "etcd", {1: Aim(1, 1.5), 64: Aim(1, 1.5)},
    ),
    Comparison("p99 of YCSB E, RaftKV ÷ etcd", "scan", "p99_ms", "raftkv", "etcd", {}, high_is_good=False),
    Comparison(
        "CPU per YCSB E request, RaftKV ÷ etcd", "scan", "cpu_s_per_1000", "raftkv", "etcd", {}, high_is_good=False,
    ),
    Comparison(
        "p99 from put to event, RaftKV ÷ etcd", "watch", "p99_ms", "raftkv", "etcd",
        {"1/1": Aim(1), "1000/1": Aim(1), "1000/1000": Aim(3, 1)}, high_is_good=False,
    ),
    Comparison("p50 from put to event, RaftKV ÷ etcd", "watch", "p50_ms", "raftkv", "etcd", {}, high_is_good=False),
    Comparison(
        "server CPU with watchers, RaftKV ÷ etcd", "watch", "server_percent", "raftkv", "etcd", {}, high_is_good=False,
    ),
    Comparison("lock handovers/s, RaftKV ÷ etcd", "lock", "rate", "raftkv", "etcd", {8: Aim(1)}),
    Comparison("p99 of a lock handover, RaftKV ÷ etcd", "lock", "p99_ms", "raftkv", "etcd", {}, high_is_good=False),
    Comparison(
        "server CPU of RaftKV's idle watchers, % of a core", "idle", "added_percent", "raftkv", None,
        {"1000/1": Aim(5), "1000/1000": Aim(5)}, high_is_good=False,
    ),
)  # fmt: skip

DETAILS = {
    "watch": ("watchers/clients", {
        "rate": "puts/s", "p50_ms": "from sending: p50 ms", "p99_ms": "p99 ms",
        "acked_p50_ms": "from acknowledgement: p50 ms", "acked_p99_ms": "p99 ms", "put_p99_ms": "put p99 ms",
        "lag_p99_ms": "writer's lag p99 ms", "server_percent": "CPU %: servers", "client_percent": "watchers",
        "writer_percent": "writer", "events": "events, total", "resets": "resets, total",
    }),
    "lock": ("contenders", {
        "rate": "handovers/s", "p50_ms": "handover p50 ms", "p99_ms": "p99 ms", "repeats_per_s": "same holder again/s",
        "wait_p99_ms": "wait p99 ms", "least_share_percent": "smallest share %", "server_percent": "CPU %: servers",
        "client_percent": "clients",
    }),
    "idle": ("idle watchers/clients", {
        "base_percent": "CPU %: servers without watchers", "server_percent": "with watchers", "added_percent": "added",
        "client_percent": "watchers", "resets": "resets, total",
    }),
}  # fmt: skip
"""The operations that have their own table: the heading of its cells, and that of each figure."""
TOTALS = ("events", "resets")
"""These are summed over the rounds. A median would hide a reset."""


def spread(values: Sequence[float]) -> Spread:
    return Spread(statistics.median(values), min(values), max(values))


def ratios(samples: Sequence[Sample], comparison: Comparison, clients: Clients) -> list[float]:
    """Of the rounds that have both sides; none where the lower side is zero (CPU is counted in hundredths)."""
    sides: dict[str | None, dict[int, float]] = {comparison.above: {}, comparison.below: {}}
    for sample in samples:
        if sample.operation == comparison.operation and sample.clients == clients and sample.system in sides:
            sides[sample.system][sample.round] = sample.figure(comparison.figure)
    above, below = sides[comparison.above], sides[comparison.below]
    if comparison.below is None:
        return list(above.values())
    return [above[number] / below[number] for number in sorted(above) if below.get(number)]


def verdict(comparison: Comparison, clients: Clients, ratio: Spread) -> str:
    """What the median is compared with, and met or missed; and whether some rounds say otherwise of the bar."""
    aim = comparison.aims.get(clients)
    if aim is None:
        return "–"
    sign = "≥" if comparison.high_is_good else "≤"

    def reaches(value: float, aimed_at: float) -> bool:
        return value >= aimed_at if comparison.high_is_good else value <= aimed_at

    goal = "" if aim.goal is None else f"{aim.goal:g} {'met' if reaches(ratio.median, aim.goal) else 'missed'}"
    bar = "met" if reaches(ratio.median, aim.bar) else "**missed**"
    doubt = "" if reaches(ratio.low, aim.bar) == reaches(ratio.high, aim.bar) else " (rounds differ)"
    return f"{sign} {aim.bar:g} {bar}{doubt}" + (f", goal {goal}" if goal else "")


def cells(samples: Sequence[Sample]) -> list[tuple[str, Clients]]:
    """Operations and connections, in the order in which they were first measured."""
    return list(dict.fromkeys((sample.operation, sample.clients) for sample in samples))


def of_cell(samples: Sequence[Sample], system: str, operation: str, clients: Clients) -> list[Sample]:
    wanted = (system, operation, clients)
    return [sample for sample in samples if (sample.system, sample.operation, sample.clients) == wanted]


def figures_table(samples: Sequence[Sample], titles: Mapping[str, str]) -> Iterator[str]:
    """Each system in each cell: medians of the rounds."""
    transactions = any(sample.operation.endswith("txn") for sample in samples)
    header = "| | | per second (least..greatest) | mean ms | p50 ms | p99 ms | CPU s per 1,000 | the load's |"
    yield header + (" failed attempts per commit |" if transactions else "")
    yield "|---|---|---|---|---|---|---|---|" + ("---|" if transactions else "")
    for operation, clients in cells(samples):
        for system, title in titles.items():
            some = of_cell(samples, system, operation, clients)
            if not some:
                continue
            rate = spread([sample.rate for sample in some])
            mean_ms, p50_ms, p99_ms, cpu_s, load_s = (
                statistics.median(map(attrgetter(name), some))
                for name in ("mean_ms", "p50_ms", "p99_ms", "cpu_s_per_1000", "load_cpu_s_per_1000")
            )
            failed = statistics.median(sample.failed_attempts / sample.requests for sample in some)
            last = f" {failed:.2f} |" if operation.endswith("txn") else " – |" if transactions else ""
            yield (
                f"| {operation}, {clients} | {title} | {rate.median:,.0f} ({rate.low:,.0f}..{rate.high:,.0f}) "
                f"| {mean_ms:.2f} | {p50_ms:.2f} | {p99_ms:.2f} | {cpu_s:.3f} | {load_s:.3f} |{last}"
            )


def figures_tables(samples: Sequence[Sample], titles: Mapping[str, str]) -> Iterator[Iterator[str]]:
    """Yield the tables that have samples."""
    if plain := [sample for sample in samples if sample.operation not in DETAILS]:
        yield figures_table(plain, titles)
    for operation in DETAILS:
        if some := [sample for sample in samples if sample.operation == operation]:
            yield details_table(some, titles)


def details_table(samples: Sequence[Sample], titles: Mapping[str, str]) -> Iterator[str]:
    """Each system in each cell of one operation of DETAILS: medians of the rounds, and totals."""
    heading, columns = DETAILS[samples[0].operation]
    yield f"| {heading} | | {' | '.join(columns.values())} |"
    yield "|---|---|" + "---|" * len(columns)
    for operation, clients in cells(samples):
        for system, title in titles.items():
            if some := of_cell(samples, system, operation, clients):
                yield f"| {clients} | {title} | {' | '.join(_summary(some, name) for name in columns)} |"


def _summary(samples: Sequence[Sample], name: str) -> str:
    values = [sample.figure(name) for sample in samples]
    if name in TOTALS:
        return f"{sum(values):,.0f}"
    return f"{statistics.median(values):,.{2 if name.endswith('_ms') else 1}f}"


def ratios_table(samples: Sequence[Sample]) -> Iterator[str]:
    """Each comparison that was measured: the median ratio of the rounds, its spread, and its aim."""
    yield "| ratio | connections | median | rounds | aim |"
    yield "|---|---|---|---|---|"
    for comparison in COMPARISONS:
        for clients in dict.fromkeys(sample.clients for sample in samples):
            found = ratios(samples, comparison, clients)
            if found:
                ratio = spread(found)
                rounds = f"{ratio.low:.2f}..{ratio.high:.2f} of {len(found)}"
                aim = verdict(comparison, clients, ratio)
                yield f"| {comparison.title} | {clients} | {ratio.median:.2f} | {rounds} | {aim} |"
