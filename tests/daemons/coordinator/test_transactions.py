"""Cross-group transactions, tested with raw requests to the production daemons in the simulator.

`test_voting.py` has the tests that are specific to the commit rule, and `test_logged_commits.py` those of old data.
"""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from raftkv.daemons.coordinator import open_transactions
from raftkv.daemons.shardkv.transactions import lock_waits
from raftkv.machines.revisions import ABSENT_MARK
from raftkv.machines.shardkv.transactions.locks import LOCK_MS
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import (
    Aborted,
    BadRequest,
    BadShard,
    Conflict,
    Expired,
    Locked,
    NotLeader,
    RaftKVError,
    Unavailable,
    WrongGroup,
)
from raftkv.protocol.limits import LOCK_WAIT_S_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.transactions import State
from raftkv.sim.cluster import shards_of
from tests.acceptance.rigs import Raw, Task
from tests.daemons.coordinator.rig import TxnClient, TxnRig, check_outcome
from tests.wire import TXN_BEAT, TXN_COMMIT, TXN_DECIDE, TXN_LOCK, TXN_PREPARE, CoordinateOp, ReadOp

pytestmark = pytest.mark.long

BOGUS = 77
"""The gid of a group of coordinators that doesn't exist."""


def error_of(work: Any, client: TxnClient) -> RaftKVError:
    with pytest.raises(RaftKVError) as caught:
        client.do(work)
    return caught.value


# ---- commits


def test_a_commit_over_two_groups_is_applied_in_both() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        txid = client.txid()
        parts = rig.part({one: b"1", two: b"2"})
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        assert client.do(client.values([one, two])) == [b"1", b"2"]
        assert client.do(client.outcome(txid)) is State.COMMITTED
        assert client.do(client.commit(txid, parts)) is State.COMMITTED, "a retry gets the same answer"
        rig.wait_clean(2.0)
        reused = client.do(client.commit(txid, rig.part({one: b"3"})))
        assert reused is State.COMMITTED
        assert client.do(client.values([one, two])) == [b"1", b"2"]
        for key in (one, two):
            shard = shard_of(key, rig.shards)
            state, revision = client.do(client.read(ReadOp.OUTCOME, shard, txid))
            assert (state, revision) == (State.COMMITTED, 1)
            assert client.do(client.read(ReadOp.OUTCOME, shard, client.txid())) is None
            assert client.do(client.read(ReadOp.CHECK, shard, [key])) == [1]
        rig.wait_clean(2.0)
        rig.wait_equal()


def test_a_group_gets_one_request_for_all_its_shards() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        keys = rig.keys(40)
        reached = rig.arm(rig.cluster.serving_groups[0], "group got prepare", lambda process: 0.0, times=100)
        assert client.do(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"v")))) is State.COMMITTED
        assert len(reached) == 1
        assert client.do(client.values(keys)) == [b"v"] * 40


def test_a_stale_read_is_a_conflict() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        client.do(client.clerk.kv.put(one, b"0"))
        parts = rig.part({one: b"1", two: b"2"}, {one: 1, two: ABSENT_MARK})
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED
        again = client.do(client.commit(client.txid(), parts))
        assert isinstance(again, Conflict) and set(again.keys) <= {one, two} and again.keys
        assert client.do(client.values([one, two])) == [b"1", b"2"]
        rig.wait_clean(2.0)


def test_conflicting_transactions_are_atomic() -> None:
    with TxnRig() as rig:
        clients = [TxnClient(rig) for _ in range(6)]
        one, two = rig.keys()
        for turn in range(5):
            tasks = [
                client.clerk.spawn(client.commit(client.txid(), rig.part({one: b"%d" % n, two: b"%d" % n})))
                for n, client in enumerate(clients)
            ]
            rig.finish_all(tasks, 30.0)
            winners = [n for n, task in enumerate(tasks) if task.result is State.COMMITTED]
            assert all(isinstance(task.result, (Conflict, State)) for task in tasks), [t.result for t in tasks]
            values = clients[0].do(clients[0].values([one, two]))
            assert values[0] == values[1]
            assert turn == 0 or winners or values[0] is not None
            rig.wait_clean(5.0)
        rig.wait_equal()


