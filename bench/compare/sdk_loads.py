"""Puts, gets, transactions and scans through each system's own client library: `raftkv bench` and `etcd_load.go`.

Both warm up, and run a closed loop for a fixed time. CPU is counted during that time only. For transactions and scans
they first store the keys. A cell with a `Setup` finds them stored.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import select
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import raftkv
from bench.compare.loads import LOAD_TIMEOUT_S, VALUE_BYTES
from bench.compare.measurements import Cell, CompareError, Figures, Load, Setup, children_cpu_s, cpu_s
from bench.timeline import Latency
from raftkv.bench.plan import BadPlan, Plan, Tally
from raftkv.bench.processes import LoadFailed, Run
from raftkv.bench.report import Report
from raftkv.bench.scenarios import COMMON_KEYS, SCAN_DIGITS, SCAN_PAIRS_MAX, VALUE_POOL_BYTES
from raftkv.protocol.errors import RaftKVError

SCENARIO_OF = {"native-put": "put", "native-get": "get", "txn": "txn", "local-txn": "txn", "scan": "ycsb-e"}
GROUPS = 2
OWN_KEYS = 100
"""Keys of each client in each group; approximate for RaftKV, which hashes keys to groups."""
WARM_UP_S = 1.0
TIMEOUT_S = 60.0
"""For a request with all its attempts, and for storing etcd's keys."""
PACKAGES = Path(os.environ.get("RAFTKV_TEST_COMPILED") or Path(raftkv.__file__).parents[1]).resolve()
"""The folder from which RaftKV's daemons and its load process import `raftkv`."""


class Login(NamedTuple):
    """A user, its password, and the file of the CA that has signed the servers' certificates."""

    user: str
    password: str
    ca: str


def setup_of(cell: Cell, scan_keys: int) -> Setup:
    keys = scan_keys if cell.conflict is None else GROUPS * (COMMON_KEYS + OWN_KEYS * cell.connections)
    return cell.setup or Setup(keys, VALUE_BYTES)


def new_seed() -> int:
    """With a fixed seed, a load would repeat the keys of the previous one, and find them in the servers' caches."""
    return random.getrandbits(30)


async def cpu_during(servers: Sequence[int], load: int, delay_s: float, seconds: float) -> tuple[float, float]:
    """Return the CPU seconds of the servers and of the load process in the `seconds` that begin after `delay_s`."""
    await asyncio.sleep(delay_s)
    servers_s, load_s, ended_s = cpu_s(servers), cpu_s([load]), children_cpu_s()
    await asyncio.sleep(seconds)
    try:
        load_after_s = cpu_s([load])
    except (CompareError, ProcessLookupError):  # it has already exited
        load_after_s = children_cpu_s() - ended_s
    return cpu_s(servers) - servers_s, load_after_s - load_s


# ---- RaftKV


def plan_of(controllers: tuple[str, ...], cell: Cell, setup: Setup, seconds: float, login: Login | None) -> Plan:
    plan = Plan(
        scenario=SCENARIO_OF[cell.operation], controllers=controllers, timeout_s=TIMEOUT_S, clients=cell.connections,
        processes=1, duration_s=seconds, warmup_s=WARM_UP_S, keys=setup.keys, value_bytes=setup.value_bytes,
        conflict=(cell.conflict or 0) / 100, groups=1 if cell.operation == "local-txn" else GROUPS, batch=2,
        rate=None, seed=new_seed(),
    )  # fmt: skip
    if login is None:
        return plan
    tls, tls_data = (None, None, login.ca), ("", "", Path(login.ca).read_text())
    return replace(plan, tls=tls, tls_data=tls_data, user=login.user, password=login.password)


async def raftkv_bench(
    controllers: tuple[str, ...], servers: Sequence[int], cell: Cell, scan_keys: int, seconds: float,
    login: Login | None = None,
) -> Load:  # fmt: skip
    """Load the cluster from one process. Raise CompareError."""
    setup = setup_of(cell, scan_keys)
    plan = plan_of(controllers, cell, setup, seconds, login)
    metering: list[asyncio.Task[tuple[float, float]]] = []

    def on_progress(phase: str, elapsed_s: float, total_s: float, remark: str) -> None:
        if phase == "warming up" and not metering:
            load = run._children[0].pid
            metering.append(asyncio.create_task(cpu_during(servers, load, total_s - elapsed_s, seconds)))

    run = Run(plan, on_progress, preload=cell.setup is None, share_client=setup.shared)
    try:
        # The load process ignores the working directory, and would import whichever raftkv is installed.
        with patch.dict(os.environ, PYTHONPATH=str(PACKAGES)):
            measured = await run.measure()
    except (BadPlan, LoadFailed, RaftKVError) as error:
        raise CompareError(f"raftkv bench: {error}") from error
    return Load(figures_of_tally(Report(measured).total, measured.ending.cut_off, seconds), *await metering[0])


