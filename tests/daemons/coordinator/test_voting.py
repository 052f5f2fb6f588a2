"""The commit rule, simulated: a transaction commits once all its shards have logged a yes."""

from __future__ import annotations

import gc
from dataclasses import replace
from typing import Any, NamedTuple

import msgpack
import pytest

from raftkv.daemons.coordinator import safe_point, term
from raftkv.daemons.coordinator.broadcasts import Broadcast
from raftkv.daemons.coordinator.open_transactions import OpenTransaction
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.daemons.remote import map_follower
from raftkv.daemons.shardkv.transactions import decisions
from raftkv.machines import coordinator, sweeps
from raftkv.machines.rows import KIND_OUTCOME
from raftkv.machines.shardkv.transactions import participants
from raftkv.machines.shardkv.transactions.participants import VOTED
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Aborted, Conflict, Expired
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.messages import Verb
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.timeouts import VOTES_S_MIN
from raftkv.raft.entry import EntryKind
from raftkv.sim.cluster import COORDINATORS_GID, Group, shards_of
from raftkv.sim.process import DaemonProcess
from tests.acceptance.rigs import Raw
from tests.daemons.coordinator.rig import Part, TxnClient, TxnRig, check_outcome, kill
from tests.wire import TXN_DECIDE, TXN_VOTE, CoordinateOp

FOREVER_S = 1e6


def new_txn(rig: TxnRig, client: TxnClient, prefix: bytes = b"k") -> tuple[bytes, list[bytes], list[Part]]:
    """Return a new txid, a key of each group, and the parts that write to them."""
    keys = rig.keys(prefix=prefix)
    return client.txid(), keys, rig.part(dict.fromkeys(keys, b"new"))


def warm_client(rig: TxnRig) -> TxnClient:
    """Return a client that has committed once, so that it and the coordinators know all leaders."""
    client = TxnClient(rig)
    txid, _, parts = new_txn(rig, client, b"warm")
    assert client.do(client.commit(txid, parts)) is State.COMMITTED
    rig.wait_clean()
    return client


def stall(rig: TxnRig, step: str, stall_s: float = FOREVER_S, times: int = 1) -> list[str]:
    return rig.arm(rig.coordinators, step, lambda process: stall_s, times)


def locks_at(rig: TxnRig, group: Group) -> int:
    return len(shards_of(rig.leader(group)).participants.in_doubt())


@pytest.mark.long
def test_ages_in_status_ignore_the_age_of_the_timestamps() -> None:
    """The timestamp in a txid may be minutes old, and the cluster time in a group's log up to a minute."""
    with TxnRig() as rig:
        client = warm_client(rig)
        rig.sleep(20)
        _, _, parts = new_txn(rig, client)
        voter, paused = rig.cluster.serving_groups
        for process in paused.processes:
            rig.end(process, "pause")
        task = client.clerk.spawn(client.commit(client.txid(age_ms=15_000), parts))
        rig.sleep(2.0)
        (txn,) = rig.leader(rig.coordinators).daemon.status()["transactions"]
        (held,) = rig.leader(voter).daemon.status()["locks"]
        assert [txn["age_ms"], held["age_ms"]] == pytest.approx([2_000, 2_000], abs=100)
        for process in paused.processes:
            rig.revive(process)
        rig.finish(task, 10.0)


# ---- rounds of consensus


class Round(NamedTuple):
    """One log entry: when its leader appended it, and when it knew it to be committed."""

    group: Group
    commands: list[list[Any]]
    appended_s: float
    committed_s: float


class Rounds:
    """Records in `done` the entries with commands that the present leaders append and commit from now on."""

    def __init__(self, rig: TxnRig) -> None:
        self.done: list[Round] = []
        self._rig = rig
        for group in (*rig.cluster.serving_groups, rig.coordinators):
            self._watch(group, rig.leader(group))

    def _watch(self, group: Group, leader: DaemonProcess) -> None:
        assert leader.daemon is not None and leader.daemon.replica is not None
        raft, check = leader.daemon.replica.raft, leader.after_turn
        seen = raft.last_index
        in_flight: dict[int, tuple[list[list[Any]], float]] = {}

        def after_turn(process: DaemonProcess) -> None:
            nonlocal seen
            check(process)
            while seen < raft.last_index:
                seen += 1
                entry = raft.entries_from(seen, 1)[0]
                if entry.kind == EntryKind.COMMANDS:
                    in_flight[seen] = (msgpack.unpackb(entry.data), self._rig.now)
            for index in [index for index in in_flight if index <= raft.commit_index]:
                self.done.append(Round(group, *in_flight.pop(index), self._rig.now))

        leader.after_turn = after_turn

    def operations(self, group: Group) -> list[list[int]]:
        """Return the numbers of the commands in each of the group's entries."""
        return [[command[0] for command in entry.commands] for entry in self.done if entry.group is group]