def test_an_invalid_transaction_is_refused_before_it_is_logged() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        good = rig.part({one: b"1", two: b"2"})
        wrong_shard = [[(good[0][0] + 1) % rig.shards, *good[0][1:]]]
        for parts, error in (
            ([], BadRequest),
            (wrong_shard, BadRequest),
            ([[rig.shards, [], []]], BadShard),
            ([[0, [[one]], []]], BadRequest),
        ):
            assert isinstance(client.do(client.commit(client.txid(), parts)), error), parts
        assert isinstance(client.do(client.commit(b"\xff" * 16, good)), BadRequest)
        too_old = make_txid(0, b"entropy!")
        for process in rig.coordinators.processes:
            machine = rig.coordinator_machine(process)
            assert not machine.open and not machine.is_expired(too_old), "the cluster is less than an hour old"
        assert client.do(client.status(client.txid())) is State.UNKNOWN
        assert isinstance(error_of(client.resolve(client.txid(), [rig.shards]), client), BadShard)


def test_any_replica_reports_a_recorded_status_but_other_requests_need_the_leader() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        txid = client.txid()
        client.do(client.commit(txid, rig.part({one: b"1", two: b"2"})))
        leader = rig.leader(rig.coordinators)
        rig.wait_clean(2.0)
        follower = next(process for process in rig.coordinators.processes if process is not leader)
        status = Raw(client.clerk, follower).request(Verb.COORDINATE, [CoordinateOp.STATUS, txid])
        assert isinstance(error_of(status, client), NotLeader), "a commit leaves no record, but a fence does"
        assert client.do(client.resolve(txid, [shard_of(one, rig.shards)])) is State.COMMITTED
        for process in rig.coordinators.processes:
            raw = Raw(client.clerk, process)
            assert client.do(raw.request(Verb.COORDINATE, [CoordinateOp.STATUS, txid])) == [State.COMMITTED]
            if process is not leader:
                for body in (
                    [CoordinateOp.COMMIT, txid, rig.part({one: b"1"})],
                    [CoordinateOp.RESOLVE, txid, [1]],
                    [CoordinateOp.DOUBT, [txid]],
                ):
                    error = error_of(raw.request(Verb.COORDINATE, body), client)
                    assert isinstance(error, NotLeader) and error.leader_address == leader.options.address
            assert isinstance(error_of(raw.request(Verb.COORDINATE, [9]), client), BadRequest)


def test_a_transaction_older_than_the_horizon_is_expired() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        old = client.txid()
        for process in rig.cluster.groups[0].processes:
            process.jump_clock(3_700.0)
        rig.wait_until(
            lambda: all(rig.coordinator_machine(p).is_expired(old) for p in rig.coordinators.processes), "time passes"
        )
        parts = rig.part({one: b"1", two: b"2"})
        assert client.do(client.status(old)) is State.EXPIRED
        assert isinstance(client.do(client.commit(old, parts)), Expired)
        assert isinstance(error_of(client.resolve(old, [part[0] for part in parts]), client), Expired)
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED


# ---- crashes

COORDINATOR_STEPS = (
    "coordinator got a vote",
    "coordinator got all votes",
    "coordinator answered",
    "coordinator got an acknowledgement",
    "coordinator got all acknowledgements",
)
"""At each step the transaction commits even if its leader crashes. Both votes are in flight at the first."""
at_each_step = pytest.mark.parametrize("step", COORDINATOR_STEPS)
GROUP_STEPS = ("group got prepare", "group logged prepare", "group got decision", "group logged decision")