def figures_of_tally(tally: Tally, cut_off: int, seconds: float) -> Figures:
    """Raise CompareError unless all requests succeeded. `cut_off` is the number of requests that never ended."""
    if tally.errors or tally.unknown or cut_off or not tally.done:
        raise CompareError(
            f"raftkv bench: {tally.done} requests succeeded, {cut_off} did not complete, "
            f"errors {dict(tally.errors)}, unknown outcomes {dict(tally.unknown)}"
        )
    return Figures.of(Latency.of_histogram(tally.latency), tally.done / seconds, tally.failed_attempts)


# ---- etcd


def compile_etcd_load(program: Path) -> None:
    """Build the Go source of the same name against Debian's copy of etcd's client. Raise CompareError."""
    ran = subprocess.run(
        ["go", "build", "-o", program, Path(__file__).with_name(f"{program.name}.go")],
        env={**os.environ, "GOPATH": "/usr/share/gocode", "GO111MODULE": "off"},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    if ran.returncode != 0:
        raise CompareError(f"cannot build {program.name}.go, which needs golang-etcd-server-dev: {ran.stderr[-300:]}")


def etcd_flags(address: str, cell: Cell, setup: Setup, seconds: float, login: Login | None) -> list[str]:
    options = {
        "endpoint": address, "operation": cell.operation.removeprefix("local-"), "clients": cell.connections,
        "shared": setup.shared, "conflict": (cell.conflict or 0) / 100, "keys": setup.keys, "common-keys": COMMON_KEYS,
        "scan-pairs": SCAN_PAIRS_MAX, "scan-digits": SCAN_DIGITS, "value-bytes": setup.value_bytes,
        "value-pool-bytes": VALUE_POOL_BYTES, "warm-up": f"{WARM_UP_S}s", "duration": f"{seconds}s",
        "seed": new_seed(), **(login._asdict() if login else {}),
    }  # fmt: skip
    return [f"-{name}={value}" for name, value in options.items()]


def etcd_fill(program: Path, address: str, setup: Setup, login: Login | None) -> None:
    """Store the keys at the member at `address`, and verify their number. Raise CompareError."""
    flags = etcd_flags(address, Cell("fill", 1), setup, 0, login)
    try:
        ran = subprocess.run([program, *flags], capture_output=True, text=True, timeout=LOAD_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        raise CompareError(f"etcd has not stored the keys after {LOAD_TIMEOUT_S:g} s") from None
    if ran.returncode != 0:
        raise CompareError(f"etcd did not store the keys: {ran.stderr.strip()[-300:]}")


def etcd_load(
    program: Path, address: str, servers: Sequence[int], cell: Cell, scan_keys: int, seconds: float,
    login: Login | None = None,
) -> Load:  # fmt: skip
    """Load the member at `address`. Raise CompareError."""
    flags = etcd_flags(address, cell, setup_of(cell, scan_keys), seconds, login)
    with subprocess.Popen([program, *flags], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            if not select.select([process.stdout], [], [], TIMEOUT_S)[0]:
                raise TimeoutError
            process.stdout.readline()  # "ready", or nothing after an error
            used_s = asyncio.run(cpu_during(servers, process.pid, WARM_UP_S, seconds))
            printed, complaint = process.communicate(timeout=TIMEOUT_S)
        except (TimeoutError, subprocess.TimeoutExpired):
            raise CompareError("etcd_load: etcd is not responding") from None
        finally:
            process.kill()
    return Load(parse_etcd_load(process.returncode, printed, complaint), *used_s)


def parse_etcd_load(status: int, printed: str, complaint: str) -> Figures:
    """Return the figures, given the exit status, standard output and standard error. Raise CompareError."""
    if status != 0:
        raise CompareError(f"etcd_load exited with status {status}: {complaint.strip()[-300:]}")
    try:
        return Figures(**json.loads(printed))
    except (ValueError, TypeError):
        raise CompareError(f"etcd_load printed no figures: {printed[-300:]!r}") from None
