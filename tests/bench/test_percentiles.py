"""The benchmarks have one implementation of percentiles, in raftkv/bench/histogram.py."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LIBRARY_FUNCTIONS = {"percentile", "quantile", "quantiles"}


def percentiles_in(source: str) -> list[str]:
    """Return the calls of a library's percentile function, and the indexes that are a fraction of something."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in LIBRARY_FUNCTIONS:
            found.append(ast.unparse(node))
        if isinstance(node, ast.Subscript) and not isinstance(node.slice, ast.Slice):
            operators = {type(part.op) for part in ast.walk(node.slice) if isinstance(part, ast.BinOp)}
            if operators & {ast.Mult, ast.Div, ast.FloorDiv}:
                found.append(ast.unparse(node))
    return found


@pytest.mark.long
def test_no_benchmark_computes_percentiles_itself() -> None:
    paths = [ROOT / "raftkv/cli/tools/bench.py", *ROOT.glob("raftkv/bench/*.py"), *ROOT.glob("bench/**/*.py")]
    found = [f"{path}: {code}" for path in paths for code in percentiles_in(path.read_text(encoding="utf-8"))]
    assert found == [], "use Histogram.percentile_ns, or Latency of bench/timeline.py"


@pytest.mark.parametrize(
    "source",
    [
        "ordered[min(len(ordered) - 1, int(len(ordered) * share))]",
        "latencies[int(done * 0.99)]",
        "sorted(times)[len(times) // 2]",
        "statistics.quantiles(times, n=100)",
        "numpy.percentile(times, 99)",
    ],
)
def test_the_usual_implementations_are_found(source: str) -> None:
    assert percentiles_in(source)
