"""Balance and Plan Balance on a simulated cluster."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
from collections.abc import Iterator

import pytest

from raftkv.client.kv import RaftKV
from raftkv.machines.slots import shard_of
from tests.cli.secured import WITH_KEY, Ran, command
from tests.cli.sharded import Sharded, during, sharded, zipf

TAGS = zipf(3, exponent=0.9)


@pytest.mark.long
def test_zipf_sizes_are_balanced_online_and_a_second_run_moves_nothing() -> None:
    pairs = {tag: bytes(int(50_000 * weight)) for tag, weight in TAGS.items()}

    async def write(kv: RaftKV) -> None:
        for number in itertools.count():
            await kv.put(b"w%d" % number, b"v")
            pairs[b"w%d" % number] = b"v"
            await asyncio.sleep(0.02)

    async def read(kv: RaftKV) -> dict[bytes, bytes]:
        return {key: value.value async for key, value in kv.scan(b"")}

    with sharded() as cluster:
        cluster.fill(pairs)
        plan = cluster.json("plan balance --by size")
        assert plan["busiest_before"] > 1.2 and cluster.json("query")["num"] == 1
        ran = cluster.with_kv(lambda kv: during(command("balance --by size -o json", WITH_KEY), write(kv)))
        assert json.loads(ran.out)["config"] == 1 + len(plan["moves"])
        rows = cluster.json("shards --sizes")["shards"]
        totals = [sum(row["bytes"] for row in rows if row["gid"] == gid) for gid in (1, 2, 3, 4)]
        assert max(totals) <= 1.15 * sum(totals) / 4
        assert cluster.json("balance --by size")["moves"] == []
        assert len(pairs) > len(TAGS) + 20 and cluster.with_kv(read).items() >= pairs.items()


@pytest.mark.long
def test_zipf_load_is_balanced_and_a_second_run_moves_nothing() -> None:
    rng, cumulative = random.Random(0), list(itertools.accumulate(TAGS.values()))

    async def read(kv: RaftKV) -> None:
        while True:
            tags = rng.choices(list(TAGS), cum_weights=cumulative, k=500)
            await kv.get_many([b"%b%d" % (tag, number) for number, tag in enumerate(tags)])
            await asyncio.sleep(0.25)

    async def twice() -> list[Ran]:
        return [await command("balance --by load --duration 3 -o json", WITH_KEY) for _ in range(2)]

    with sharded() as cluster:
        first, second = (json.loads(ran.out) for ran in cluster.with_kv(lambda kv: during(twice(), read(kv))))
        owners = cluster.json("query")["shards"]
    totals = [sum(weight for tag, weight in TAGS.items() if owners[shard_of(tag, 32)] == gid) for gid in (1, 2, 3, 4)]
    assert first["busiest_before"] > 1.2 and max(totals) <= 1.15 * sum(totals) / 4
    assert second["moves"] == []


@pytest.fixture
def skewed() -> Iterator[Sharded]:
    """Group 1 has shards 0 and 1 of about 60 kB each, and group 2 two empty ones."""
    with sharded(shards=4, groups=2) as cluster:
        keys = {shard_of(key, 4): key for key in (b"k%02d" % number for number in range(50))}
        cluster.fill({keys[0]: bytes(60_000), keys[1]: bytes(59_000)})
        yield cluster


@pytest.mark.long
def test_balance_prints_its_plan_and_makes_the_moves(skewed: Sharded) -> None:
    planned, made = skewed.ok("plan balance --by size"), skewed.ok("balance --by size")
    summary = "the busiest group from 2.00 to 1.01 times the mean size\n"
    assert planned.endswith(f"\n2 moves would take {summary}")
    assert made == planned.replace("2 moves would take", "OK 2 moves took")
    assert skewed.json("status")["migrations"] == [], "the last release was awaited"
    assert skewed.ok("balance --by size").splitlines() == [
        "key k49 has 60.0 kB, 100% of shard 0 and more than a group's fair share of 59.5 kB; no move can divide it, so "
        "split it into several keys",
        "no moves: the groups are balanced; the busiest group has 1.01 times the mean size",
    ]


def test_an_idle_cluster_moves_nothing_by_load(skewed: Sharded) -> None:
    assert skewed.ok("balance --by load") == "no moves: the cluster is nearly idle (0 requests in 3 s)\n"


@pytest.mark.parametrize("by", ["size", "load"])
def test_a_partial_measurement_is_refused(skewed: Sharded, by: str) -> None:
    skewed.daemons["g2r0"].kill()
    out = "no moves: not all shards could be measured\nPARTIAL: group 2 has no reachable leader (shards 2-3)\n"
    assert skewed.ctl(f"balance --by {by}") == Ran(5, out, "")


def test_a_full_destination_stops_it_before_the_move(skewed: Sharded) -> None:
    media = skewed.daemons["g2r0"].media
    media.capacity_bytes = media.used_bytes() + 10_000_000
    ran = skewed.ctl("balance --by size")
    assert ran.code == 1 and "but the disk of group 2 at g2r0:7000 has 10.0 MB free" in ran.err
    assert skewed.json("query")["num"] == 1


@pytest.mark.long
def test_a_blocked_migration_stops_it(skewed: Sharded) -> None:
    skewed.world.network.cut("g2r0", "g1r0")
    ran = skewed.ctl("balance --by size --timeout 3")
    assert ran.code == 3 and "stopped: no progress for 3 s" in ran.err and "0 of 2 moves finished" in ran.err
    again = skewed.ctl("balance --by size")
    assert again.code == 5 and "PARTIAL: a migration is in progress" in again.out
    assert skewed.json("query")["num"] == 2


@pytest.mark.long
def test_another_change_of_the_map_stops_it(skewed: Sharded) -> None:
    async def interfere() -> None:
        await asyncio.sleep(2)
        await command("move 3 1 --no-wait", WITH_KEY)

    skewed.world.network.cut("g2r0", "g1r0")
    ran = skewed.run(lambda: during(command("balance --by size", WITH_KEY), interfere()))
    assert ran.code == 1 and "another client has changed the shard map (configuration 3)" in ran.err


@pytest.mark.long
def test_ctrl_c_says_that_the_map_is_valid(skewed: Sharded) -> None:
    skewed.world.network.cut("g2r0", "g1r0")
    ran = skewed.ctl("balance --by size", ctrl_c_s=2)
    assert ran.code == 130 and "may still be migrating to group 2; the shard map is valid" in ran.err


def test_usage_errors(skewed: Sharded) -> None:
    for line, message in {
        "balance": "Balance needs --by size or --by load",
        "plan balance 1 --by size": "Plan Balance takes no groups",
        "plan leave 1 --by size": "apply only to Plan Balance",
        "plan leave": "Plan needs more arguments: usage: Plan Join|Leave GROUP …",
        "balance --by size --duration 1": "--duration applies only to --by load",
    }.items():
        ran = skewed.ctl(line)
        assert ran.code == 2 and message in ran.err, ran
