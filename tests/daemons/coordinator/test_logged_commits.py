"""Data from below cluster version 2 holds transactions in doubt, and each group raises itself to the floor."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.backup import instant
from raftkv.daemons.coordinator.logged_commits import LoggedCommits
from raftkv.daemons.coordinator.registration import Registration
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.daemons.shardkv.transactions import in_doubt
from raftkv.machines.commands.transactions import TxnAbort, TxnProbe, TxnSweep, TxnVote
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.errors import Aborted, BadRequest, RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.replies.transactions import State, decode_state_reply
from raftkv.sim.cluster import COORDINATORS_GID, Group, shards_of
from tests.daemons.coordinator.backups import backed_up
from tests.daemons.coordinator.old_data import PROGRESS, OldRig, write_logged_commit
from tests.daemons.coordinator.rig import Part, RawCoordinate, TxnClient, TxnRig, check_outcome, kill
from tests.wire import TXN_PREPARE, CoordinateOp

pytestmark = pytest.mark.long

IDLE_S = 12.0
"""Longer than a group waits before it asks about a transaction, and than a leader waits for votes."""


def keep_idle(rig: TxnRig, group: Group, idle_s: float = IDLE_S) -> None:
    rig.arm(group, "leader will log floor", lambda process: idle_s)


def check_resolved(rig: TxnRig, client: TxnClient, txid: bytes, parts: list[Part], state: str) -> None:
    expected, keys = PROGRESS[state].outcome, [key for _, _, writes in parts for key, _ in writes]
    rig.wait_until(lambda: min(map(rig.cluster_version_of, rig.cluster.groups)) >= FLOOR.number, "the floor is reached")
    assert check_outcome(rig, client, txid, keys, expected) is expected
    assert client.do(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"later")))) is State.COMMITTED


@pytest.mark.parametrize("state", PROGRESS)
def test_a_logged_commit_is_resolved_after_the_raise(state: str) -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, state)
        rig.install()
        rig.start_dead()
        check_resolved(rig, client, txid, parts, state)


@pytest.mark.parametrize("request_kind", ["commit", "resolve"])
@pytest.mark.parametrize("state", PROGRESS)
def test_a_client_learns_the_outcome_although_a_group_is_still_idle(state: str, request_kind: str) -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, state)
        idle = rig.group_of_shard(parts[1][0])
        rig.install()
        keep_idle(rig, idle)
        rig.start_dead()
        expected = PROGRESS[state].outcome
        if request_kind == "resolve":
            assert client.do(client.resolve(txid, [part[0] for part in parts])) is expected
        else:
            result = client.do(client.commit(txid, parts))
            assert result is expected if expected is State.COMMITTED else isinstance(result, Aborted), result
        check_resolved(rig, client, txid, parts, state)


@pytest.mark.parametrize("state", ["prepared", "partly committed"])
@pytest.mark.parametrize("role", ["controller", "coordinator"])
def test_a_group_keeps_a_transaction_prepared_while_others_are_idle(role: str, state: str) -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, state)
        group = rig.group_of_shard(parts[1][0])
        rig.install()
        keep_idle(rig, rig.coordinators if role == "coordinator" else rig.cluster.groups[0])
        rig.start_dead()
        rig.sleep(IDLE_S - 1)
        assert rig.cluster_version_of(group) == FLOOR.number
        assert shards_of(rig.leader(group)).participants.is_prepared(parts[1][0], txid)
        check_resolved(rig, client, txid, parts, state)


@pytest.mark.parametrize("state", ["prepared", "partly committed"])
@pytest.mark.parametrize(
    "step", ["coordinator took over", "coordinator answered", "coordinator got all acknowledgements"]
)
def test_the_resolution_survives_a_leader_crash(step: str, state: str) -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, state)
        rig.install()
        reached = rig.crash_at(rig.coordinators, step)
        rig.start_dead()
        rig.wait_until(lambda: bool(reached), step)
        check_resolved(rig, client, txid, parts, state)


@pytest.mark.parametrize("state", ["no record", "committed"])
def test_the_decision_follows_a_migrated_shard(state: str) -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, state)
        shard, target = parts[0][0], rig.group_of_shard(parts[1][0])
        rig.install()
        keep_idle(rig, rig.coordinators)
        rig.start_dead()
        client.do(client.clerk.controllers.move(shard, target.gid))
        rig.wait_until(lambda: shards_of(rig.leader(target)).participants.is_prepared(shard, txid), "move", IDLE_S / 2)
        check_resolved(rig, client, txid, parts, state)


def test_a_retry_with_other_writes_is_refused_while_the_record_is_open() -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, "committed")
        other, idle = rig.part(dict.fromkeys(rig.keys(), b"other")), rig.group_of_shard(parts[1][0])
        rig.install()
        keep_idle(rig, idle)
        rig.start_dead()
        assert isinstance(client.do(client.commit(txid, other)), BadRequest)
        check_resolved(rig, client, txid, parts, "committed")


# ---- groups that ask


@pytest.mark.parametrize("is_ablated", [False, True])
def test_a_group_that_asks_gets_the_logged_decision(is_ablated: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    async def ignore_records(self: LoggedCommits, txids: list[bytes]) -> dict[bytes, State]:
        return dict.fromkeys(txids, State.ABORTED)

    if is_ablated:
        monkeypatch.setattr(LoggedCommits, "_states", ignore_records)
    with OldRig() as rig:
        client = TxnClient(rig)
        write_logged_commit(rig, client, "partly committed")
        rig.install()
        rig.arm(rig.coordinators, "coordinator answered", lambda process: 1e6)  # the leader sends no decision
        rig.start_dead()
        rig.sleep(IDLE_S)
        assert client.do(client.values(rig.keys())).count(b"new") == (1 if is_ablated else 2)


def test_a_transaction_without_a_record_is_aborted_when_its_group_asks() -> None:
    """No takeover finds it, because its term is not an earlier one."""
    with TxnRig() as rig:
        client = TxnClient(rig)
        txid, key = client.txid(), rig.keys(1)[0]
        command = [TXN_PREPARE, txid, COORDINATORS_GID, 1 << 20, rig.part({key: b"never"})]
        assert client.do(client.txn(rig.group_of_key(key).gid, command)) == [0, 1]
        assert 2.0 < rig.wait_clean(10.0) < 7.0
        assert client.do(client.status(txid)) is State.ABORTED
        assert client.do(client.values([key])) == [None]


def test_doubt_reports_recorded_states_and_aborts_unknown_transactions_permanently() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        committed, parts = write_logged_commit(rig, client, "committed and ended")
        unknown = client.txid()
        states = client.do(client.coordinate_with_retries([CoordinateOp.DOUBT, [committed, unknown]]))
        assert states == [[committed, State.COMMITTED], [unknown, State.ABORTED]]
        assert isinstance(client.do(client.commit(unknown, parts)), Aborted), "no shard has a tombstone"


# ---- backups


@pytest.mark.parametrize("is_ablated", [False, True])
def test_a_backup_needs_the_log_that_decides_a_transaction(is_ablated: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_doubt, "IN_DOUBT_AFTER_S", 3_600.0)  # the backups run before the cluster resolves it
    with TxnRig(servers=1) as rig:
        client = TxnClient(rig)
        write_logged_commit(rig, client, "committed")
        assert client.do(backed_up(client)) == dict.fromkeys(rig.keys(), b"new")
        kill(rig.coordinators)
        if is_ablated:
            monkeypatch.setattr(instant, "_check_coordinators", lambda *_: None)
            assert client.do(backed_up(client)) == {}
        else:
            with pytest.raises(RaftKVError, match="no leader of the coordinators responds"):
                client.do(backed_up(client), 600.0)
        rig.start_dead()


# ---- other groups' versions


def test_a_commit_aborts_while_a_group_serves_below_the_version_of_votes() -> None:
    """A group of the previous release does that until it has followed the controllers' version."""
    with TxnRig(servers=1) as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        ready, behind = (shards_of(rig.leader(rig.group_of_key(key))) for key in keys)
        above, behind.above = behind.above, frozenset([TxnVote, TxnProbe, TxnAbort, TxnSweep])
        txid, parts = client.txid(), rig.part(dict.fromkeys(keys, b"new"))
        result = client.do(client.commit(txid, parts))
        assert isinstance(result, Aborted) and not ready.participants.in_doubt()
        behind.above = above
        assert check_outcome(rig, client, txid, keys, result) is State.ABORTED
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED


