"""A group that is down doesn't affect transactions among the others, and its own are resolved when it returns.

The coordinators' limits are scaled down, so that the clients exceed them within seconds.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable

import msgpack
import pytest

from raftkv.daemons.coordinator import open_transactions, two_phase_commit
from raftkv.daemons.coordinator.two_phase_commit import TwoPhaseCommit
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Aborted, Busy, RaftKVError
from raftkv.protocol.replies.transactions import State
from raftkv.sim.check.history import Status
from raftkv.sim.cluster import Group
from tests.daemons.coordinator.ablations import (
    no_group_is_ever_down,
    parked_requests_are_dropped,
    waiting_transactions_are_unlimited,
)
from tests.daemons.coordinator.random_transactions import ListClient, check
from tests.daemons.coordinator.rig import TxnClient, TxnRig
from tests.patching import is_crash
from tests.seeds import seeds
from tests.wire import CoordinateOp

OPEN_MAX, WAITING_MAX = 24, 16
DETECTED_S = 15.0
"""By then the leader has noticed any kind of outage, and the transactions that were in flight have timed out."""
MEASURED_S = 8.0


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_transactions, "OPEN_MAX", OPEN_MAX)
    monkeypatch.setattr(two_phase_commit, "WAITING_MAX", WAITING_MAX)


def leader_of(rig: TxnRig) -> TwoPhaseCommit:
    driver = rig.driver(rig.leader(rig.coordinators))
    assert driver is not None
    return driver


def take_down(rig: TxnRig, group: Group, how: str) -> None:
    hosts = [process.host for process in group.processes]
    if how == "partition":
        rig.cut(hosts, [host for host in [*rig.cluster.all_hosts, *(k.host for k in rig.clerks)] if host not in hosts])
        return
    for process in group.processes[1:] if how == "no quorum" else group.processes:
        {"pause": process.pause, "power": process.lose_power}.get(how, process.kill)()


def bring_back(rig: TxnRig) -> None:
    rig.heal()
    for process in rig.cluster.daemons:
        process.resume()
    rig.start_dead()


class Insistent(TxnClient):
    """Keeps starting transactions that write a key of the dead group, and read keys that the others use."""

    def __init__(self, rig: TxnRig, shared: list[bytes], gid: int) -> None:
        super().__init__(rig)
        self.shared, self.gid = shared, gid
        self.sent: dict[bytes, tuple[list[bytes], State | None]] = {}
        self.stopping = False

    async def run(self) -> None:
        attempts = []
        while not self.stopping:
            attempts.append(asyncio.create_task(self._attempt()))
            await asyncio.sleep(self.rng.uniform(0.1, 0.3))
        await asyncio.gather(*attempts)

    async def _attempt(self) -> None:
        key, txid = self.rng.choice(self.shared), self.txid()
        found = await self.clerk.kv.get(key)
        keys = self.rig.keys(3, txid.hex().encode())
        keys = [keys[self.gid - 1], keys[self.gid % 3]]
        parts = self.rig.part(dict.fromkeys(keys, b"new"), {key: found.version})
        self.sent[txid] = keys, None
        try:
            await self.coordinate([CoordinateOp.COMMIT, txid, parts])
            self.sent[txid] = keys, State.COMMITTED
        except Aborted:
            self.sent[txid] = keys, State.ABORTED
        except RaftKVError:  # as the SDK does after a timeout
            resolve = [CoordinateOp.RESOLVE, txid, [part[0] for part in parts]]
            await asyncio.gather(self.coordinate(resolve), return_exceptions=True)

    async def check(self) -> None:
        async def one(keys: list[bytes], told: State | None) -> None:
            values = set(await self.values(keys))
            assert len(values) == 1, "half a transaction"
            assert told is None or (told is State.COMMITTED) == (values == {b"new"}), "not what its client was told"

        await asyncio.gather(*(one(*each) for each in self.sent.values()))


def commits_within(rig: TxnRig, clients: list[ListClient], seconds: float) -> int:
    before = [len(client.history) for client in clients]
    rig.sleep(seconds)
    ended = [operation for client, start in zip(clients, before, strict=True) for operation in client.history[start:]]
    return sum(operation.status is Status.OK for operation in ended)


class Writer(ListClient):
    """Appends to both of its keys at a steady pace."""

    async def run(self) -> None:
        while not self.stopping:
            await self.append(self.txid(), self.keys, self.keys)
            await asyncio.sleep(0.2)

    def _timeout_s(self) -> float:
        return 6.0


def run(seed: int, outage_s: float = 0.0) -> None:
    with TxnRig(seed, groups=3, shards=6) as rig:
        rng = rig.rng
        dead = rng.choice(rig.cluster.serving_groups)
        keys = [key for key in rig.keys(6) if rig.group_of_key(key) is not dead]
        writers = [Writer(rig, pair, Counter()) for pair in (keys[:2], keys[2:])]
        for key in keys:
            writers[0].do(writers[0].clerk.kv.put(key, msgpack.packb([])))
        insistent = Insistent(rig, keys, dead.gid)
        tasks = [writer.clerk.spawn(writer.run()) for writer in writers]
        before = commits_within(rig, writers, MEASURED_S / 2) * 2
        take_down(rig, dead, rng.choice(["kill", "power", "pause", "partition", "no quorum"]))
        rig.sleep(3.0 if rng.random() < 0.5 else 0.0)
        if rng.random() < 0.3:  # before any vote is held: one that a new leader has sealed keeps its keys locked
            rig.leader(rig.coordinators).kill()
        tasks.append(insistent.clerk.spawn(insistent.run()))
        rig.sleep(DETECTED_S + outage_s)
        during = commits_within(rig, writers, MEASURED_S)
        assert during >= 0.8 * before, f"the healthy groups committed {during} transactions instead of {before}"
        assert leader_of(rig).in_progress <= WAITING_MAX + 3 * OPEN_MAX, "the leader's memory grows"
        if rng.random() < 0.3:
            rig.leader(rig.coordinators).kill()
        bring_back(rig)
        rig.sleep(1.0)
        for client in (*writers, insistent):
            client.stopping = True
        rig.finish_all(tasks, 60.0)
        rig.wait_clean()
        rig.wait_equal(30.0)
        insistent.do(insistent.check())
        check(rig, writers, keys)


@pytest.mark.release
@seeds(3, 200, quick=False)
def test_healthy_groups_keep_their_rate_while_clients_keep_trying_a_dead_one(seed: int) -> None:
    run(seed)


@pytest.mark.release
def test_an_outage_of_five_minutes() -> None:
    run(1_000, outage_s=300.0)


@pytest.mark.release
@pytest.mark.parametrize(
    ("ablate", "finding"),
    [
        (no_group_is_ever_down, "the healthy groups committed"),
        (waiting_transactions_are_unlimited, "memory grows"),
        (parked_requests_are_dropped, "no lock is left"),
    ],
)
def test_ablation(ablate: Callable[[pytest.MonkeyPatch], None], finding: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ablate(monkeypatch)
    with pytest.raises(AssertionError, match=finding) as noticed:
        for seed in range(6):
            run(seed)
    assert not is_crash(noticed.value)


def commit(rig: TxnRig, client: TxnClient, keys: list[bytes], value: bytes = b"new") -> object:
    return client.do(client.commit(client.txid(), rig.part(dict.fromkeys(keys, value))))


@pytest.mark.long
def test_an_idle_leader_sends_only_health_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    with TxnRig(servers=1) as rig:
        client = TxnClient(rig)
        dead = rig.cluster.serving_groups[1]
        take_down(rig, dead, "kill")
        commits = [
            client.clerk.spawn(client.commit(client.txid(), rig.part(dict.fromkeys(rig.keys(2, b"%d-" % n), b"v"))))
            for n in range(WAITING_MAX)
        ]
        rig.finish_all(commits, 10.0)
        assert {str(task.result) for task in commits} == {str(Aborted(f"group {dead.gid} has not voted within 5 s"))}
        with pytest.raises(Busy, match=f"group {dead.gid} is unavailable"):
            client.do(client.coordinate([CoordinateOp.COMMIT, client.txid(), rig.part(dict.fromkeys(rig.keys(), b""))]))
        asked, ask = [], GroupCalls.ask
        monkeypatch.setattr(GroupCalls, "ask", lambda self, gid, *rest: asked.append(gid) or ask(self, gid, *rest))
        rig.sleep(2.0)
        assert 0 < asked.count(dead.gid) <= 35, "the health check, and perhaps the takeover"
        bring_back(rig)
        rig.wait_clean(5.0)


@pytest.mark.long
def test_a_transaction_locks_no_keys_while_it_waits_for_a_dead_group() -> None:
    with TxnRig(groups=3, servers=1) as rig:
        client = TxnClient(rig)
        first, second, third = rig.keys(3)
        take_down(rig, rig.group_of_key(third), "kill")
        assert isinstance(commit(rig, client, [first, third]), Aborted)
        waiting = client.clerk.spawn(client.commit(client.txid(), rig.part({first: b"late", third: b"late"})))
        rig.sleep(0.5)
        assert commit(rig, client, [first, second]) is State.COMMITTED
        bring_back(rig)
        assert rig.finish(waiting, 5.0) is State.COMMITTED
        assert client.do(client.values([first, second, third])) == [b"late", b"new", b"late"]


@pytest.mark.long
def test_large_transactions_for_a_dead_group_leave_room_for_others(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (open_transactions, two_phase_commit):
        monkeypatch.setattr(module, "OPEN_BYTES_MAX", 10_000)
    with TxnRig(groups=3, servers=1) as rig:
        client = TxnClient(rig)
        first, second, third = rig.keys(3)
        take_down(rig, rig.group_of_key(third), "kill")
        assert isinstance(commit(rig, client, [first, third]), Aborted)
        for _ in range(8):
            client.clerk.spawn(client.commit(client.txid(), rig.part({first: bytes(2_000), third: b""})))
        rig.sleep(0.5)
        began = rig.now
        assert commit(rig, client, [first, second], bytes(2_000)) is State.COMMITTED
        assert rig.now - began < 0.5


@pytest.mark.long
def test_a_shard_is_found_after_its_former_group_has_died() -> None:
    with TxnRig(groups=3, servers=1) as rig:
        client = TxnClient(rig)
        first, second, third = rig.keys(3)
        source, shard = rig.group_of_key(third), shard_of(third, rig.shards)
        client.do(client.clerk.controllers.move(shard, rig.group_of_key(second).gid))
        rig.sleep(3.0)
        leader_of(rig)._leader.locations.redirect(shard, source.gid)  # as a request during the migration does
        take_down(rig, source, "kill")
        assert commit(rig, client, [first, third]) is State.COMMITTED


@pytest.mark.long
def test_a_shard_is_found_if_the_group_that_should_fetch_it_is_dead() -> None:
    with TxnRig(groups=3, servers=1, shards=256) as rig:
        client = TxnClient(rig)
        first, second, third = rig.keys(3)
        target = rig.group_of_key(third)
        take_down(rig, target, "kill")
        client.do(client.clerk.controllers.move(shard_of(second, rig.shards), target.gid))
        rig.sleep(1.0)
        assert commit(rig, client, [first, second]) is State.COMMITTED
