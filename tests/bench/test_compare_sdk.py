"""The transaction and scan workloads of bench.compare, without servers: options, the loads' results, tables."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import asdict

import pytest

from bench.compare.__main__ import cells_of, parsed, samples_of, systems_of, txn_cells
from bench.compare.measurements import Cell, CompareError, Figures, Sample
from bench.compare.sdk_loads import etcd_flags, figures_of_tally, parse_etcd_load, plan_of, setup_of
from bench.compare.table import COMPARISONS, figures_table, ratios_table
from raftkv.bench.plan import Tally


def test_the_default_workload_is_put_get() -> None:
    assert cells_of(parsed(["--connections", "8"])) == [Cell("put", 8), Cell("get", 8)]


def test_the_cells_can_be_chosen() -> None:
    arguments = parsed(["--workloads", "txn,scan", "--txn-cells", "1/0,16/100", "--scan-clients", "4"])
    assert cells_of(arguments) == [Cell("txn", 1, 0), Cell("txn", 16, 100), Cell("scan", 4)]
    assert [system.__name__ for system in systems_of(arguments)] == ["RaftKVSdk", "EtcdSdk"]


def test_transactions_in_one_group_have_the_cells_without_conflicts() -> None:
    cells = cells_of(parsed(["--workloads", "local-txn"]))
    assert cells == [Cell("local-txn", 1, 0), Cell("local-txn", 64, 0)]
    plan = plan_of(("a:1",), cells[0], setup_of(cells[0], 0), 1, None)
    assert (plan.scenario, plan.groups) == ("txn", 1)
    assert "-operation=txn" in etcd_flags("a:1", cells[0], setup_of(cells[0], 0), 1, None)


def test_every_default_transaction_cell_has_a_bar() -> None:
    (rate,) = [each for each in COMPARISONS if (each.operation, each.figure) == ("txn", "rate")]
    assert [cell.clients for cell in parsed([]).txn_cells] == list(rate.aims)


@pytest.mark.parametrize("text", ["", "64", "0/0", "1/101", "1/-1", "1/2/3"])
def test_a_malformed_cell_is_refused(text: str) -> None:
    with pytest.raises(ValueError):
        txn_cells(text)


@pytest.mark.parametrize("workload, match", [("tx", "no such workload"), ("txn", "only raftkv and etcd")])
def test_a_workload_that_cannot_run_is_refused(workload: str, match: str) -> None:
    with pytest.raises(CompareError, match=match):
        systems_of(parsed(["--workloads", workload, "--systems", "redis"]))


def test_the_figures_of_raftkv_bench() -> None:
    tally = Tally(done=1, failed_attempts=3)
    tally.latency.record(2_000_000)
    assert figures_of_tally(tally, 0, 0.5) == Figures(1, 2.0, 2.0, 2.0, 2.0, 2.0, 3)


@pytest.mark.parametrize(
    "tally, cut_off, match",
    [
        (Tally(done=9, errors=Counter(KeyMissing=1)), 0, "KeyMissing"),
        (Tally(done=9, unknown=Counter(OutcomeUnknown=1)), 0, "OutcomeUnknown"),
        (Tally(done=9), 2, "2 did not complete"),
        (Tally(), 0, "0 requests succeeded"),
    ],
)
def test_a_request_that_did_not_succeed_is_an_error(tally: Tally, cut_off: int, match: str) -> None:
    with pytest.raises(CompareError, match=match):
        figures_of_tally(tally, cut_off, 1.0)


def test_the_figures_of_etcd_load() -> None:
    printed = '{"failed_attempts":7,"max_ms":9.5,"mean_ms":2.5,"p50_ms":2,"p99_ms":8,"rate":400,"requests":800}\n'
    assert parse_etcd_load(0, printed, "") == Figures(800, 400, 2.5, 2, 8, 9.5, 7)


@pytest.mark.parametrize(
    "status, printed, match", [(1, "", "no leader"), (0, "", "no figures"), (0, "{}", "no figures")]
)
def test_a_failed_etcd_load_is_an_error(status: int, printed: str, match: str) -> None:
    with pytest.raises(CompareError, match=match):
        parse_etcd_load(status, printed, "etcdserver: no leader\n")


def sample(system: str, operation: str, conflict: int | None, rate: float, p99_ms: float = 8.0) -> Sample:
    return Sample(system, operation, 64, 1, 1_000, rate, 3.0, 2.0, p99_ms, 9.0, 0.5, 0.25, conflict, 250)


SAMPLES = [
    sample("raftkv", "txn", 0, 1_200), sample("etcd", "txn", 0, 1_000),
    sample("raftkv", "txn", 10, 600, p99_ms=4.0), sample("etcd", "txn", 10, 500),
    sample("raftkv", "scan", None, 100), sample("etcd", "scan", None, 400),
]  # fmt: skip


def test_cells_with_equal_clients_have_their_own_ratios_and_bars() -> None:
    assert {
        "| commits/s, RaftKV ÷ etcd | 64/0 | 1.20 | 1.20..1.20 of 1 | ≥ 2 **missed**, goal 3 missed |",
        "| commits/s, RaftKV ÷ etcd | 64/10 | 1.20 | 1.20..1.20 of 1 | ≥ 1.1 met, goal 1.5 missed |",
        "| p99 of a transaction, RaftKV ÷ etcd | 64/10 | 0.50 | 0.50..0.50 of 1 | ≤ 1 met, goal 0.5 met |",
        "| YCSB E requests/s, RaftKV ÷ etcd | 64 | 0.25 | 0.25..0.25 of 1 | ≥ 1 **missed**, goal 1.5 missed |",
    } <= set(ratios_table(SAMPLES))


def test_transactions_add_a_column_of_failed_attempts() -> None:
    lines = list(figures_table(SAMPLES, {"etcd": "etcd"}))
    assert len({line.count("|") for line in lines}) == 1
    assert lines[-2:] == [
        "| txn, 64/10 | etcd | 500 (500..500) | 3.00 | 2.00 | 8.00 | 0.500 | 0.250 | 0.25 |",
        "| scan, 64 | etcd | 400 (400..400) | 3.00 | 2.00 | 8.00 | 0.500 | 0.250 | – |",
    ]


def test_samples_are_read_from_json_with_and_without_the_transaction_fields() -> None:
    saved = json.loads(json.dumps([asdict(each) for each in SAMPLES]))
    assert samples_of({"samples": saved}) == SAMPLES
    del saved[0]["conflict"], saved[0]["failed_attempts"]
    assert samples_of({"samples": saved})[0].clients == 64
