"""The workloads native and summary of bench.compare: options, setups, tables, and short runs."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path

import pytest

from bench.compare.__main__ import SUMMARY, cells_of, instances, parsed, samples_of, stages, systems_of
from bench.compare.measurements import VARIANTS, Cell, CompareError, Sample, Setup
from bench.compare.native_systems import EtcdNative, RaftKVNative, shuffled_pairs
from bench.compare.sdk_loads import Login, etcd_flags, plan_of
from bench.compare.systems import NotYet
from bench.compare.table import COMPARISONS, ratios_table
from raftkv.bench.plan import Plan
from raftkv.bench.scenarios import World
from raftkv.protocol.errors import Denied, NotAuthenticated
from tests.protocol.certificates import needs_openssl
from tests.waiting import HANG_S

ROOT = Path(__file__).parents[2]


def test_options_define_the_setup() -> None:
    arguments = parsed(
        ["--workloads", "native", "--native-clients", "8", "--keys", "5", "--value-bytes", "7", "--secure"]
    )
    setup = Setup(keys=5, value_bytes=7, secure=True)
    assert cells_of(arguments) == [Cell("native-put", 8, setup=setup), Cell("native-get", 8, setup=setup)]
    assert systems_of(arguments) == [RaftKVNative, EtcdNative]


@pytest.mark.parametrize("option", ["--secure", "--shared", "--value-bytes=7"])
def test_native_options_are_refused_for_other_workloads(option: str) -> None:
    with pytest.raises(CompareError, match="only to the native workloads"):
        cells_of(parsed(["--workloads", "txn,summary", option]))


def test_every_summary_cell_has_a_target() -> None:
    aimed_at = {(comparison.operation, clients) for comparison in COMPARISONS for clients in comparison.aims}
    assert {(cell.operation, cell.clients) for cell in SUMMARY} <= aimed_at


@pytest.mark.long
@needs_openssl
def test_each_cell_runs_on_one_cluster_of_each_system(tmp_path: Path) -> None:
    arguments = parsed(["--workloads", "summary,native", "--shared"])
    grouped = stages(cells_of(arguments))
    assert [len(stage) for stage in grouped] == [3, 1, 2, 2, 2, 2, 2]
    for stage in grouped:
        systems = list(instances(arguments, systems_of(arguments), stage, tmp_path))
        assert [system.name for system in systems] == ["raftkv", "etcd"]
        for cell in stage:
            assert all(system.runs(cell) and getattr(system, "setup", None) == cell.setup for system in systems)


def test_both_loads_get_the_same_setup(tmp_path: Path) -> None:
    (tmp_path / "ca").write_text("PEM")
    setup, login = Setup(keys=5, value_bytes=7, secure=True), Login("me", "secret", str(tmp_path / "ca"))
    cell = Cell("native-get", 3, setup=setup)
    plan = plan_of(("127.0.0.1:9",), cell, setup, 2.0, login)
    assert (plan.scenario, plan.clients, plan.keys, plan.value_bytes, plan.user) == ("get", 3, 5, 7, "me")
    expected = {"-operation=native-get", "-clients=3", "-keys=5", "-value-bytes=7", "-user=me", "-shared=False"}
    assert expected <= set(etcd_flags("127.0.0.1:9", cell, setup, 2.0, login))


def test_the_preload_has_each_key_once() -> None:
    pairs = list(shuffled_pairs(Setup(keys=50, value_bytes=20)))
    assert sorted(key for key, _ in pairs) == [World.key(number) for number in range(50)]
    assert len({value for _, value in pairs if len(value) == 20}) == 50


def sample(system: str, setup: Setup, rate: float) -> Sample:
    return Sample(system, "native-get", 64, 1, 1_000, rate, 3.0, 2.0, 8.0, 9.0, 0.5, 0.25, setup=setup)


SAMPLES = [
    sample(system, setup, rate)
    for setup in (Setup(), *VARIANTS, Setup(shared=True))
    for system, rate in (("raftkv", 1_200), ("etcd", 1_000))
]


def test_each_setup_has_its_own_ratio_and_target() -> None:
    rows = [line.strip("| ").split(" | ") for line in ratios_table(SAMPLES) if "native get/s" in line]
    assert [(clients, aim) for _, clients, _, _, aim in rows] == [
        ("64", "≥ 1.5 **missed**, goal 4 missed"),
        ("64, secure", "≥ 1 met, goal 2 missed"),
        ("64, 16,000-byte values", "≥ 1 met, goal 2 missed"),
        ("64, 2,000,000 keys, 1,000-byte values", "≥ 1 met, goal 2 missed"),
        ("64, shared", "–"),
    ]


def test_setups_are_read_from_json() -> None:
    saved = json.loads(json.dumps([asdict(each) for each in SAMPLES]))
    assert [each.clients for each in samples_of({"samples": saved})] == [each.clients for each in SAMPLES]


def skip_without_etcd() -> None:
    try:
        EtcdNative.check()
    except CompareError as error:
        pytest.skip(str(error))


@pytest.mark.release
@pytest.mark.cluster
@needs_openssl
@pytest.mark.parametrize("options", ["--value-bytes=16000", "--secure --shared"])
def test_a_short_run_measures_both_systems(options: str, tmp_path: Path) -> None:
    skip_without_etcd()
    options += " --workloads native --rounds 1 --seconds 1 --keys 150 --native-clients 3"
    output = tmp_path / "samples.json"
    command = [sys.executable, "-m", "bench.compare", *options.split(), "--data-dir", tmp_path, "-o", output]
    subprocess.run(command, cwd=ROOT, check=True)
    assert [(each.operation, each.system) for each in samples_of(json.loads(output.read_text())) if each.rate] == [
        ("native-put", "raftkv"), ("native-put", "etcd"), ("native-get", "raftkv"), ("native-get", "etcd"),
    ]  # fmt: skip


@pytest.mark.release
@pytest.mark.cluster
@needs_openssl
def test_secure_raftkv_enforces_permissions(tmp_path: Path) -> None:
    system = RaftKVNative(tmp_path, Setup(secure=True))
    try:
        system.start()
        plan = plan_of(system.cluster.controller_addresses, Cell("native-put", 1), system.setup, HANG_S, system.login)

        async def put(plan: Plan, key: bytes) -> None:
            async with plan.client() as kv:
                await kv.put(key, b"x")

        asyncio.run(put(plan, World.key(0)))
        with pytest.raises(Denied):
            asyncio.run(put(plan, b"other"))
        with pytest.raises(NotAuthenticated):
            asyncio.run(put(replace(plan, user=None, password=None), World.key(0)))
    finally:
        system.stop()


@pytest.mark.release
@pytest.mark.cluster
@needs_openssl
def test_secure_etcd_enforces_permissions(tmp_path: Path) -> None:
    skip_without_etcd()
    system = EtcdNative(tmp_path, Setup(secure=True))
    try:
        system.start()
        leader, login = system.settle(), system.login
        assert login is not None
        system.etcdctl_options = ["--cacert", login.ca]
        as_user, key = f"--user={login.user}:{login.password}", World.key(0).decode()
        system.etcdctl([leader], as_user, "put", key, "x")
        with pytest.raises(NotYet, match="permission denied"):
            system.etcdctl([leader], as_user, "put", "other", "x")
        with pytest.raises(NotYet, match="user name is empty"):
            system.etcdctl([leader], "put", key, "x")
    finally:
        system.stop()
