"""When a new group is formed, and who is kept out."""

from __future__ import annotations

from raftkv.daemons.replica.bootstrap import GroupBootstrap
from raftkv.protocol.messages import Hello
from raftkv.raft.membership import FIRST_GIVEN, Membership

A, B, C, WIPED = (letter * 16 for letter in (b"a", b"b", b"c", b"w"))
FIRST = Membership((0, 1, 2), (), ((0, A), (1, B), (2, C)))


def fresh(replica: int, store_id: bytes) -> Hello:
    return Hello(role="shardkv", gid=1, replica=replica, store_id=store_id, purpose="peer", peers=[0, 1, 2])


def formed(replica: int, stores: dict[int, bytes]) -> Hello:
    hello = fresh(replica, stores[replica])
    hello.formed = True
    hello.membership = Membership(tuple(sorted(stores)), (), tuple(sorted(stores.items())))
    return hello


def test_a_group_forms_when_all_are_fresh_and_everywhere_alike() -> None:
    stores = {0: A, 1: B, 2: C}
    for me in stores:
        bootstrap = GroupBootstrap(me, stores[me], stores)
        others = [peer for peer in stores if peer != me]
        assert bootstrap.heard(fresh(others[0], stores[others[0]])) is None
        assert bootstrap.missing == (others[1],)
        assert bootstrap.heard(fresh(others[1], stores[others[1]])) == FIRST


def test_one_replica_alone_is_a_group_at_once() -> None:
    assert GroupBootstrap(0, A, [0]).alone() == Membership((0,), (), ((0, A),))


def test_a_majority_of_fresh_ones_is_not_enough() -> None:
    bootstrap = GroupBootstrap(0, A, [0, 1, 2])
    for _ in range(3):
        assert bootstrap.heard(fresh(1, B)) is None


def test_one_that_missed_the_moment_adopts_what_names_its_own_store() -> None:
    assert GroupBootstrap(2, C, [0, 1, 2]).heard(formed(0, {0: A, 1: B, 2: C})) == FIRST


def test_a_wiped_one_is_no_member() -> None:
    assert GroupBootstrap(2, WIPED, [0, 1, 2]).heard(formed(0, {0: A, 1: B, 2: C})) is None


def test_one_that_was_admitted_begins_without_a_vote_whatever_its_peer_knows() -> None:
    hello = fresh(0, A)
    hello.formed = True
    hello.membership = Membership((0, 1, FIRST_GIVEN), (), ((0, A), (1, B), (FIRST_GIVEN, WIPED)), given=FIRST_GIVEN)
    begins = GroupBootstrap(2, WIPED, [0, 1, 2]).heard(hello)
    assert begins is not None and (begins.voters, begins.learners) == ((0, 1), (FIRST_GIVEN,))


def test_a_peer_wiped_before_the_group_formed_counts_with_its_new_store() -> None:
    bootstrap = GroupBootstrap(0, A, [0, 1, 2])
    bootstrap.heard(fresh(1, WIPED))
    bootstrap.heard(fresh(1, B))
    assert bootstrap.heard(fresh(2, C)) == FIRST


def test_no_new_group_forms_with_one_that_has_its_old_directory_back() -> None:
    bootstrap = GroupBootstrap(0, A, [0, 1])
    assert bootstrap.heard(fresh(1, B)) is not None
    bootstrap.refused_by(1)
    assert bootstrap.missing == (1,) and bootstrap.alone() is None
    assert bootstrap.heard(fresh(1, B)) is not None
