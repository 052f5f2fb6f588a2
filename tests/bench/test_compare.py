"""The parts of bench.compare that need no servers: what it sends to etcd, how it reads the loads' output, ratios."""

from __future__ import annotations

import pytest

from bench.compare.loads import (
    Finished,
    check_h2load,
    figures_of,
    grpc_body,
    parse_h2load_log,
    parse_redis_csv,
    share,
)
from bench.compare.measurements import CompareError, Figures, Sample
from bench.compare.table import (
    COMPARISONS,
    Aim,
    Comparison,
    Spread,
    figures_table,
    ratios,
    ratios_table,
    spread,
    verdict,
)

CSV = """\
"test","rps","avg_latency_ms","min_latency_ms","p50_latency_ms","p95_latency_ms","p99_latency_ms","max_latency_ms"
"SET","5760.37","10.301","0.504","8.455","30.015","53.023","71.103"
"""

H2LOAD = """\
finished in 1.90ms, 3166.23 req/s, 730.75KB/s
requests: 6 total, 6 started, 6 done, 6 succeeded, 0 failed, 0 errored, 0 timeout
status codes: 6 2xx, 0 3xx, 0 4xx, 0 5xx
traffic: 1.38KB (1418) total, 36B (36) headers (space savings 84.21%), 924B (924) data
"""


# ---- redis-benchmark


def test_the_csv_of_redis_benchmark() -> None:
    assert parse_redis_csv(CSV, 20_000) == Figures(20_000, 5760.37, 10.301, 8.455, 53.023, 71.103)


def test_a_warning_before_the_csv_is_passed_over() -> None:
    assert parse_redis_csv("WARNING: no CONFIG\n" + CSV, 1).rate == 5760.37


@pytest.mark.parametrize(
    "text",
    ["", CSV.splitlines()[0], CSV + '"GET","1","1","1","1","1","1","1"\n', '"test","rps"\n"SET","5760.37"\n'],
    ids=["nothing", "no test", "two tests", "Redis 6.0"],
)
def test_another_output_of_redis_benchmark_is_an_error(text: str) -> None:
    with pytest.raises(CompareError, match="redis-benchmark printed"):
        parse_redis_csv(text, 1)


# ---- etcd


def test_the_body_of_a_put() -> None:
    assert grpc_body("put", b"key", b"value") == b"\0\0\0\0\x0c" + b"\x0a\x03key" + b"\x12\x05value"


def test_the_body_of_a_get_has_the_key_only() -> None:
    assert grpc_body("get", b"key", b"value") == b"\0\0\0\0\x05" + b"\x0a\x03key"


def test_a_long_value_has_a_length_of_two_bytes() -> None:
    body = grpc_body("put", b"k", b"v" * 300)
    assert body[5:] == b"\x0a\x01k" + b"\x12\xac\x02" + b"v" * 300
    assert int.from_bytes(body[1:5], "big") == len(body) - 5


def test_the_log_of_h2load() -> None:
    assert parse_h2load_log("1796036598040354\t200\t1312\n1796036598040384\t-1\t9\tmore\n") == [
        Finished(1796036598040354, 200, 1312),
        Finished(1796036598040384, -1, 9),
    ]


@pytest.mark.parametrize("text", ["1\t200\n", "1\t200\tx\n"])
def test_another_log_of_h2load_is_an_error(text: str) -> None:
    with pytest.raises(CompareError):
        parse_h2load_log(text)


def test_the_rate_is_from_the_first_start_to_the_last_end() -> None:
    finished = [Finished(2_000, 200, 3_000), Finished(1_000, 200, 1_000), Finished(3_000, 200, 8_000)]
    assert figures_of(finished, 3) == Figures(3, 300.0, 4.0, pytest.approx(3.0, rel=0.004), 8.0, 8.0)


@pytest.mark.parametrize("status, requests", [(500, 1), (-1, 1), (200, 2)])
def test_a_failed_or_missing_request_is_an_error(status: int, requests: int) -> None:
    with pytest.raises(CompareError):
        figures_of([Finished(0, status, 10)], requests)


def test_h2load_succeeded() -> None:
    check_h2load(H2LOAD, "get", 6)


