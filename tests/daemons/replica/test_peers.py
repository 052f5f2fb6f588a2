"""Whom a replica hears and whom it sends away, and what it makes of the refusals that it hears itself."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.peers.discovery import Discovery
from raftkv.daemons.replica.peers.peers import Peers
from raftkv.daemons.tasks import Tasks
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.errors import RaftKVError, ReplicaMustBeReplaced, WrongCluster, WrongPeer
from raftkv.protocol.messages import Hello
from raftkv.raft.membership import FIRST_GIVEN, NOBODY, Membership, Seat
from raftkv.storage.identity import Identity
from tests.virtual import run_virtual

ADDRESSES = {0: "h:1", 1: "h:2", 2: "h:3"}
STORES = ((0, b"0" * 16), (1, b"1" * 16), (2, b"2" * 16))
INITIAL = Membership((0, 1, 2), (), STORES)
STORE = b"s" * 16


def peers_of(role: str, ended: list[str]) -> Peers:
    """The peers of replica 0, whose group is formed."""
    options = DaemonOptions(role=role, replica=0, listen="h:1", peers=ADDRESSES, data_dir="d")
    identity = Identity(role, 0, 0, (0, 1, 2), store_id=STORES[0][1])
    store = SimpleNamespace(identity=identity, release=PRESENT, cluster_version=PRESENT.cluster_version(1))
    return Peers(
        options,
        cast(Any, store),
        random.Random(1),
        Tasks(lambda name, error: None),
        formed=True,
        on_formed=lambda membership, hello: None,
        fatal=ended.append,
    )


class Group:
    """Replica 0 of a group, whose log says who the members are."""

    def __init__(self, membership: Membership) -> None:
        self.peers = peers_of("controller", [])
        self.raft = SimpleNamespace(membership=membership, committed_membership=membership)
        self.peers.attach(cast(Any, SimpleNamespace(raft=self.raft, peer_up=lambda peer: None)))

    def logs(self, membership: Membership, *, committed: bool) -> None:
        self.raft.membership = membership
        if committed:
            self.raft.committed_membership = membership
        self.peers.discovery.membership_changed()

    def hears(self, replica_id: int, store: bytes, number: int, address: str = "") -> Connection:
        """A replica dials this one. Raise what refuses it."""
        connection = Connection()
        hello = Hello(
            role="controller", replica=replica_id, store_id=store, purpose="peer", formed=number >= 0, number=number,
            address=address or f"new:{replica_id}", boot=store[:8], cluster_version=1,
        )  # fmt: skip

        async def dial() -> None:
            self.peers.inbound.admit(cast(Any, connection), hello, connection.admitted_as.append)

        run_virtual(dial())
        return connection


class Connection:
    """A connection that notes with what it was refused."""

    peername = "h:9"
    closing = congested = False

    def __init__(self) -> None:
        self.admitted_as: list[int] = []
        self.sent_back: list[bytes] = []
        self.send_now = self.sent_back.append
        self.refusals: list[RaftKVError] = []

    def send(self, frame: bytes) -> None: ...

    def close(self) -> None: ...

    def refuse(self, error: RaftKVError) -> None:
        self.refusals.append(error)


def test_a_replica_that_is_foreign_to_all_others_ends() -> None:
    """One that says so may have its address from somebody else's cluster."""
    ended: list[str] = []
    peers = peers_of("controller", ended)
    refusal = WrongCluster(b"a" * 16, b"b" * 16)
    peers.outbound._link_refused(1, refusal)
    peers.outbound._link_refused(1, refusal)
    assert ended == []
    peers.outbound._link_refused(2, refusal)
    assert len(ended) == 1 and "controller 0: refused by all other replicas: wrong cluster" in ended[0]


def test_only_a_committed_removal_sends_a_replica_away() -> None:
    group = Group(INITIAL)
    connection = group.hears(2, STORES[2][1], 2)
    removed = Membership((0, 1), (), STORES[:2])
    group.logs(removed, committed=False)
    assert not connection.refusals and group.hears(2, STORES[2][1], 2).admitted_as == [2]
    connection = group.hears(2, STORES[2][1], 2)
    group.logs(removed, committed=True)
    assert [type(refusal) for refusal in connection.refusals] == [ReplicaMustBeReplaced]
    with pytest.raises(ReplicaMustBeReplaced, match=r"controller/\d was removed or replaced"):
        group.hears(2, STORES[2][1], 2)


def test_a_replica_that_is_behind_hears_who_was_admitted_later() -> None:
    group = Group(INITIAL)
    assert group.hears(2, STORE, FIRST_GIVEN).admitted_as == [FIRST_GIVEN]
    assert group.peers.directory.address_of(FIRST_GIVEN) == "new:2"


def test_a_store_that_was_admitted_twice_is_known_by_its_last_number() -> None:
    """It may have heard of the first time from a replica that is behind, or be heard by one."""
    admitted = Membership((0, 1, 2), (FIRST_GIVEN,), (*STORES, (FIRST_GIVEN, STORE)), given=FIRST_GIVEN)
    again = Membership((0, 1, 2), (FIRST_GIVEN + 1,), (*STORES, (FIRST_GIVEN + 1, STORE)), given=FIRST_GIVEN + 1)
    assert Group(admitted).hears(2, STORE, FIRST_GIVEN + 1).admitted_as == [FIRST_GIVEN + 1]
    with pytest.raises(ReplicaMustBeReplaced):
        Group(again).hears(2, STORE, FIRST_GIVEN)


