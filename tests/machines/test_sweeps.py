"""Which rows a sweep examines at each cluster version, and how it continues after its limit."""

from __future__ import annotations

import pytest

from raftkv.machines import sweeps
from raftkv.machines.rows import OUTCOME_CURSOR_KEY
from raftkv.machines.txids import make_txid, txid_ms
from raftkv.storage.engine import Overlay
from tests.machines.support import DictEngine

PREFIXES = [b"x", b"y"]
HORIZON_MS = 3


@pytest.fixture
def engine(monkeypatch: pytest.MonkeyPatch) -> DictEngine:
    """Each prefix has txids of the times 0 to 5, and a sweep examines four rows."""
    monkeypatch.setattr(sweeps, "SWEEP_ROWS_MAX", 4)
    return DictEngine({prefix + make_txid(ms, bytes(8)): prefix for prefix in PREFIXES for ms in range(6)})


def one_pass(
    engine: DictEngine, cluster_version: int, horizon_ms: int = HORIZON_MS, *, keep: bool = False
) -> list[str]:
    """Sweep until nothing is pending. Return the rows that each sweep examined, as prefix and time."""
    examined: list[list[str]] = []

    def is_garbage(txid: bytes, row: bytes) -> bool:
        examined[-1].append(f"{row.decode()}{txid_ms(txid)}")
        return not keep and txid_ms(txid) < horizon_ms

    is_pending = True
    while is_pending:
        examined.append([])
        view = Overlay(engine)
        is_pending = sweeps.sweep(view, PREFIXES, horizon_ms, cluster_version, is_garbage)
        engine.write(view.changes)
        assert is_pending == (OUTCOME_CURSOR_KEY in engine.rows)
    return [" ".join(rows) for rows in examined]


@pytest.mark.parametrize("cluster_version", [0, 1])
def test_below_cluster_version_2_all_rows_are_examined(engine: DictEngine, cluster_version: int) -> None:
    assert one_pass(engine, cluster_version) == ["x0 x1 x2 x3", "x4 x5 y0 y1", "y2 y3 y4 y5"]
    assert one_pass(engine, cluster_version) == ["x3 x4 x5 y3", "y4 y5"]


def test_at_cluster_version_2_young_rows_are_not_examined(engine: DictEngine) -> None:
    assert one_pass(engine, 2) == ["x0 x1 x2 y0", "y1 y2"]
    assert len(engine.rows) == 6
    assert one_pass(engine, 2) == [""]


def test_old_rows_that_are_kept_do_not_hold_up_a_pass(engine: DictEngine) -> None:
    for _ in range(2):
        assert one_pass(engine, 2, keep=True) == ["x0 x1 x2 y0", "y1 y2"]


def test_a_cursor_among_young_rows_survives_the_upgrade(engine: DictEngine) -> None:
    engine.rows[OUTCOME_CURSOR_KEY] = b"x" + make_txid(4, bytes(8))
    assert one_pass(engine, 2) == ["y0 y1 y2"]
    assert one_pass(engine, 2) == ["x0 x1 x2"]


def test_nothing_is_old_in_the_first_hour(engine: DictEngine) -> None:
    assert one_pass(engine, 2, horizon_ms=-1) == [""]
