"""Prints the table of docs/reference/metrics.md: `python scripts/metrics_table.py`.

A test fails if the page's table is out of date.
"""

from __future__ import annotations

import sys

from raftkv.daemons.monitoring.metrics.table import ALL, METRICS, PROCESS_METRICS


def as_markdown() -> str:
    """Return the table of docs/reference/metrics.md."""
    lines = ["| metric | type | labels | daemons | description |", "|---|---|---|---|---|"]
    for metric in (*METRICS, *PROCESS_METRICS):
        roles = "all" if metric.roles == ALL else ", ".join(metric.roles)
        labels = ", ".join(f"`{label}`" for label in metric.labels)
        lines.append(f"| `{metric.name}` | {metric.kind} | {labels} | {roles} | {metric.help} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(as_markdown())
