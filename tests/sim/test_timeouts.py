"""Deadlines follow the election timeout, and large transfers time out only without progress."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from raftkv.backup.fetching import Fetcher
from raftkv.backup.instant import take
from raftkv.backup.requests import BackupClient
from raftkv.backup.throttle import Throttle
from raftkv.client.watch.events import Changes
from raftkv.daemons.coordinator.cuts import Cuts
from raftkv.daemons.options import DaemonOptions
from raftkv.protocol import timeouts
from raftkv.protocol.errors import Timeout, Unavailable
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.transport.progress import STALL_S
from raftkv.sim.cluster import redis_address
from raftkv.sim.workloads.redis_user import Gateways
from tests.acceptance.kv_rig import Clerk, Rig
from tests.daemons.coordinator.rig import TxnClient, TxnRig

pytestmark = pytest.mark.long

MIB = 1 << 20


def wan(seed: int = 0, coordinator_groups: int = 1, **options: Any) -> TxnRig:
    """Return a cluster with the longest election timeout."""

    def configure(daemon: DaemonOptions) -> DaemonOptions:
        redis = redis_address(daemon.listen) if daemon.role == "shardkv" else None
        return replace(daemon, election_timeout_ms=5_000, heartbeat_interval_ms=250, redis_listen=redis, **options)

    rig = TxnRig(seed, coordinator_groups=coordinator_groups, daemon_options=configure)
    rig.wait_until(lambda: len(rig.controllers_machine().coordinators) == coordinator_groups, "coordinators", 60)
    return rig


def make_thin(rig: Rig, clerk: Clerk, bytes_per_s: int) -> None:
    for daemon in rig.cluster.daemons:
        rig.network.link(clerk.host, daemon.host).bytes_per_s = bytes_per_s
        rig.network.link(daemon.host, clerk.host).bytes_per_s = bytes_per_s


async def back_up(rig: Rig, clerk: Clerk) -> int:
    """Take a backup, and return its size."""
    async with BackupClient(rig.cluster.controllers, rng=clerk.rng) as client, take(client) as instant:
        fetcher = Fetcher(client, instant, Throttle())
        return sum([len(chunk) for path in instant.manifest.files async for chunk in fetcher.chunks(path)])


# ---- failovers


@pytest.mark.parametrize("fault", ["kill", "lose_power"])
def test_commit_waits_for_a_slow_failover(fault: str) -> None:
    with wan() as rig:
        client, keys = TxnClient(rig), rig.keys()
        parts = rig.part(dict.fromkeys(keys, b"new"))
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED
        rig.wait_clean()
        getattr(rig.leader(rig.group_of_key(keys[0])), fault)()
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED


def test_vote_on_many_shards_gets_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the transaction nor its request may time out: a repeated request would repeat the work."""
    with TxnRig() as rig:
        client, keys = TxnClient(rig), rig.keys()
        parts = rig.part(dict.fromkeys(keys, b"new"))
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED
        rig.wait_clean()
        monkeypatch.setattr(timeouts, "VOTERS_PER_S", 0.25)  # so that two shards count as 8,000
        for group_host, coordinator_host in product(rig.group_of_key(keys[0]).hosts, rig.coordinators.hosts):
            rig.network.link(group_host, coordinator_host).extra_s = 5
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED


def set_during_failover(rig: TxnRig) -> Any:
    key, group = rig.keys()[0], rig.group_of_key(rig.keys()[0])
    leader, clerk = rig.leader(group), rig.clerk()
    gateway = Gateways(lambda: [host for host in group.hosts if host != leader.host], clerk.rng, 60)
    assert clerk.do(gateway.ask(b"SET", key, b"old")) == b"OK"
    leader.kill()
    rig.sleep(0.1)
    return clerk.do(gateway.ask(b"SET", key, b"new"), 60)


def test_redis_command_waits_for_a_slow_failover_with_a_longer_timeout() -> None:
    with wan(redis_timeout_s=25) as rig:
        assert set_during_failover(rig) == b"OK"


def test_default_redis_timeout_ignores_the_election_timeout() -> None:
    with wan() as rig, pytest.raises(Unavailable, match=r"CLUSTERDOWN.* within 4 s"):
        set_during_failover(rig)


# ---- long round trips


def snapshot_of_busy_cluster(rig: TxnRig, round_trip_s: float) -> None:
    rig.network.profile.latency_s = round_trip_s / 2

    async def transfer(clerk: Clerk, keys: list[bytes]) -> None:
        while True:
            async with clerk.kv.transaction() as txn:
                for key in keys:
                    await txn.put(key, b"new")

    async def read(clerk: Clerk) -> None:
        async with clerk.kv.snapshot() as snapshot:
            assert len(await snapshot.get_many(rig.keys(prefix=b"0"))) == 2

    writers = []
    for number in range(4):
        clerk = rig.clerk(30)
        writers.append(clerk.spawn(transfer(clerk, rig.keys(prefix=b"%d" % number))))
        rig.sleep(round_trip_s)
    rig.sleep(10)
    reader = rig.clerk(30)
    reader.do(read(reader), 60)
    rig.sleep(5)
    assert not any(writer.done for writer in writers), "a transaction has failed"