def in_sequence(entries: list[Round]) -> int:
    """Return the length of the longest chain of entries of which each was appended after the last was committed."""
    count, free_s = 0, 0.0
    for entry in sorted(entries, key=lambda entry: entry.committed_s):
        if entry.appended_s >= free_s:
            count, free_s = count + 1, entry.committed_s
    return count


@pytest.mark.long
@pytest.mark.parametrize("groups", [2, 3])
def test_a_client_waits_for_one_round_of_consensus(groups: int) -> None:
    with TxnRig(groups=groups) as rig:
        client = TxnClient(rig)
        keys = rig.keys(2 * groups)
        parts = rig.part(dict.fromkeys(keys, b"new"))
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED  # it finds the leaders
        rig.sleep(0.5)
        for process in rig.cluster.daemons:  # a round takes much longer than a message
            process.media.profile = replace(process.media.profile, sync_s=0.02)
        rounds = Rounds(rig)
        txid = client.txid()
        task = client.clerk.spawn(client.commit(txid, parts))
        assert rig.finish(task, 1.0) is State.COMMITTED
        awaited = list(rounds.done)
        assert all(command[1] == txid for entry in awaited for command in entry.commands)
        for group in rig.cluster.serving_groups:
            assert rounds.operations(group) == [[TXN_VOTE]]
        assert in_sequence(awaited) == 1
        rig.wait_clean()
        assert rounds.operations(rig.coordinators) == [], "the coordinators log nothing afterwards either"
        assert all(rounds.operations(group) == [[TXN_VOTE], [TXN_DECIDE]] for group in rig.cluster.serving_groups)


@pytest.mark.long
def test_concurrent_commits_share_entries() -> None:
    with TxnRig() as rig:
        client = warm_client(rig)
        txns = [new_txn(rig, client, b"%d-" % number) for number in range(64)]
        rounds = Rounds(rig)
        tasks = [client.clerk.spawn(client.commit(txid, parts)) for txid, _, parts in txns]
        rig.finish_all(tasks, 1.0)
        assert [task.result for task in tasks] == [State.COMMITTED] * 64
        rig.wait_clean()
        for group in rig.cluster.serving_groups:
            entries = rounds.operations(group)
            assert sorted(number for entry in entries for number in entry) == sorted([TXN_VOTE, TXN_DECIDE] * 64)
            assert len(entries) <= 8


@pytest.mark.long
def test_a_decision_shares_the_next_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decisions, "DELAY_S", 0.5)
    with TxnRig() as rig:
        client = warm_client(rig)
        rounds = Rounds(rig)
        for prefix in (b"a", b"b", b"c"):
            txid, _, parts = new_txn(rig, client, prefix)
            assert client.do(client.commit(txid, parts)) is State.COMMITTED
            rig.sleep(0.1)
        assert rig.wait_clean() < 0.5, "the last one has an entry of its own after the delay"
        for group in rig.cluster.serving_groups:
            assert rounds.operations(group) == [[TXN_VOTE], *[[TXN_DECIDE, TXN_VOTE]] * 2, [TXN_DECIDE]]


@pytest.mark.long
@pytest.mark.parametrize("first", ["read", "decision"])
def test_a_deferred_decision_does_not_delay_a_read(first: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decisions, "DELAY_S", 0.5)
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        client.do(client.values(keys))
        stall(rig, "coordinator answered", 0.1)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        decided_s = rig.now + 0.1
        rig.sleep(0.0 if first == "read" else 0.15)
        assert client.do(client.values(keys)) == [b"new"] * 2
        assert rig.now < decided_s + 0.1


# ---- status


@pytest.mark.long
@pytest.mark.parametrize("then", ["nothing", "the leader dies", "the leader dies and the commit is retried"])
def test_status_is_never_pending_after_an_acknowledged_commit(then: str) -> None:
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        stall(rig, "coordinator answered", 2.0)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        if then != "nothing":
            stall(rig, "coordinator got all outcomes", 1.0)
            stall(rig, "coordinator got all votes", 1.0)
            if "retried" in then:  # the retry reaches the next leader before that one has found the votes
                for group in rig.cluster.serving_groups:
                    rig.cut(rig.coordinators.hosts, group.hosts)
            rig.leader(rig.coordinators).kill()
        if "retried" in then:
            client.clerk.spawn(client.commit(txid, parts))
            rig.wait_until(lambda: any(" drives " in left for left in rig.locks_left()), "retry")
            rig.heal()
        tasks = []
        while rig.locks_left():
            tasks.append(client.clerk.spawn(client.outcome(txid)))
            rig.sleep(0.2)
            assert len(tasks) < 50
        rig.finish_all(tasks, 10.0)
        assert len(tasks) >= 5 and {task.result for task in tasks} == {State.COMMITTED}
        rig.start_dead()
        check_outcome(rig, client, txid, keys, State.COMMITTED)