@at_each_step
def test_the_outcome_is_atomic_if_the_coordinator_leader_crashes(step: str) -> None:
    with TxnRig(3) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        reached = rig.crash_at(rig.coordinators, step)
        txid = client.txid()
        result = client.do(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        rig.wait_until(lambda: len(reached) == 1, step, 2.0)
        assert check_outcome(rig, client, txid, keys, result) is State.COMMITTED
        other = dict.fromkeys(rig.keys(prefix=b"other"), b"new")
        assert client.do(client.commit(client.txid(), rig.part(other))) is State.COMMITTED, "later commits succeed"


@at_each_step
def test_the_outcome_is_atomic_if_the_next_leader_crashes_too(step: str) -> None:
    with TxnRig(4) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        reached = rig.crash_at(rig.coordinators, step)
        also = rig.crash_at(rig.coordinators, "coordinator took over")
        txid = client.txid()
        result = client.do(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        rig.wait_until(lambda: len(also) == 1, "a leader took over")
        assert len(reached) == 1
        check_outcome(rig, client, txid, keys, result)


@pytest.mark.parametrize("step", GROUP_STEPS)
def test_the_outcome_is_atomic_if_a_group_leader_crashes(step: str) -> None:
    with TxnRig(5) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        reached = rig.crash_at(rig.cluster.serving_groups[1], step)
        txid = client.txid()
        result = client.do(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        check_outcome(rig, client, txid, keys, result)
        assert len(reached) == 1


def test_no_lock_outlives_its_leader_by_more_than_a_second() -> None:
    """The coordinator leader crashes after it has collected the votes. The second counts from the next election."""
    with TxnRig(6) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        rig.crash_at(rig.coordinators, "coordinator got all votes")
        client.clerk.spawn(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"new"))))
        rig.wait_until(lambda: len(rig.locks_left()) > 4, "it is prepared everywhere")
        rig.wait_until(lambda: rig.coordinators.leader() is None, "the leader is gone")
        rig.wait_until(lambda: rig.coordinators.leader() is not None, "a new leader is elected")
        assert rig.wait_clean() < 1.0


