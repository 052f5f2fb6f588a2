"""Chart the comparison: each system's requests per second, p99 latency and CPU time, by connection count."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from pathlib import Path

from bench.compare.measurements import CompareError, Sample
from bench.compare.table import cells, of_cell, spread

COLORS = {"raftkv": "#d9822b", "etcd": "#1f3a5f", "redis": "#7a9cc6", "redis-wait": "#4f8f6b", "pysyncobj": "#b7b7b7"}
OPERATIONS = {
    "put": "durable put", "get": "linearizable get", "txn": "transaction", "scan": "YCSB E", "watch": "watched put",
    "lock": "lock handover", "native-put": "native put", "native-get": "native get",
}  # fmt: skip
UNITS = {"txn": "clients/conflict %", "watch": "watchers/clients"}
FIGURES = {"rate": "per second", "p99_ms": "p99, ms", "cpu_s_per_1000": "CPU seconds per 1,000"}
WIDTH = 0.8
"""Of the bars of one number of connections together."""


def draw(path: Path, samples: Sequence[Sample], titles: Mapping[str, str], title: str) -> None:
    """Write the PNG: medians as bars on a logarithmic scale, the rounds' least and greatest as whiskers."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    operations = [operation for operation in OPERATIONS if any(sample.operation == operation for sample in samples)]
    if not operations:
        raise CompareError("the idle workload has no chart; omit --chart")
    figure, rows = pyplot.subplots(len(operations), len(FIGURES), figsize=(12, 3.4 * len(operations)), squeeze=False)
    for row, operation in zip(rows, operations, strict=True):
        ordered = sorted(samples, key=attrgetter("connections"))
        connections = [clients for measured, clients in cells(ordered) if measured == operation]
        unit = UNITS.get(operation, "connections")
        for axes, (name, label) in zip(row, FIGURES.items(), strict=True):
            for number, system in enumerate(titles):
                for place, count in enumerate(connections):
                    values = [attrgetter(name)(sample) for sample in of_cell(samples, system, operation, count)]
                    if not values or min(values) <= 0:
                        continue
                    value = spread(values)
                    axes.bar(
                        place + (number + 0.5) * WIDTH / len(titles) - WIDTH / 2, value.median, WIDTH / len(titles),
                        yerr=[[value.median - value.low], [value.high - value.median]], capsize=2,
                        color=COLORS[system], label=titles[system],
                    )  # fmt: skip
            axes.set(yscale="log", title=f"{OPERATIONS[operation]}: {label}", xlabel=unit)
            axes.set_xticks(range(len(connections)), [str(count).replace(", ", "\n") for count in connections])
    handles, labels = rows[0][0].get_legend_handles_labels()
    unique = dict(zip(labels, handles, strict=True))
    figure.suptitle(title)
    figure.legend(list(unique.values()), list(unique), loc="lower center", ncols=len(titles))
    figure.tight_layout(rect=(0, 0.05, 1, 1))
    figure.savefig(path, dpi=80, format="png")
    pyplot.close(figure)
