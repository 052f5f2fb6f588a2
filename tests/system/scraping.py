"""Fetches and parses the HTTP endpoints of real daemons."""

from __future__ import annotations

import urllib.error
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from tests.system.cluster import Process
from tests.waiting import HANG_S

Samples = dict[tuple[str, tuple[tuple[str, str], ...]], float]


def address_of(process: Process) -> str:
    return process.arguments[process.arguments.index("--metrics-listen") + 1]


def fetch(process: Process, path: str) -> tuple[int, str]:
    """Status and body; they come without anything else than HTTP/1.1 being asked for."""
    try:
        with urllib.request.urlopen(f"http://{address_of(process)}{path}", timeout=HANG_S) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def scrape(process: Process) -> Samples:
    """All samples by name and labels."""
    status, text = fetch(process, "/metrics")
    assert status == 200
    families = list(text_string_to_metric_families(text))
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in families
        for sample in family.samples
    }


def total(processes: list[Process], name: str, **labels: str) -> float:
    """The sum of the samples that have the labels."""
    return sum(
        value
        for process in processes
        for (found, its), value in scrape(process).items()
        if found == name and labels.items() <= dict(its).items()
    )
