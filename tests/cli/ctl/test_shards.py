"""Shards on a simulated cluster, and the rates and findings that it reports."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from typing import Any

import pytest

from raftkv.cli.ctl.shards.command import SHARDS
from raftkv.cli.ctl.shards.report import ShardReport, ShardRow, size_causes
from raftkv.cli.output.forms import width_of
from raftkv.client.admin.controllers import Controllers
from raftkv.client.admin.inspection import inspect
from raftkv.client.admin.shard_load import ShardLoad, loads_between
from raftkv.client.admin.shard_sizes import KeySize, ShardSize, TagSize
from raftkv.client.kv import RaftKV
from raftkv.daemons.monitoring.inspection import census, sizes
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.requests.inspection import InspectSizes
from tests.cli.secured import CONTROLLERS, WITH_KEY, command
from tests.cli.sharded import during, sharded

PAIRS = {b"key%d" % number: bytes(number) for number in range(200)}
BYTES = [sum(len(key) + len(value) for key, value in PAIRS.items() if shard_of(key, 4) == shard) for shard in range(4)]


@pytest.fixture
def slow_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    """A step takes one row and 50 ms, so a shard of PAIRS takes many pages."""
    monkeypatch.setattr(census, "STEP_BYTES", 1)
    monkeypatch.setattr(sizes, "REST_S", 0.05)


@pytest.mark.long
def test_rates_are_counted_for_each_shard() -> None:
    async def work(kv: RaftKV) -> None:
        await asyncio.sleep(1)
        for _ in range(10):
            await kv.put("a", "v")
            await kv.get("a")
            await kv.get("a")

    with sharded(shards=4, groups=2, replicas=3) as cluster:
        ran = cluster.with_kv(lambda kv: during(command("shards --duration 5", WITH_KEY), work(kv)))
    assert ran.out.splitlines()[:10] == [
        "SHARD  GROUP  READS/S  WRITES/S",
        "0      1      0        0",
        "1      1      0        0",
        "2      2      0        0",
        "3      2      4.0      2.0",
        "",
        "GROUP  SHARDS  READS/S  WRITES/S",
        "1      2       0        0",
        "2      2       4.0      2.0",
    ]


def test_reads_of_all_replicas_are_added_and_restarts_are_ignored() -> None:
    def status(state: str, uptime_s: float, reads: int, writes: int) -> Any:
        return {"gid": 1, "state": state, "pid": 1, "uptime_s": uptime_s, "load": [[7, reads, writes]]}

    before = {"a": status("leader", 5, 10, 10), "b": status("follower", 5, 90, 10), "c": status("follower", 5, 0, 0)}
    after = {"a": status("leader", 7, 30, 18), "b": status("follower", 7, 6, 2), "c": status("follower", 1, 99, 99)}
    assert loads_between(before, after) == {7: ShardLoad(13, 4)}
    assert loads_between({**before, "a": None}, after) == {}


@pytest.mark.long
@pytest.mark.parametrize("fault", ["move 0 2", "leave 1", "restart"])
@pytest.mark.usefixtures("slow_scans")
def test_sizes_are_exact_across_migrations_and_restarts(fault: str) -> None:
    async def disturb() -> None:
        await asyncio.sleep(1.5)
        if fault != "restart":
            await command(fault, WITH_KEY)

    with sharded(shards=4, groups=2) as cluster:
        cluster.fill(PAIRS)
        if fault == "restart":
            cluster.world.scheduler.after(1.5, cluster.daemons["g1r0"].kill)
            cluster.world.scheduler.after(1.6, cluster.daemons["g1r0"].start)
        ran = cluster.run(lambda: during(command("shards --sizes -o json", WITH_KEY), disturb()))
    shown = json.loads(ran.out)
    assert [row["bytes"] for row in shown["shards"]] == BYTES and sum(row["keys"] for row in shown["shards"]) == 200
    assert [each["key"] for each in shown["largest_keys"]] == [f"key{number}" for number in range(199, 189, -1)]


@pytest.mark.long
def test_a_follower_is_scanned(monkeypatch: pytest.MonkeyPatch) -> None:
    scanned, step = [], census.Census.step
    monkeypatch.setattr(census.Census, "step", lambda self, rows, cold: (scanned.append(rows), step(self, rows, cold)))
    with sharded(shards=1, groups=1, replicas=3) as cluster:
        cluster.ok("shards --sizes")
        replicas = [cluster.daemons[f"g1r{number}"].daemon.replica for number in range(3)]
        assert [replica.is_leader for replica in replicas if replica.store.engine in scanned] == [False]


@pytest.mark.long
def test_a_dead_group_gives_a_marked_partial_answer() -> None:
    with sharded(shards=4, groups=2) as cluster:
        cluster.fill(PAIRS)
        cluster.daemons["g2r0"].kill()
        ran, shown = cluster.ctl("shards --sizes"), json.loads(cluster.ctl("shards --sizes -o json").out)
    assert (ran.code, ran.out.splitlines()[-1]) == (5, "PARTIAL: group 2 has no reachable leader (shards 2-3)")
    assert [row["bytes"] for row in shown["shards"]] == [*BYTES[:2], None, None]


@pytest.mark.long
def test_names_are_shown_only_to_users_who_may_read_them() -> None:
    with sharded(shards=1, groups=1) as cluster:
        cluster.fill({b"open/{tag}": bytes(9), b"secret/{tag}": bytes(99)})
        some, every = cluster.user("some", "monitor", "read open/"), cluster.user("every", "monitor", "read")
        reader = cluster.user("reader", "read")
        cluster.user("root", "admin")
        cluster.ok("auth on")
        for login, tag, keys in ((some, None, [None, "open/{tag}"]), (every, "tag", ["secret/{tag}", "open/{tag}"])):
            shown = cluster.json("shards --sizes", login)
            assert shown["shards"][0]["largest_tag"] == {"tag": tag, "keys": 2, "bytes": 130, "exact": True}
            assert [each["key"] for each in shown["largest_keys"]] == keys
        assert cluster.ok("shards --sizes", some).count("(hidden)") == 2
        assert cluster.ctl("shards --sizes", reader).code == 1


@pytest.mark.usefixtures("slow_scans")
def test_bad_and_excess_requests_are_refused() -> None:
    async def ask(*arguments: Any) -> str:
        async with Controllers(CONTROLLERS, **WITH_KEY) as client:
            try:
                await inspect(client, "g1r0:7000", InspectSizes(*arguments), timeout_s=5)
            except RaftKVError as error:
                return type(error).__name__
            return "ok"

    async def main() -> list[str]:
        bad = [await ask(*each) for each in ([0], [0, -1, 0], [[], 0, 0], [0, 5, 0], [9, 0, 0], [0, 0, 1 << 60])]
        return bad + sorted(await asyncio.gather(*(ask(0, 0, 0) for _ in range(5))))

    with sharded(shards=1, groups=1) as cluster:
        cluster.fill(PAIRS)
        assert cluster.run(main) == [*["BadRequest"] * 3, *["Unavailable"] * 3, "Busy", *["ok"] * 4]


def test_the_cause_of_a_large_shard_is_named() -> None:
    def causes(size: ShardSize) -> list[str]:
        return list(size_causes({0: size, **dict.fromkeys(range(1, 16), ShardSize(9, 100_000, None, None))}, 2))

    key, tag = KeySize(b"{q}\x1b", 400_000, 0), TagSize(b"q", 3, 410_000, True)
    assert causes(ShardSize(9, 500_000, tag, key)) == ['key "{q}\\x1b" has 400.0 kB, 80% of shard 0']
    assert causes(ShardSize(9, 500_000, tag, None)) == ["hash tag {q} has 410.0 kB, 82% of shard 0"]
    assert causes(ShardSize(9, 4_500_000, tag, key)) == [
        "shard 0 alone has 4.5 MB, more than a group's fair share of 3.0 MB"
    ]
    assert causes(ShardSize(9, 110_000, None, key._replace(size_bytes=100_000))) == []


def test_long_names_fit_80_columns() -> None:
    name = "鍵\n".encode() * 2000
    size = ShardSize(123_456_789, 10**11, TagSize(name, 5, 10**11, True), KeySize(name, 10**6, 0))
    rows = [ShardRow(0, 1, ShardLoad(1e6, 1e6), size), ShardRow(1, 2, ShardLoad(0, 0), ShardSize(0, 0, None, None))]
    lines = SHARDS.forms.lines(ShardReport(1, [1, 2], 1, rows, [size.key]), "table", columns=80)
    assert max(width_of(line) for each in lines for line in each.decode().split("\n")) <= 80


def test_an_existing_cluster_ignores_the_shard_count_of_the_templates() -> None:
    with sharded(shards=4, groups=1) as cluster:
        controller = cluster.daemons["c0"]
        controller.kill()
        controller.options = replace(controller.options, shards=32)
        controller.start()
        assert len(cluster.json("shards")["shards"]) == 4