@pytest.mark.long
def test_status_is_not_pending_while_an_acknowledged_commit_is_resolved() -> None:
    """The coordinators have no record of the commit, so they log a fence as for a transaction that never began."""
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, _, parts = new_txn(rig, client)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        rig.wait_clean()
        fenced = stall(rig, "coordinator logged fence", 1.0)
        client.clerk.spawn(client.clerk.kv.resolve_txn(txid))
        rig.wait_until(lambda: bool(fenced), "fence")
        assert client.do(client.outcome(txid)) is State.COMMITTED


# ---- aborts


@pytest.mark.long
def test_votes_are_withdrawn_if_another_group_is_down() -> None:
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        healthy, down = map(rig.group_of_key, keys)
        kill(down)
        task = client.clerk.spawn(client.commit(txid, parts))
        rig.sleep(VOTES_S_MIN - 0.1)
        assert not task.done and locks_at(rig, healthy) == 1, "asking for recovery meanwhile changes nothing"
        assert client.do(client.outcome(txid)) is State.BEGUN
        result = rig.finish(task, 0.2)
        assert isinstance(result, Aborted) and f"group {down.gid} has not voted within 5 s" in str(result)
        assert locks_at(rig, healthy) == 0
        assert client.do(client.outcome(txid)) is State.ABORTED
        client.do(client.clerk.kv.put(keys[0], b"free"), 0.1)
        client.do(client.clerk.kv.delete(keys[0]))
        rig.start_dead()
        assert check_outcome(rig, client, txid, keys, result) is State.ABORTED


@pytest.mark.long
def test_a_no_vote_is_final_even_after_the_conflict_and_the_leader_are_gone() -> None:
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, _ = new_txn(rig, client)
        parts = rig.part(dict.fromkeys(keys, b"new"), {keys[0]: 1})
        stall(rig, "coordinator answered")
        assert isinstance(client.do(client.commit(txid, parts)), Conflict)
        assert client.do(client.clerk.kv.put(keys[0], b"other")) == 1
        rig.leader(rig.coordinators).kill()
        assert isinstance(client.do(client.commit(txid, parts)), Aborted)
        rig.wait_clean()
        assert client.do(client.values(keys)) == [b"other", None]


@pytest.mark.long
@pytest.mark.parametrize("late", ["answer", "request"])
def test_a_deposed_leader_agrees_with_its_successor(late: str) -> None:
    """The old leader is never told that it has been replaced, as if it were paused, and keeps counting votes.

    If only a group's answer is late, the successor finds all votes. If the request is, the successor arrives first.
    """
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        old = rig.leader(rig.coordinators)
        step = "group logged prepare" if late == "answer" else "group got prepare"
        rig.arm(rig.group_of_key(keys[1]), step, lambda process: 2.0)
        task = client.clerk.spawn(Raw(client.clerk, old).request(Verb.COORDINATE, [CoordinateOp.COMMIT, txid, parts]))
        rig.sleep(0.1)
        driver = rig.driver(old)
        assert driver is not None and old.daemon is not None and old.daemon.replica is not None
        old.daemon.role.role_changed = lambda *_: None  # type: ignore[method-assign]
        rig.cut([old.host], [host for host in rig.coordinators.hosts if host != old.host])
        rig.wait_until(lambda: rig.coordinators.leader() not in (None, old), "successor", 1.5)
        rig.wait_until(lambda: not locks_at(rig, rig.group_of_key(keys[0])), "recovery", 0.4)
        expected = State.COMMITTED if late == "answer" else State.ABORTED
        assert not task.done
        rig.finish_all([task], 2.0)
        assert task.result == [State.COMMITTED] if late == "answer" else isinstance(task.error, Aborted)
        old.kill()
        rig.heal()
        rig.start_dead()
        assert check_outcome(rig, client, txid, keys, expected) is expected


@pytest.mark.long
def test_a_clients_abort_does_not_undo_a_vote() -> None:
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        stall(rig, "coordinator answered", 1.0)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        for shard, _, _ in parts:
            abort = client.txn(rig.group_of_shard(shard).gid, [TXN_DECIDE, txid, False, [shard]])
            assert client.do(abort) == [0, [[shard, VOTED, 0]]]
        check_outcome(rig, client, txid, keys, State.COMMITTED)


