"""One daemon's answers over its life: before it has started, while it serves, when it stops."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from http import HTTPStatus
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftkv.daemons.daemon import Daemon
from raftkv.daemons.environment import Environment
from raftkv.daemons.monitoring.metrics.collector import MetricsServer, _outcome
from raftkv.daemons.monitoring.metrics.exposition import probe_answer
from raftkv.daemons.monitoring.metrics.meters import Meters
from raftkv.daemons.monitoring.metrics.table import METRICS
from raftkv.daemons.options import DaemonOptions
from raftkv.protocol.errors import BY_CODE, NotLeader
from tests.ports import free_port


def names(server: MetricsServer) -> list[str]:
    text = server._metrics("").body.decode()
    return [
        family.name + ("_total" if family.type == "counter" else "")
        for family in text_string_to_metric_families(text)
        if family.name.startswith("raftkv_")
    ]


def test_a_life(tmp_path: Path) -> None:
    async def run() -> None:
        address = f"127.0.0.1:{free_port()}"
        options = DaemonOptions("controller", 0, address, {0: address}, str(tmp_path / "d"))
        meters = Meters(time.perf_counter)
        engine = partial(meters.engine.engine, cache_bytes=1 << 20)
        environment = Environment(meters.disk, engine, pytest.fail, make_client=meters.requests.client)
        server = MetricsServer(options, meters)

        starting = b"[-]started failed: the data directory is being opened\n"
        assert server._readyz("")[:2] == (HTTPStatus.SERVICE_UNAVAILABLE, starting)
        assert server._livez("")[:2] == (HTTPStatus.OK, b"ok\n")
        assert names(server) == ["raftkv_build_info", "raftkv_ready"]

        daemon = await Daemon.open(options, environment, on_built=server.watch)
        while (ready := server._readyz("verbose")).status != HTTPStatus.OK:
            await asyncio.sleep(0.01)
        assert names(server) == [metric.name for metric in METRICS if "controller" in metric.roles]
        assert ready.body == (b"[+]formed ok\n[+]leader ok\n[+]disk ok\n[+]applied ok\n[+]caught_up ok\nok\n")
        assert daemon.replica is not None

        daemon.store.wal._ended = True  # as a failed write leaves it, just before the process ends
        failed = b"[-]store failed: the log has failed\n"
        assert server._livez("")[:2] == (HTTPStatus.SERVICE_UNAVAILABLE, failed)
        daemon.store.wal._ended = False

        await daemon.stop()
        stopping = b"[-]started failed: it is stopping\n"
        assert server._readyz("")[:2] == (HTTPStatus.SERVICE_UNAVAILABLE, stopping)
        assert names(server) == ["raftkv_build_info", "raftkv_ready"]
        assert server._livez("")[:2] == (HTTPStatus.OK, b"ok\n")
        server.close()
        meters.disk.close()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("query", "status", "text"),
    [
        ("", 503, "[-]leader failed: none\n[-]configuration failed: unknown\n"),
        ("exclude=configuration", 503, "[-]leader failed: none\n"),
        ("exclude=configuration&exclude=leader", 200, "ok\n"),
        ("exclude=configuration&exclude=leader&verbose", 200, "[+]disk ok\nok\n"),
        (
            "verbose&exclude=leader&exclude=what-others-have",
            503,
            "[+]disk ok\n[-]configuration failed: unknown\nnot ok\n",
        ),
    ],
)
def test_a_probe_may_leave_checks_out(query: str, status: int, text: str) -> None:
    checks: list[tuple[str, str | None]] = [("leader", "none"), ("disk", None), ("configuration", "unknown")]
    assert probe_answer(checks, query)[:2] == (status, text.encode())


def test_errors_have_names_as_labels() -> None:
    assert _outcome(NotLeader.code) == "not_leader"
    outcomes = [_outcome(code) for code in BY_CODE]
    assert len(set(outcomes)) == len(outcomes)
    assert _outcome(9_999) == "other"


def test_names_are_as_prometheus_wants_them() -> None:
    """Counters end in _total and nothing else does; no name stands there twice."""
    assert len({metric.name for metric in METRICS}) == len(METRICS)
    for metric in METRICS:
        assert metric.name.endswith("_total") == (metric.kind == "counter"), metric.name
        assert metric.name.startswith("raftkv_") and metric.help.endswith(".") and metric.roles