def test_a_group_without_a_majority_aborts_within_the_deadline() -> None:
    with TxnRig(7) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        group = rig.group_of_shard(shard_of(keys[1], rig.shards))
        for process in group.processes[:2]:
            process.kill()
        txid = client.txid()
        task = client.clerk.spawn(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        rig.finish(task, 8.0)
        assert isinstance(task.result, Aborted)
        assert f"group {group.gid} has not voted" in str(task.result)
        assert client.do(client.status(txid)) is State.ABORTED
        rig.start_dead()
        check_outcome(rig, client, txid, keys, task.result)


def test_a_decided_commit_survives_a_power_loss_of_all_coordinators() -> None:
    with TxnRig(8) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        stalled = rig.arm(rig.coordinators, "coordinator got all votes", lambda process: 30.0)
        txid = client.txid()
        task = client.clerk.spawn(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        rig.wait_until(lambda: len(stalled) == 1, "it is decided")
        for process in rig.coordinators.processes:
            process.lose_power()
        rig.sleep(1.0)
        rig.start_dead()
        rig.finish(task, 30.0)
        assert check_outcome(rig, client, txid, keys, task.result) is State.COMMITTED


# ---- resolve


def test_resolving_an_unknown_transaction_aborts_it_permanently() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        parts = rig.part(dict.fromkeys(keys, b"new"))
        shards = [part[0] for part in parts]
        txid = client.txid()
        assert client.do(client.resolve(txid, shards)) is State.ABORTED
        assert isinstance(client.do(client.commit(txid, parts)), Aborted), "it comes too late"
        assert client.do(client.resolve(txid, shards)) is State.ABORTED
        gid = rig.group_of_shard(shards[0]).gid
        one_group = [part for part in parts if part[0] == shards[0]]
        assert isinstance(error_of(client.txn(gid, [TXN_COMMIT, txid, one_group]), client), Aborted)
        check_outcome(rig, client, txid, keys, None)


def test_resolve_finds_a_single_group_commit() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        shard = shard_of(key, rig.shards)
        txid = client.txid()
        command = [TXN_COMMIT, txid, rig.part({key: b"new"})]
        assert client.do(client.txn(rig.group_of_shard(shard).gid, command)) == [0, [[shard, 1]]]
        assert client.do(client.status(txid)) is State.UNKNOWN
        assert client.do(client.resolve(txid, [shard])) is State.COMMITTED
        assert client.do(client.status(txid)) is State.COMMITTED
        rig.wait_clean(2.0)


@pytest.mark.parametrize("step", ["coordinator logged fence", "coordinator got all outcomes", "coordinator answered"])
@pytest.mark.parametrize("committed", [False, True])
def test_resolve_survives_a_leader_crash(step: str, committed: bool) -> None:
    with TxnRig(2) as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        shard = shard_of(key, rig.shards)
        txid = client.txid()
        if committed:
            command = [TXN_COMMIT, txid, rig.part({key: b"new"})]
            client.do(client.txn(rig.group_of_shard(shard).gid, command))
        reached = rig.crash_at(rig.coordinators, step)
        expected = State.COMMITTED if committed else State.ABORTED
        assert client.do(client.resolve(txid, [shard])) is expected
        assert len(reached) == 1
        rig.wait_clean()
        assert client.do(client.status(txid)) is expected


def test_resolve_waits_for_a_commit_in_progress() -> None:
    with TxnRig() as rig:
        client, other = TxnClient(rig), TxnClient(rig)
        keys = rig.keys()
        parts = rig.part(dict.fromkeys(keys, b"new"))
        rig.arm(rig.coordinators, "coordinator got all votes", lambda process: 1.0)
        txid = client.txid()
        tasks: list[Task[Any]] = [client.clerk.spawn(client.commit(txid, parts))]
        rig.sleep(0.2)  # a RESOLVE that arrived before the commit would fence and abort it
        tasks.append(other.clerk.spawn(other.resolve(txid, [part[0] for part in parts])))
        tasks.append(client.clerk.spawn(client.commit(txid, parts)))
        rig.sleep(0.2)
        assert client.do(client.status(txid)) is State.BEGUN
        rig.finish_all(tasks, 5.0)
        assert [task.result for task in tasks] == [State.COMMITTED] * 3
        check_outcome(rig, client, txid, keys, State.COMMITTED)


# ---- locks


def prepare(rig: TxnRig, client: TxnClient, key: bytes, value: bytes = b"prepared") -> tuple[bytes, int]:
    """Prepare a transaction for nonexistent coordinators, so that it stays prepared until the test decides it."""
    gid = rig.group_of_shard(shard_of(key, rig.shards)).gid
    txid = client.txid()
    assert client.do(client.txn(gid, [TXN_PREPARE, txid, BOGUS, 1, rig.part({key: value})])) == [0, 1]
    return txid, gid


def decide(rig: TxnRig, client: TxnClient, key: bytes, txid: bytes, gid: int, commit: bool) -> None:
    states = client.do(client.txn(gid, [TXN_DECIDE, txid, commit, [shard_of(key, rig.shards)]]))
    assert states[1][0][1] == int(commit)


def test_the_age_of_a_stuck_lock_grows() -> None:
    """It also grows while the controllers are down, which is when an operator is likely to look."""
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        txid, gid = prepare(rig, client, key)
        leader = rig.leader(rig.group_of_shard(shard_of(key, rig.shards))).daemon
        assert leader is not None
        ages_ms = []
        rig.wait_until(lambda: leader.status()["locks"][0]["age_ms"] > 0, "it has heard a later time than the txid's")
        rig.end(rig.cluster.groups[0].processes[0], "kill")
        rig.sleep(0.2)  # its last reply may be in flight
        for _ in range(3):
            (held,) = leader.status()["locks"]
            ages_ms.append(held["age_ms"])
            rig.sleep(1.0)
        rig.start_dead()
        assert ages_ms[0] < 2_000
        assert [later - earlier for earlier, later in pairwise(ages_ms)] == pytest.approx([1_000, 1_000], abs=5)
        decide(rig, client, key, txid, gid, commit=False)


def test_plain_operations_wait_for_a_lock_and_see_the_committed_write() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        txid, gid = prepare(rig, client, key)
        readers = [TxnClient(rig) for _ in range(2)]
        reads = [reader.clerk.spawn(reader.values([key])) for reader in readers]
        check = client.clerk.spawn(client.read(ReadOp.CHECK, shard_of(key, rig.shards), [key]))
        scan = client.clerk.spawn(client.read(ReadOp.SCAN, shard_of(key, rig.shards), b"", None, 10, 1000))
        write = client.clerk.spawn(client.clerk.kv.put(key, b"later", if_version=1))
        rig.sleep(0.2)
        assert not any(task.done for task in (*reads, check, scan, write))
        leader = rig.leader(rig.group_of_shard(shard_of(key, rig.shards)))
        assert leader.daemon is not None and leader.daemon.status()["waiting_for_locks"] == 5
        decide(rig, client, key, txid, gid, True)
        rig.finish_all([*reads, check, scan, write], 0.2)
        assert [task.result for task in reads] == [[b"prepared"]] * 2
        assert check.result == [1] and scan.result == [[[key, b"prepared", 1]], False]
        assert write.result == 2
        assert leader.daemon.status()["waiting_for_locks"] == 0


def test_a_single_group_commit_waits_for_the_previous_decision() -> None:
    """After a commit is acknowledged, the client may begin its next transaction before all groups have the decision."""
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        number = shard_of(key, rig.shards)
        writing, reading = rig.part({key: b"1"}), rig.part({}, {key: 2})
        for parts, before_commits in ((writing, True), (reading, False), (writing, None)):
            txid, gid = prepare(rig, client, key)
            task = client.clerk.spawn(client.txn(gid, [TXN_COMMIT, client.txid(), parts]))
            rig.sleep(LOCK_WAIT_S_MAX / 2)
            assert not task.done
            if before_commits is None:
                rig.finish_all([task], LOCK_WAIT_S_MAX + 0.2)
                assert isinstance(task.error, Conflict) and task.error.keys == [key]
            else:
                decide(rig, client, key, txid, gid, before_commits)
                rig.finish(task, 0.2)
                assert task.result == [0, [[number, 2]]]


def test_waiting_writes_resume_in_arrival_order() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        txid, gid = prepare(rig, client, key)
        writers = [TxnClient(rig) for _ in range(5)]
        tasks = []
        for number, writer in enumerate(writers):
            tasks.append(writer.clerk.spawn(writer.clerk.kv.append(key, b"%d" % number)))
            rig.sleep(0.05)
        decide(rig, client, key, txid, gid, False)
        rig.finish_all(tasks, 1.0)
        assert client.do(client.values([key])) == [b"01234"]


def test_a_wait_for_a_lock_times_out_with_locked() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        txid, gid = prepare(rig, client, key)
        leader = rig.leader(rig.group_of_shard(shard_of(key, rig.shards)))
        raw = Raw(client.clerk, leader)
        shard = shard_of(key, rig.shards)
        read = client.clerk.spawn(raw.request(Verb.READ, [1, 0, ReadOp.GET, shard, key]))
        command = raw.command(1, key, b"v", None, timestamp_ms=rig.controllers_machine().cluster_time_ms)
        write = client.clerk.spawn(raw.write(command))
        rig.finish_all([read, write], LOCK_WAIT_S_MAX + 0.2)
        for task in (read, write):
            assert isinstance(task.error, Locked) and task.error.txn == txid
            assert task.ended_s is not None and task.ended_s - task.started_s > LOCK_WAIT_S_MAX - 0.1
        decide(rig, client, key, txid, gid, False)
        assert client.do(raw.write(command)) == [0, 1], "the session has not cached the refusal"


def test_the_number_of_waiting_requests_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_waits, "WAITING_MAX", 3)
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        prepare(rig, client, key)
        raw = Raw(client.clerk, rig.leader(rig.group_of_shard(shard_of(key, rig.shards))))
        client.do(raw.open())
        body = [1, 0, ReadOp.GET, shard_of(key, rig.shards), key]
        tasks = [client.clerk.spawn(raw.request(Verb.READ, body)) for _ in range(5)]
        rig.sleep(0.2)
        assert [task.done for task in tasks] == [False, False, False, True, True]


def test_a_leader_change_refuses_the_waiting_requests() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        group = rig.group_of_shard(shard_of(key, rig.shards))
        prepare(rig, client, key)
        leader = rig.leader(group)
        raw = Raw(client.clerk, leader)
        read = client.clerk.spawn(raw.request(Verb.READ, [1, 0, ReadOp.GET, shard_of(key, rig.shards), key]))
        rig.sleep(0.2)
        assert not read.done
        client.do(raw.request(Verb.TRANSFER, [-1]))
        rig.finish_all([read], 2.0)
        assert isinstance(read.error, Locked)


# ---- explicit locks


def test_an_explicit_lock_expires_when_its_heartbeats_stop() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        shard = shard_of(key, rig.shards)
        gid = rig.group_of_shard(shard).gid
        rig.sleep(50.0)  # the group's cluster time is stale
        txid = client.txid()
        assert client.do(client.txn(gid, [TXN_LOCK, txid, txid, shard, [key]])) == [0, [ABSENT_MARK]]
        assert client.do(client.values([key])) == [None], "plain reads pass"
        for _ in range(8):
            rig.sleep(LOCK_MS / 3_000)
            assert client.do(client.txn(gid, [TXN_BEAT, txid, [shard]]))[0] == 0, "heartbeats extend it"
        began = rig.now
        put = client.clerk.spawn(client.clerk.kv.put(key, b"at last"))
        rig.finish(put, 30.0)
        assert LOCK_MS - 2_000 < 1_000 * (rig.now - began) < LOCK_MS + 6_000
        assert isinstance(error_of(client.txn(gid, [TXN_BEAT, txid, [shard]]), client), Aborted)
        leader = rig.leader(rig.group_of_shard(shard))
        assert shards_of(leader).participants.explicit_locks == 0


def test_a_new_leader_grants_locks_only_once_it_knows_the_cluster_time() -> None:
    """The time in the group's log is stale, so the locks would expire as soon as the leader learned the current one."""
    with TxnRig() as rig:
        client = TxnClient(rig)
        key = rig.keys(1)[0]
        shard = shard_of(key, rig.shards)
        group = rig.group_of_shard(shard)
        rig.sleep(50.0)
        txid = client.txid()
        for process in [rig.leader(group), *rig.cluster.groups[0].processes]:
            process.kill()
        rig.sleep(3.0)
        lock = [TXN_LOCK, txid, txid, shard, [key]]
        assert "locks need the cluster time" in str(error_of(client.txn(group.gid, lock), client))
        rig.start_dead()

        async def until_granted() -> Any:
            while True:
                try:
                    return await client.txn(group.gid, lock)
                except Unavailable:
                    await asyncio.sleep(0.05)

        assert client.do(until_granted()) == [0, [ABSENT_MARK]]
        for _ in range(3):
            rig.sleep(LOCK_MS / 2_500)
            assert client.do(client.txn(group.gid, [TXN_BEAT, txid, [shard]]))[0] == 0


def test_a_younger_transaction_waits_for_a_lock_and_an_older_one_wounds() -> None:
    with TxnRig() as rig:
        client, other = TxnClient(rig), TxnClient(rig)
        key = rig.keys(1)[0]
        shard = shard_of(key, rig.shards)
        gid = rig.group_of_shard(shard).gid
        old, young = client.txid(age_ms=100), client.txid()
        client.do(client.txn(gid, [TXN_LOCK, old, old, shard, [key]]))
        task = other.clerk.spawn(other.txn(gid, [TXN_LOCK, young, young, shard, [key]]))
        rig.sleep(0.2)
        assert not task.done
        client.do(client.txn(gid, [TXN_COMMIT, old, rig.part({key: b"old"})]))
        rig.finish(task, 0.2)
        assert task.result == [0, [1]]
        again = client.txid(age_ms=50)
        assert client.do(client.txn(gid, [TXN_LOCK, again, again, shard, [key]])) == [0, [1]], "it is older: it wounds"
        assert isinstance(error_of(client.txn(gid, [TXN_COMMIT, young, rig.part({key: b"y"})]), client), Aborted)


# ---- migrations


def test_a_group_refuses_commands_for_shards_that_it_does_not_serve() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        gid = rig.group_of_shard(shard_of(one, rig.shards)).gid
        txid = client.txid()
        for command in (
            [TXN_COMMIT, txid, rig.part({one: b"1", two: b"2"})],
            [TXN_PREPARE, txid, 1, 1, rig.part({two: b"2"})],
            [TXN_LOCK, txid, txid, shard_of(two, rig.shards), [two]],
            [TXN_BEAT, txid, [shard_of(two, rig.shards)]],
            [TXN_DECIDE, txid, False, [shard_of(two, rig.shards)]],
        ):
            error = error_of(client.txn(gid, command), client)
            assert isinstance(error, WrongGroup), command
        both = [shard_of(one, rig.shards), shard_of(two, rig.shards)]
        assert client.do(client.txn(gid, [TXN_DECIDE, txid, False, both])) == [0, [[both[0], 0, 0], [both[1], -1, 0]]]
        for bad in ([1, 2], ["x"], [TXN_COMMIT, txid], [99, txid]):
            assert isinstance(error_of(client.txn(gid, bad), client), BadRequest)


def test_a_new_leader_resolves_a_transaction_prepared_in_a_departed_group() -> None:
    """It is resolved where the shards went, or at the group that has left."""
    with TxnRig(12) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        leaving = rig.group_of_shard(shard_of(keys[0], rig.shards)).gid
        stalled = rig.arm(rig.coordinators, "coordinator got all votes", lambda process: 60.0)
        txid = client.txid()
        task = client.clerk.spawn(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        rig.wait_until(lambda: len(stalled) == 1, "all votes are there")
        client.do(client.clerk.controllers.leave([leaving]))
        leader = rig.leader(rig.coordinators)
        leader.kill()
        rig.sleep(0.2)
        rig.start_dead()
        rig.finish(task, 30.0)
        assert check_outcome(rig, client, txid, keys, task.result) is State.COMMITTED


def test_shards_declared_lost_need_not_acknowledge_the_decision() -> None:
    with TxnRig(14) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        stalled = rig.arm(rig.coordinators, "coordinator got all votes", lambda process: 1.0)
        task = client.clerk.spawn(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"new"))))
        rig.wait_until(lambda: len(stalled) == 1, "all votes are there")
        for group in rig.cluster.serving_groups:
            for process in group.processes:
                process.kill()
        rig.finish(task, 5.0)
        assert task.result is State.COMMITTED
        rig.sleep(5.0)
        assert len(rig.locks_left()) == 1, "the leader still drives it"
        gids = [group.gid for group in rig.cluster.serving_groups]
        client.do(client.clerk.controllers.leave(gids, force=True))
        rig.wait_clean(5.0)


