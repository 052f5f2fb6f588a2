"""The membership changes that operators may request, and the order of their steps."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.errors import ChangeRefused, ChangeTooEarly, RaftRefusal, Transferring
from raftkv.raft.membership import FIRST_GIVEN, NOBODY, Membership, Plan, Seat
from raftkv.raft.snapshots import Stream
from tests.raft.member_changes import SETTLED_MS, admit, is_done, led_by, memberships
from tests.raft.member_schedules import MemberSchedule, without_vote
from tests.raft.network import Cluster
from tests.seeds import some

BASE_SEED = int(os.environ.get("RAFTKV_SEED", "0"))
PROBES = ("admitted", "machine lost", "newcomer lost", "MembershipChanged", "SnapshotComplete", "deposed")


def lose(cluster: Cluster, *replicas: int) -> None:
    """Their machines are gone, and the leader knows it."""
    for replica in replicas:
        cluster.servers[replica].crash()
        cluster.servers[replica].is_lost = True
    cluster.run(5 * RaftConfig(0).election_timeout_ms_max)


def refusal(cluster: Cluster, what: Callable[..., object]) -> RaftRefusal:
    leader = cluster.leader()
    assert leader is not None
    with pytest.raises(RaftRefusal) as refused:
        what(cluster.raft(leader))
    return refused.value


def test_dead_member_is_removed_before_its_replacement_is_promoted() -> None:
    cluster = led_by(1, 3)
    lose(cluster, 3)
    new = admit(cluster, 3)
    assert new == FIRST_GIVEN
    assert memberships(cluster, is_done) == [(1, 2, 3), (1, 2), (1, 2, new)]
    membership = cluster.raft(1).membership
    assert membership.seat_of(new) == Seat(new, 3, "new:1") and membership.at(3) == (new,)


def test_live_member_is_removed_after_its_replacement_is_promoted() -> None:
    cluster = led_by(1, 3)
    new = admit(cluster, 3)
    assert memberships(cluster, is_done) == [(1, 2, 3), (1, 2, 3, new), (1, 2, new)]


def test_replaced_leader_transfers_leadership_first() -> None:
    cluster = led_by(1, 3)
    new = admit(cluster, 1)
    assert memberships(cluster, is_done)[-1] == (2, 3, new)
    assert cluster.leader() != 1


def test_next_leader_resumes_the_plan() -> None:
    cluster = led_by(1, 3)
    lose(cluster, 3)
    new = admit(cluster, 3)
    cluster.servers[1].crash()
    cluster.servers[1].boot()
    cluster.make_leader(2)
    assert memberships(cluster, is_done)[-1] == (1, 2, new)


def test_old_member_stays_while_its_promoted_replacement_is_unresponsive() -> None:
    """The new member dies just after its promotion. The old one leads, so another leader takes the last step."""
    cluster = led_by(1, 3)
    new = admit(cluster, 1)
    assert cluster.run(SETTLED_MS, lambda: new in cluster.raft(1).membership.voters)
    cluster.servers[new].crash()
    cluster.run(SETTLED_MS)
    leader = cluster.leader()
    assert leader in (2, 3)
    assert cluster.raft(leader).plan_waits_for == "the new replica is silent"
    assert cluster.raft(leader).membership.voters == (1, 2, 3, new)
    cluster.servers[new].boot()
    assert memberships(cluster, is_done)[-1] == (2, 3, new)


def test_snapshot_carries_the_plan() -> None:
    cluster = led_by(1, 3)
    cluster.servers[2].crash()
    cluster.servers[1].step(lambda raft: raft.admit(b"s" * 16, 3, "new:1", cluster.now_ms))
    plan = cluster.raft(1).membership.plan
    assert plan is not None and cluster.run(1000, lambda: cluster.raft(1).committed_membership.plan == plan)
    cluster.run(2 * RaftConfig(0).election_timeout_ms_max)
    cluster.servers[1].flush_and_compact()
    assert cluster.raft(1).start_index >= cluster.raft(1).membership_index
    cluster.servers[2].boot()
    assert cluster.run(SETTLED_MS, lambda: cluster.raft(2).start_index >= cluster.raft(1).membership_index)
    assert cluster.raft(2).membership.plan == plan
    cluster.make_leader(2)
    cluster.add_server(plan.joins, without_vote(cluster.raft(2).committed_membership, plan.joins))
    assert memberships(cluster, is_done)[-1] == (1, 2, plan.joins)


def test_two_dead_voters_of_five_can_be_replaced_in_sequence() -> None:
    cluster = led_by(1, 5)
    lose(cluster, 4, 5)
    first = admit(cluster, 4)
    assert memberships(cluster, is_done)[-1] == (1, 2, 3, 5, first)
    second = admit(cluster, 5)
    assert memberships(cluster, is_done)[-1] == (1, 2, 3, first, second)


def test_member_ids_are_never_reused() -> None:
    cluster = led_by(1, 3)
    new = admit(cluster, 3)
    memberships(cluster, is_done)
    cluster.run(100)
    cluster.servers[1].step(lambda raft: raft.dismiss(3, cluster.now_ms))
    cluster.run(1000)
    assert cluster.raft(1).membership.voters == (1, 2)
    assert admit(cluster, 3) == new + 1


def test_a_removal_that_would_cost_the_majority_is_refused() -> None:
    cluster = led_by(1, 3)
    lose(cluster, 3)
    refused = refusal(cluster, lambda raft: raft.dismiss(2, cluster.now_ms))
    assert str(refused) == (
        "of the 2 voters that there would be only 1 would answer, and a majority is 2: "
        "start replica 3 again, or replace it, first"
    )


def test_no_member_is_added_while_one_is_dead() -> None:
    cluster = led_by(1, 3)
    lose(cluster, 3)
    refused = refusal(cluster, lambda raft: raft.admit(b"s" * 16, 4, "new:1", cluster.now_ms))
    assert str(refused).startswith("replica 3 is not responding, and another member would make a majority harder")


def test_last_voter_cannot_be_dismissed() -> None:
    cluster = led_by(1, 1)
    refused = refusal(cluster, lambda raft: raft.dismiss(1, cluster.now_ms))
    assert str(refused) == "replica 1 is the last one that has the data"


def test_a_leader_does_not_remove_itself() -> None:
    cluster = led_by(1, 2)
    refused = refusal(cluster, lambda raft: raft.dismiss(1, cluster.now_ms))
    assert isinstance(refused, Transferring) and cluster.raft(1).membership.voters == (1, 2)


def test_newly_elected_leader_refuses_changes() -> None:
    cluster = Cluster(3)
    cluster.make_leader(1)
    assert isinstance(refusal(cluster, lambda raft: raft.dismiss(3, cluster.now_ms)), ChangeTooEarly)


def test_plan_blocks_other_changes_until_its_new_member_is_removed() -> None:
    cluster = led_by(1, 3)
    leader = cluster.raft(1)
    cluster.servers[1].step(lambda raft: raft.admit(b"s" * 16, 3, "new:1", cluster.now_ms))
    cluster.run(100)
    assert leader.membership.plan == Plan(FIRST_GIVEN, 3)
    for other in (lambda raft: raft.admit(b"t" * 16, 2, "new:2", 0), lambda raft: raft.dismiss(2, 0)):
        refused = refusal(cluster, other)
        assert isinstance(refused, ChangeRefused) and str(refused).startswith("replica 3 is being replaced; wait")
    cluster.servers[1].step(lambda raft: raft.dismiss(3, cluster.now_ms))
    left = cluster.raft(1).membership
    assert left.members == left.voters == (1, 2, 3) and left.plan is None


def test_new_member_is_a_learner_until_it_has_caught_up() -> None:
    cluster = led_by(1, 3)
    for number in range(200):
        cluster.propose(b"%d" % number)
    cluster.run(100)
    new = admit(cluster, 7)
    assert cluster.raft(1).membership.plan == Plan(new, NOBODY)
    assert memberships(cluster, is_done) == [(1, 2, 3), (1, 2, 3, new)]


def test_membership_round_trips_with_and_without_version_1_fields() -> None:
    membership = Membership(
        (1, 2), (70_000,), ((1, b"a"), (70_000, b"b")), (Seat(1, 1, "a:1"), Seat(70_000, 2, "b:1")), 70_000,
        Plan(70_000, 2),
    )  # fmt: skip
    assert Membership.decode(membership.encode()) == membership
    of_cluster_version_0 = Membership((1, 2), (), ((1, b"a"),))
    assert of_cluster_version_0.encode() == b"\x93\x92\x01\x02\x90\x91\x92\x01\xc4\x01a"
    assert Membership.decode(of_cluster_version_0.encode()) == of_cluster_version_0


def test_plan_reports_snapshot_progress() -> None:
    cluster = led_by(1, 3)
    cluster.servers[1].step(lambda raft: raft.admit(b"s" * 16, 9, "new:1", cluster.now_ms))
    raft = cluster.raft(1)
    assert cluster.run(1000, lambda: raft.plan_waits_for == "the new replica copies the data")
    joins = raft.membership.given
    sent = Stream(joins, cluster.now_ms, snapshot_id=b"s", total_bytes=300 << 20, acked=12 << 20, asked=300 << 20)
    raft.state.progress[joins].become_snapshot()
    raft.state.snapshots.streams[joins] = sent
    assert cluster.run(1000, lambda: raft.plan_waits_for == "the new replica copies the data: 12 of 300 MiB")


def run(seeds: range, record: Callable[[str, object], None], steps: int) -> None:
    record("raft schedules", f"members, seeds {seeds.start}…{seeds.stop - 1} ({steps} steps each)")
    probes: Counter[str] = Counter()
    for seed in seeds:
        schedule = MemberSchedule(seed, steps=steps)
        try:
            schedule.run()
        except Exception as error:
            error.add_note(f"seed {seed}, {steps} steps, at {schedule.cluster.now_ms} ms")
            raise
        probes.update(schedule.cluster.probes)
    assert not [name for name in PROBES if not probes[name]], probes


@pytest.mark.long
def test_members_change_under_faults(record_property: Callable[[str, object], None]) -> None:
    run(range(BASE_SEED, BASE_SEED + 200), record_property, 60)


@pytest.mark.release
def test_members_change_under_many_faults(record_property: Callable[[str, object], None]) -> None:
    run(some(range(BASE_SEED + 1_000_000, BASE_SEED + 1_003_000)), record_property, 90)