@pytest.mark.long
@pytest.mark.parametrize("voters", [1, 2])
def test_a_fence_waits_for_the_recovery_of_votes(voters: int) -> None:
    """The votes are of another term, and no take-over has found them: the groups have to ask for recovery."""
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        shards = [part[0] for part in parts]
        for part in parts[:voters]:
            vote = [TXN_VOTE, txid, COORDINATORS_GID, 1 << 20, shards, [part]]
            assert client.do(client.txn(rig.group_of_shard(part[0]).gid, vote)) == [0, participants.YES]
        task = client.clerk.spawn(client.resolve(txid, list(range(rig.shards))))
        rig.sleep(2.0)
        assert not task.done
        expected = State.COMMITTED if voters == 2 else State.ABORTED
        assert rig.finish(task, 6.0) is expected
        assert check_outcome(rig, client, txid, keys, expected) is expected


# ---- migrations


@pytest.mark.long
@pytest.mark.parametrize("leader_dies", [False, True])
@pytest.mark.parametrize("step", ["coordinator got a vote", "coordinator answered"])
def test_a_commit_survives_migrations_between_vote_and_decision(step: str, leader_dies: bool) -> None:
    with TxnRig() as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        stalled = stall(rig, step, 2.5)
        task = client.clerk.spawn(client.commit(txid, parts))
        rig.wait_until(lambda: bool(stalled), step)
        swaps = list(zip([shard_of(key, rig.shards) for key in keys], map(rig.group_of_key, keys[::-1]), strict=True))
        for shard, group in swaps:
            client.do(client.clerk.controllers.move(shard, group.gid))
        rig.wait_until(
            lambda: all(shards_of(rig.leader(group)).participants.is_prepared(shard, txid) for shard, group in swaps),
            "move",
            2.0,
        )
        if leader_dies:
            rig.leader(rig.coordinators).kill()
            rig.start_dead()
        assert check_outcome(rig, client, txid, keys, rig.finish(task, 10.0)) is State.COMMITTED


@pytest.mark.long
def test_a_vote_request_follows_a_migrated_shard() -> None:
    """The request names two shards of one group, and one of them leaves before it is logged."""
    with TxnRig() as rig:
        client = warm_client(rig)
        keys, txid = rig.keys(8), client.txid()
        source, target = map(rig.group_of_key, keys[:2])
        assert len({shard_of(key, rig.shards) for key in keys[::2]}) > 1
        rig.arm(source, "group got prepare", lambda process: 1.0)
        task = client.clerk.spawn(client.commit(txid, rig.part(dict.fromkeys(keys, b"new"))))
        shard = shard_of(keys[0], rig.shards)
        client.do(client.clerk.controllers.move(shard, target.gid))
        rig.wait_until(lambda: shards_of(rig.leader(target)).serves(shard), "move", 0.9)
        assert check_outcome(rig, client, txid, keys, rig.finish(task, 2.0)) is State.COMMITTED


# ---- garbage


@pytest.fixture
def short_lifetime(monkeypatch: pytest.MonkeyPatch) -> None:
    """Outcomes live for two seconds, the safe point advances twice a second, and one sweep examines four rows."""
    for module in (participants, coordinator):
        monkeypatch.setattr(module, "OUTCOME_LIFETIME_MS", 2_000)
    for module in (map_follower, term):
        monkeypatch.setattr(module, "CLUSTER_TIME_STEP_MS", 1_000)
    monkeypatch.setattr(safe_point, "ROUND_S", 0.5)
    monkeypatch.setattr(sweeps, "SWEEP_ROWS_MAX", 4)


def outcomes_at(rig: TxnRig, group: Group) -> list[bytes]:
    """Return the txids of the group's outcome rows."""
    leader = rig.leader(group)
    prefixes = {prefix + KIND_OUTCOME for prefix in shards_of(leader).shards.prefixes()}
    return [key[-ID_BYTES:] for key in rig.rows(leader) if key[:-ID_BYTES] in prefixes]


@pytest.mark.long
@pytest.mark.usefixtures("short_lifetime")
def test_outcomes_stay_bounded_although_more_expire_than_one_sweep_examines() -> None:
    per_second = 40
    with TxnRig(servers=1) as rig:
        client = warm_client(rig)
        group = rig.cluster.serving_groups[0]
        counts = []
        for _ in range(16):
            txns = [new_txn(rig, client, b"%d-" % number) for number in range(per_second)]
            tasks = [client.clerk.spawn(client.commit(txid, parts)) for txid, _, parts in txns]
            rig.sleep(1.0)
            assert {task.result for task in tasks} == {State.COMMITTED}
            counts.append(len(outcomes_at(rig, group)))
        assert 2 * per_second <= min(counts[8:]) <= max(counts) <= 7 * per_second, counts
        rig.wait_until(lambda: not outcomes_at(rig, group), "last sweep", 8.0)