def test_a_number_goes_to_another_store_if_the_first_admission_is_cut_off_the_log() -> None:
    def admitted(store: bytes) -> Membership:
        return Membership((0, 1, 2), (FIRST_GIVEN,), (*STORES, (FIRST_GIVEN, store)), given=FIRST_GIVEN)

    group = Group(INITIAL)
    group.logs(admitted(STORE), committed=False)
    first = group.hears(2, STORE, NOBODY, "first:2")
    assert first.admitted_as == [FIRST_GIVEN]
    group.logs(admitted(b"t" * 16), committed=True)
    assert len(first.refusals) == 1
    assert group.hears(2, b"t" * 16, NOBODY, "second:2").admitted_as == [FIRST_GIVEN]
    assert group.peers.directory.address_of(FIRST_GIVEN) == "second:2"


def test_a_member_is_heard_though_an_entry_that_is_not_committed_gives_its_number_to_another() -> None:
    """That entry is of a leader that was deposed, and will be cut off here, too."""
    group = Group(INITIAL)
    never = Membership((0, 1, 2), (FIRST_GIVEN,), (*STORES, (FIRST_GIVEN, b"t" * 16)), given=FIRST_GIVEN)
    group.logs(never, committed=False)
    group.hears(2, b"t" * 16, NOBODY, "never:2")
    member = group.hears(2, STORE, FIRST_GIVEN, "member:2")
    group.logs(never, committed=False)
    assert member.admitted_as == [FIRST_GIVEN] and not member.refusals
    assert group.peers.directory.address_of(FIRST_GIVEN) == "member:2"
    assert group.peers.hello.for_peer(FIRST_GIVEN).meant == STORE


def test_early_members_that_nobody_knows_an_address_of_are_no_trouble() -> None:
    """A new replica may get the log from its beginning, which names members at version 0 that have left long ago."""
    group = Group(INITIAL)
    group.logs(Membership((0, 1, 7), (), (*STORES[:2], (7, STORE))), committed=True)
    assert group.peers.directory.address_of(7) is None
    group.hears(7, STORE, 7, "elsewhere:7")
    assert group.peers.directory.address_of(7) == "elsewhere:7"


def test_what_the_log_says_of_an_address_is_newer_than_what_a_silent_member_once_said() -> None:
    group = Group(INITIAL)
    connection = group.hears(2, STORES[2][1], 2, "old:2")
    seats = (Seat(0, 0, "h:1"), Seat(1, 1, "h:2"), Seat(2, 2, "new:2"))
    group.logs(Membership((0, 1, 2), (), STORES, seats), committed=True)
    group.peers.transport.inbound_lost(2, cast(Any, connection))
    assert group.peers.discovery.seats() == seats
    group.hears(2, STORES[2][1], 2, "newest:2")
    assert group.peers.discovery.seats()[2].address == "newest:2"


def test_of_two_empty_daemons_for_one_replica_id_the_second_is_told_of_the_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first = Hello(role="controller", replica=2, store_id=STORE, address="first:2", boot=b"1", purpose="peer")
    second = Hello(role="controller", replica=2, store_id=b"t" * 16, address="second:2", boot=b"2", purpose="peer")

    async def probe(discovery: Discovery, address: str) -> Hello:
        return first

    monkeypatch.setattr(Discovery, "probe", probe)
    connection = Connection()
    peers = peers_of("controller", [])
    run_virtual(peers.inbound._admit_unless_copy(cast(Any, connection), second, first, connection.admitted_as.append))
    assert not connection.admitted_as
    assert [str(refusal) for refusal in connection.refusals] == [
        str(WrongPeer("the daemon at first:2 also runs as controller/2; stop one of the two"))
    ]


@pytest.mark.parametrize(
    ("leader", "boot", "sent_back"),
    [(2, STORES[2][1][:8], [b"frame"]), (1, STORES[2][1][:8], []), (2, b"an older", [])],
)
def test_only_its_leader_is_answered_on_the_leaders_link(leader: int, boot: bytes, sent_back: list[bytes]) -> None:
    group = Group(INITIAL)
    connection = group.hears(2, STORES[2][1], 2)
    group.raft.leader, group.peers.transport.up[2] = leader, boot
    group.peers.transport.send(2, b"frame")
    assert connection.sent_back == sent_back
    assert group.peers.transport.links[2].dropped == 1 - len(sent_back)


def test_only_an_admitted_process_is_heard_on_a_link(monkeypatch: pytest.MonkeyPatch) -> None:
    group = Group(INITIAL)
    peers, boot = group.peers, STORES[2][1][:8]
    heard: list[str] = []
    monkeypatch.setattr(peers.transport, "on_frame", lambda peer, frame: heard.extend(frame))
    peers.transport.up[2] = boot
    peers.transport.on_link_frame(2, ["before it has dialled"])
    peers.transport.inbound_lost(2, cast(Any, group.hears(2, STORES[2][1], 2)))
    peers.transport.on_link_frame(2, ["admitted, though its own link is lost"])
    peers.transport.up[2] = b"its copy"
    peers.transport.on_link_frame(2, ["of another process"])
    peers.transport.up[2] = boot
    peers.inbound.regressed(2, "it has lost entries")
    peers.transport.on_link_frame(2, ["refused"])
    assert heard == ["admitted, though its own link is lost"]