def obstacle(rig: OldRig) -> str:
    """Return why the second coordinator group still hasn't registered after a while."""
    rig.sleep(IDLE_S / 2)
    assert rig.registered == [1]
    return rig.second.leader().daemon.role.leader.follower.registration.waits_for


def test_a_new_coordinator_group_waits_for_one_below_the_floor() -> None:
    with OldRig() as rig:
        rig.install()
        keep_idle(rig, rig.coordinators)
        rig.start_dead()
        rig.start_second()
        assert "coordinator group 1 must confirm that it has cluster version 5" in obstacle(rig)
        rig.wait_registered()


def test_a_new_coordinator_group_waits_for_a_logged_commit() -> None:
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, "partly committed")
        idle = rig.group_of_shard(parts[1][0])
        rig.install()
        keep_idle(rig, idle)
        rig.start_dead()
        rig.start_second()
        assert "no earlier transaction open" in obstacle(rig)
        assert rig.cluster_version_of(rig.coordinators) == FLOOR.number
        rig.wait_registered()
        check_resolved(rig, client, txid, parts, "partly committed")


def test_without_that_wait_its_fence_aborts_an_acknowledged_commit(monkeypatch: pytest.MonkeyPatch) -> None:
    async def may_register(*_: Any) -> bool:
        return True

    monkeypatch.setattr(Registration, "may_register", may_register)
    with OldRig() as rig:
        client = TxnClient(rig)
        txid, parts = write_logged_commit(rig, client, "committed")
        rig.install()
        keep_idle(rig, rig.coordinators, 1e6)
        rig.start_dead()
        rig.start_second()
        rig.sleep(IDLE_S / 2)
        rig.wait_registered()
        resolve = RawCoordinate([CoordinateOp.RESOLVE, txid, [part[0] for part in parts]])
        answer = GroupCalls(Hello.of_client, "coordinator").ask(2, list(rig.second.addresses.values()), resolve)
        assert decode_state_reply(client.do(answer)) is State.ABORTED