@pytest.mark.long
@pytest.mark.usefixtures("short_lifetime")
def test_an_outcome_stays_while_a_group_that_holds_a_vote_is_down() -> None:
    with TxnRig(servers=1) as rig:
        client = warm_client(rig)
        txid, keys, parts = new_txn(rig, client)
        healthy, down = map(rig.group_of_key, keys)
        stall(rig, "coordinator answered", 0.1)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        kill(down)
        rig.sleep(1.0)
        rig.leader(rig.coordinators).kill()  # now the outcome at `healthy` is the only evidence of the commit
        rig.sleep(8.0)
        machine = shards_of(rig.leader(healthy))
        assert machine.participants.is_expired(machine.shards.serving[shard_of(keys[0], rig.shards)], txid)
        assert txid in outcomes_at(rig, healthy)
        rig.start_dead()
        assert client.do(client.values(keys)) == [b"new"] * 2
        rig.wait_until(lambda: not outcomes_at(rig, healthy) and not outcomes_at(rig, down), "sweep", 10.0)


@pytest.mark.long
def test_nothing_of_a_transaction_stays_in_the_leaders_memory() -> None:
    """Commits, conflicts and a timeout. The rig disables the garbage collector, so reference cycles would show too."""

    def alive() -> int:
        return sum(isinstance(thing, (Ballot, Broadcast, OpenTransaction)) for thing in gc.get_objects())

    gc.collect()
    with TxnRig() as rig:
        client = warm_client(rig)
        before = alive()
        txns = [new_txn(rig, client, b"%d-" % (number % 10)) for number in range(20)]
        tasks = [client.clerk.spawn(client.commit(txid, parts)) for txid, _, parts in txns]
        rig.finish_all(tasks, 1.0)
        assert {type(task.result) for task in tasks} == {State, Conflict}
        kill(rig.cluster.serving_groups[0])
        txid, _, parts = new_txn(rig, client)
        assert isinstance(client.do(client.commit(txid, parts)), Aborted)
        rig.start_dead()
        rig.wait_clean()
        rig.sleep(2.0)
        driver = rig.driver(rig.leader(rig.coordinators))
        assert driver is not None and driver.in_progress == driver._voted.size_bytes == 0
        assert sorted(task.get_name() for task in rig.tasks_of_term()) == ["safe point", "take-over"]
        assert alive() == before


@pytest.mark.long
@pytest.mark.usefixtures("short_lifetime")
def test_a_fence_does_not_mistake_a_dropped_outcome_for_an_abort(monkeypatch: pytest.MonkeyPatch) -> None:
    """The coordinators' clock is behind that of the groups, so they still accept the txid."""
    monkeypatch.setattr(coordinator, "OUTCOME_LIFETIME_MS", 3_600_000)
    with TxnRig(servers=1) as rig:
        client = TxnClient(rig)
        txid, keys, parts = new_txn(rig, client)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        rig.wait_clean()
        rig.wait_until(lambda: not any(outcomes_at(rig, group) for group in rig.cluster.serving_groups), "swept")
        with pytest.raises(Expired):
            client.do(client.resolve(txid, [part[0] for part in parts]))
        assert client.do(client.status(txid)) is State.UNKNOWN
        assert client.do(client.values(keys)) == [b"new", b"new"]
        rig.wait_clean()


@pytest.mark.long
def test_votes_for_an_unreachable_group_are_dropped_with_their_transaction() -> None:
    with TxnRig(servers=1) as rig:
        client = warm_client(rig)
        one, two = rig.keys()
        network = rig.cluster.world.network
        for connection in list(network.interfaces[rig.group_of_key(two).hosts[0]].transports):
            network.reset(connection)  # votes wait in tasks only while there is no connection
        rig.cut(rig.coordinators.hosts, rig.group_of_key(two).hosts)
        for _ in range(5):
            refused = client.do(client.commit(client.txid(), rig.part({two: b"value"}, {one: 999})))
            assert isinstance(refused, Conflict)
        rig.sleep(0.01)
        running = rig.tasks_of_term()
        requests = [task.get_coro().cr_frame.f_locals.get("request") for task in running]
        assert any(requests) and not any(b"value" in request.command for request in requests if request)
        rig.heal()