def test_coordinators_can_start_before_any_group_has_joined() -> None:
    with TxnRig(13, join=False) as rig:
        client = TxnClient(rig)
        assert isinstance(client.do(client.commit(client.txid(), [[0, [], [[b"k", b"v"]]]])), BadRequest)
        rig.join({group.gid: list(group.addresses.values()) for group in rig.cluster.serving_groups})
        keys = rig.keys()
        assert client.do(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"v")))) is State.COMMITTED


# ---- limits


def test_the_number_of_open_transactions_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(open_transactions, "OPEN_MAX", 2)
    with TxnRig() as rig:
        client = TxnClient(rig)
        rig.arm(rig.coordinators, "coordinator got all votes", lambda process: 1.0, times=100)
        tasks = []
        for number in range(5):
            keys = rig.keys(prefix=b"%d-" % number)
            tasks.append(client.clerk.spawn(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"v")))))
        rig.sleep(0.5)
        leader = rig.leader(rig.coordinators)
        assert leader.daemon is not None and leader.daemon.status()["in_progress"] == 2
        rig.finish_all(tasks, 20.0)
        assert all(task.result is State.COMMITTED for task in tasks), "the others were told to retry"


def test_a_thousand_transactions_leak_no_state_or_tasks() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)

        async def many() -> int:
            committed = 0
            for turn in range(20):
                keys = [rig.keys(prefix=b"%d-%d-" % (turn, n)) for n in range(50)]
                works = [client.commit(client.txid(), rig.part(dict.fromkeys(pair, b"v"))) for pair in keys]
                committed += sum(state is State.COMMITTED for state in await asyncio.gather(*works))
            return committed

        rig.sleep(15.0)  # the tasks of the daemons' start end
        assert client.do(many(), 120.0) == 1000
        rig.wait_clean(3.0)
        leader = rig.leader(rig.coordinators)
        assert leader.daemon is not None
        driver = rig.driver(leader)
        assert driver is not None and not driver.in_progress and not driver._fences._ended
        assert driver._logged.size_bytes == driver._voted.size_bytes == 0
        lasting = ["safe point", "take-over"]
        assert sorted(task.get_name() for task in rig.tasks_of_term()) == lasting
        of_storage = ("disk space", "log-mark", "scrub")
        tasks = [task for task in leader.daemon._tasks._tasks if task.get_name() not in of_storage]
        assert len(tasks) < 4 + len(lasting)


def test_a_leader_that_steps_down_reports_an_unknown_outcome() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        stalled = rig.arm(rig.coordinators, "coordinator got all votes", lambda process: 20.0)
        leader = rig.leader(rig.coordinators)
        raw = Raw(client.clerk, leader)
        body = [CoordinateOp.COMMIT, client.txid(), rig.part(dict.fromkeys(keys, b"new"))]
        task = client.clerk.spawn(raw.request(Verb.COORDINATE, body))
        rig.wait_until(lambda: len(stalled) == 1, "all votes are there")
        client.do(raw.request(Verb.TRANSFER, [-1]))
        rig.finish_all([task], 2.0)
        assert task.error is not None and not task.error.definite and not isinstance(task.error, Unavailable)
        rig.wait_clean()
