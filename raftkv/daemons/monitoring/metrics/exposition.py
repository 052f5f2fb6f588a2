"""The formats of /metrics and of the probes. Nodes use it too, so it must never import the storage engine."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qs

from prometheus_client import CollectorRegistry, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from raftkv.daemons.monitoring.histogram import Histogram
from raftkv.daemons.monitoring.metrics.http_server import Answer, Handler
from raftkv.daemons.monitoring.metrics.table import COUNTER, GAUGE, METRICS

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

Labels = tuple[str, ...]
Values = Mapping[Labels, "float | Histogram"]
"""What one metric shows: a value for each combination of its labels' values, such as ("get", "ok")."""


def metrics_handler(read: Callable[[], Mapping[str, Any]]) -> Handler:
    """Return the handler of /metrics. `read` maps each metric to its `Values`, or to one value without labels."""
    registry = CollectorRegistry()
    registry.register(_TableCollector(read))
    ProcessCollector(registry=registry)
    return lambda query: Answer(HTTPStatus.OK, generate_latest(registry), CONTENT_TYPE)


class _TableCollector(Collector):
    def __init__(self, read: Callable[[], Mapping[str, Any]]) -> None:
        self._read = read

    def describe(self) -> list[Family]:
        return []  # without this method, `register` would call `collect`

    def collect(self) -> Iterator[Family]:
        found = self._read()
        for metric in METRICS:
            if metric.name in found:
                value = found[metric.name]
                values = value if isinstance(value, Mapping) else {(): value}
                yield _family(metric.name, metric.kind, metric.help, metric.labels, values)


def _family(name: str, kind: str, text: str, labels: Labels, values: Values) -> Family:
    if kind == GAUGE:
        family: Any = GaugeMetricFamily(name, text, labels=labels)
    elif kind == COUNTER:
        family = CounterMetricFamily(name, text, labels=labels)
    else:
        family = HistogramMetricFamily(name, text, labels=labels)
    for label_values, value in values.items():
        if isinstance(value, Histogram):
            family.add_metric(label_values, value.cumulative(), value.total)
        else:
            family.add_metric(label_values, float(value))
    return family  # type: ignore[no-any-return]


def probe_answer(checks: list[tuple[str, str | None]], query: str) -> Answer:
    """The answer to a probe, in the form that etcd and Kubernetes use: `ok`, or a line for each check that failed. With
    ?verbose there is a line for each check. Those that ?exclude=NAME names are left out; a daemon may not have them."""
    asked = parse_qs(query, keep_blank_values=True)
    is_verbose = "verbose" in asked
    checks = [check for check in checks if check[0] not in asked.get("exclude", ())]
    failed = [name for name, problem in checks if problem is not None]
    status = HTTPStatus.SERVICE_UNAVAILABLE if failed else HTTPStatus.OK
    if not failed and not is_verbose:
        return Answer(status, b"ok\n")
    lines = [
        f"[+]{name} ok" if problem is None else f"[-]{name} failed: {problem}"
        for name, problem in checks
        if is_verbose or problem is not None
    ]
    if is_verbose:
        lines.append("not ok" if failed else "ok")
    return Answer(status, "".join(f"{line}\n" for line in lines).encode())