@pytest.mark.parametrize(
    "printed, match",
    [
        (H2LOAD.replace("6 succeeded", "5 succeeded"), "5 of 6"),
        (H2LOAD.replace("924B (924) data", "0B (0) data"), "errors"),
        (H2LOAD.replace("924B (924) data", "599B (599) data"), "errors"),
        ("", "unexpected output"),
    ],
)
def test_an_answer_without_data_is_an_error_whatever_its_status(printed: str, match: str) -> None:
    with pytest.raises(CompareError, match=match):
        check_h2load(printed, "get", 6)


@pytest.mark.parametrize("total, parts", [(64, 1), (64, 4), (10, 3), (3, 3)])
def test_shares_are_about_equal_and_the_whole(total: int, parts: int) -> None:
    shares = [share(total, parts, number) for number in range(parts)]
    assert sum(shares) == total
    assert max(shares) - min(shares) <= 1


# ---- ratios


def sample(system: str, round: int, rate: float, *, connections: int = 64, cpu: float = 0.1) -> Sample:
    return Sample(system, "put", connections, round, 1_000, rate, 1.0, 0.9, rate / 1_000, 5.0, cpu, 0.02)


SAMPLES = [
    sample("raftkv", 1, 9_000), sample("etcd", 1, 3_000),
    sample("etcd", 2, 2_000), sample("raftkv", 2, 8_000),
    sample("raftkv", 3, 10_000), sample("etcd", 3, 4_000), sample("raftkv", 4, 99_000),
]  # fmt: skip
RATE = Comparison("rate", "put", "rate", "raftkv", "etcd", {64: Aim(3, 4), 1: Aim(0.6)})
P99 = Comparison("p99", "put", "p99_ms", "raftkv", "etcd", {64: Aim(0.7, 0.3)}, high_is_good=False)


def test_a_ratio_is_taken_within_a_round() -> None:
    assert ratios(SAMPLES, RATE, 64) == [3.0, 4.0, 2.5]
    assert ratios(SAMPLES, RATE, 1) == []


def test_a_ratio_to_nothing_is_left_out() -> None:
    cpu = Comparison("CPU", "put", "cpu_s_per_1000", "raftkv", "etcd", {})
    assert ratios([sample("raftkv", 1, 1.0), sample("etcd", 1, 1.0, cpu=0.0)], cpu, 64) == []


@pytest.mark.parametrize(
    "comparison, connections, ratio, expected",
    [
        (RATE, 64, 4.0, "≥ 3 met, goal 4 met"),
        (RATE, 64, 3.0, "≥ 3 met, goal 4 missed"),
        (RATE, 64, 2.99, "≥ 3 **missed**, goal 4 missed"),
        (RATE, 1, 0.6, "≥ 0.6 met"),
        (RATE, 256, 9.0, "–"),
        (P99, 64, 0.3, "≤ 0.7 met, goal 0.3 met"),
        (P99, 64, 0.71, "≤ 0.7 **missed**, goal 0.3 missed"),
    ],
)
def test_a_verdict(comparison: Comparison, connections: int, ratio: float, expected: str) -> None:
    assert verdict(comparison, connections, Spread(ratio, ratio, ratio)) == expected


@pytest.mark.parametrize("comparison, low, high", [(RATE, 2.9, 3.0), (P99, 0.7, 0.8)])
def test_rounds_on_both_sides_of_the_bar_are_told(comparison: Comparison, low: float, high: float) -> None:
    assert "(rounds differ)" in verdict(comparison, 64, Spread(low, low, high))


def test_the_tables() -> None:
    (row,) = [line for line in ratios_table(SAMPLES) if "put/s, RaftKV ÷ etcd" in line]
    assert (
        row == "| durable put/s, RaftKV ÷ etcd | 64 | 3.00 | 2.50..4.00 of 3 | ≥ 3 met (rounds differ), goal 4 missed |"
    )
    *_, row = figures_table(SAMPLES, {"raftkv": "RaftKV", "etcd": "etcd", "redis": "Redis"})
    assert row == "| put, 64 | etcd | 3,000 (2,000..4,000) | 1.00 | 0.90 | 3.00 | 0.100 | 0.020 |"


def test_every_bar_has_a_number_of_connections() -> None:
    aims = {
        comparison.title: dict(comparison.aims)
        for comparison in COMPARISONS
        if comparison.aims and comparison.operation in ("put", "get")
    }
    assert [sorted(aim) for aim in aims.values()] == 3 * [[1, 64, 256]] + 3 * [[64, 256]]


def test_spread() -> None:
    assert spread([3.0, 1.0, 2.0]) == Spread(2.0, 1.0, 3.0)