@pytest.mark.parametrize("coordinator_groups", [pytest.param(1, marks=pytest.mark.release), 2])
def test_first_cut_succeeds_at_a_round_trip_of_500_ms(coordinator_groups: int, monkeypatch: pytest.MonkeyPatch) -> None:
    cuts, cut = [], Cuts._cut
    monkeypatch.setattr(Cuts, "_cut", lambda self, tokens: cuts.append(tokens) or cut(self, tokens))
    with wan(coordinator_groups=coordinator_groups) as rig:
        snapshot_of_busy_cluster(rig, 0.5)
    assert len(cuts) == 1


def test_backup_succeeds_at_a_round_trip_of_500_ms() -> None:
    with wan() as rig:
        rig.network.profile.latency_s = 0.25
        clerk = rig.clerk()
        assert clerk.do(back_up(rig, clerk), 120)


# ---- thin links


def test_backup_succeeds_at_10_kb_per_s() -> None:
    with Rig(1, 0) as rig:
        clerk = rig.clerk()
        clerk.do(clerk.kv.put(b"large", clerk.rng.randbytes(MIB)))
        make_thin(rig, clerk, 10_000)
        assert clerk.do(back_up(rig, clerk), 150) > MIB


@pytest.mark.parametrize("request_name", ["put", "get"])
def test_large_value_crosses_a_thin_link_in_one_attempt(request_name: str) -> None:
    with Rig(3, 0) as rig:
        clerk = rig.clerk(30)
        value = clerk.rng.randbytes(MIB)
        clerk.do(clerk.kv.put(b"large", value))
        make_thin(rig, clerk, 150_000)
        retries = clerk.kv._cluster.caller.retries
        clerk.do(clerk.kv.put(b"large", value) if request_name == "put" else clerk.kv.get(b"large"), 60)
        assert clerk.kv._cluster.caller.retries == retries


@pytest.mark.parametrize("neighbour", ["watch", "short timeout"])
def test_large_reply_survives_the_timeouts_of_other_requests(neighbour: str) -> None:
    async def time_out_repeatedly() -> None:
        while neighbour == "short timeout":
            with suppress(Timeout):
                await clerk.kv.with_timeout(1).get(b"small")
        async with clerk.kv.watch(b"small", keep_waiting=True) as watch:
            async for _ in watch:
                pass

    with Rig(3, 0) as rig:
        clerk = rig.clerk(30)
        clerk.do(clerk.kv.put(b"large", clerk.rng.randbytes(MIB)))
        make_thin(rig, clerk, 100_000)
        clerk.spawn(time_out_repeatedly())
        rig.sleep(1)
        assert len(clerk.do(clerk.kv.get(b"large"), 12).value) == MIB


def test_watch_delivers_a_large_change_over_a_thin_link() -> None:
    async def first_changes() -> Changes | None:
        async with clerk.kv.watch(b"large") as watch:
            async for event in watch:
                if isinstance(event, Changes):
                    return event
        return None

    with Rig(3, 0) as rig:
        clerk, writer = rig.clerk(30), rig.clerk(30)
        make_thin(rig, clerk, 100_000)
        watching = clerk.spawn(first_changes())
        rig.sleep(2)
        writer.do(writer.kv.put(b"large", writer.rng.randbytes(MIB)))
        assert rig.finish(watching, 15) is not None


def test_progress_never_extends_the_clients_timeout() -> None:
    with Rig(1, 0) as rig:
        clerk = rig.clerk(5)
        clerk.do(clerk.kv.put(b"large", bytes(MIB)))
        make_thin(rig, clerk, 50_000)
        began_s = rig.now
        with pytest.raises(Timeout, match="within 5 s"):
            clerk.do(clerk.kv.get(b"large"))
        assert rig.now - began_s == pytest.approx(5, abs=0.1)


def test_stalled_transfer_fails_over() -> None:
    with Rig(3, 0) as rig:
        clerk = rig.clerk(60)
        clerk.do(clerk.kv.put(b"large", bytes(MIB)))
        leader = rig.leader()
        rig.network.link(leader.host, clerk.host).bytes_per_s = 50_000
        reading = clerk.spawn(clerk.kv.get(b"large"))
        rig.sleep(3)
        rig.isolate(leader)
        assert len(rig.finish(reading, 2 * STALL_S + 1).value) == MIB
