"""No user keeps a lock or a snapshot without the permission, and no request leaves a row that is never swept."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.daemons.remote.map_follower import QUIET_S
from raftkv.machines.shardkv.transactions.locks import LOCK_MS
from raftkv.machines.txids import make_txid, txid_ms
from raftkv.protocol.errors import BadRequest, Denied, RaftKVError, Unavailable
from raftkv.protocol.limits import NUMBER_MAX, TIMESTAMP_AHEAD_MS_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.reads import PINNED
from tests import wire as op
from tests.daemons.server.access.rig import KEY, Request, SecureRig, daemon_of, packed, read, relayed, txn
from tests.wire import CoordinateOp, PinOp, ReadOp

EXPIRY_S = LOCK_MS / 1000 + 2.5
"""The locks' lifetime, and the steps in which cluster time reaches the log."""


@pytest.fixture
def rig() -> Iterator[SecureRig]:
    with SecureRig(servers=2, controllers=1, coordinators=1) as made:
        yield made


def machine_of(rig: SecureRig) -> Any:
    return daemon_of(rig.leader(rig.group)).machine


def ask(rig: SecureRig, who: Any, request: Request, is_relayed: bool = False) -> Any:
    if request[0] == Verb.COORDINATE:
        return rig.ask(rig.open(rig.leader(rig.cluster.groups[-1]), who), request)
    process = rig.follower(rig.group) if is_relayed else rig.leader(rig.group)
    return rig.ask(rig.open(process, who), relayed(request) if is_relayed else request)


def rows(rig: SecureRig) -> Any:
    return list(daemon_of(rig.leader(rig.group)).store.engine.scan(b"s", b"t"))


# ---- revocation


@pytest.mark.long
@pytest.mark.parametrize("revoked", ["write", "read,write"])
def test_a_revocation_ends_only_the_transactions_that_lock_a_revoked_key(rig: SecureRig, revoked: str) -> None:
    app = rig.user("app", "read,write", b"lost/")
    rig.do(rig.admin.allow("app", "write", b"kept/"))
    kv = rig.kv_as(app)
    losing, keeping = (rig.do(kv.transaction().begin()) for _ in range(2))
    rig.do(losing.lock(b"kept/1", b"lost/1"))
    rig.do(keeping.lock(b"kept/2"))
    rig.do(rig.admin.deny("app", revoked, b"lost/"))
    rig.sleep(EXPIRY_S)
    assert [lock.keys for lock in machine_of(rig).participants.held_locks(9)] == [[b"kept/2"]]
    with pytest.raises(Denied, match="no write permission on 'lost/1'"):
        rig.do(losing.commit())
    rig.do(keeping.commit())


@pytest.mark.long
@pytest.mark.parametrize("is_relayed", [False, True])
def test_neither_a_heartbeat_nor_another_lock_renews_a_revoked_lock(rig: SecureRig, is_relayed: bool) -> None:
    app, txid = rig.user("app", "write", b"lost/"), rig.txid()
    rig.do(rig.admin.allow("app", "write", b"kept/"))
    renewals = txn(op.TXN_BEAT, txid, [0]), txn(op.TXN_LOCK, txid, txid, 0, [b"kept/1"])
    for request in (txn(op.TXN_LOCK, txid, txid, 0, [b"lost/1"]), *renewals):
        assert ask(rig, app, request, is_relayed)[0] == 0
    rig.do(rig.admin.deny("app", "write", b"lost/"))
    for request in renewals:
        assert type(ask(rig, app, request, is_relayed)) is Denied
    assert ask(rig, app, txn(op.TXN_DECIDE, txid, False, [0]), is_relayed)[0] == 0
    assert not machine_of(rig).participants.explicit_locks


@pytest.mark.long
def test_a_user_without_a_grant_can_not_renew_its_snapshot(rig: SecureRig) -> None:
    app, token = rig.user("app", "read", b"k/"), rig.txid()
    renewals = read(ReadOp.SHARDS, token, flags=PINNED), read(ReadOp.GETS, [], token, flags=PINNED)
    assert ask(rig, app, (Verb.PIN, [1, PinOp.OPEN, token])) == [0]
    assert ask(rig, app, renewals[0]) == []
    rig.do(rig.admin.deny("app", "read", b"k/"))
    assert [type(ask(rig, app, request)) for request in renewals] == [Denied, BadRequest]  # a GETS needs a key


# ---- rows that outlast their request


def transaction_requests(txid: bytes) -> list[Request]:
    """Return the requests that store an outcome, and name no key."""
    return [
        txn(op.TXN_DECIDE, txid, False, [0]),
        txn(op.TXN_COMMIT, txid, [[0, [], []]]),
        (Verb.COORDINATE, [CoordinateOp.COMMIT, txid, [[0, [], []]]]),
        (Verb.COORDINATE, [CoordinateOp.RESOLVE, txid, [0]]),
    ]


def timestamped_requests(rig: SecureRig, timestamp_ms: int) -> list[Request]:
    txid = make_txid(timestamp_ms, rig.rng.randbytes(8))
    put = Verb.WRITE, [1, packed(op.PUT, 0, rig.rng.randbytes(16), 1, 1, timestamp_ms, b"k", b"v", None)]
    return [put, txn(op.TXN_LOCK, txid, txid, 0, [b"k"]), *transaction_requests(txid)]


@pytest.mark.long
def test_a_user_without_a_grant_stores_nothing(rig: SecureRig) -> None:
    user, before = rig.user("monitor", "monitor"), rows(rig)
    for request in transaction_requests(rig.txid()):
        error = ask(rig, user, request)
        assert type(error) is Denied and "no read permission on any key" in str(error), request
    assert rows(rig) == before


@pytest.mark.long
@pytest.mark.parametrize("auth", ["on", "off"])
def test_a_timestamp_in_the_far_future_is_refused(auth: str) -> None:
    with SecureRig(auth, servers=2, controllers=1, coordinators=1) as rig:
        before, limit_ms = rows(rig), txid_ms(rig.txid()) + TIMESTAMP_AHEAD_MS_MAX
        for request in (*timestamped_requests(rig, limit_ms + 60_000), *timestamped_requests(rig, NUMBER_MAX)):
            for is_relayed in (False, True):
                error = ask(rig, KEY, request, is_relayed)
                assert type(error) is Unavailable and "is in the future" in str(error), (request, error)
        assert rows(rig) == before
        for position in range(6):
            request = timestamped_requests(rig, limit_ms - 60_000)[position]
            assert not isinstance(ask(rig, KEY, request), RaftKVError), request


@pytest.mark.long
def test_a_fence_that_an_earlier_release_has_accepted_finishes(rig: SecureRig, monkeypatch: pytest.MonkeyPatch) -> None:
    coordinator: Any = daemon_of(rig.leader(rig.cluster.groups[-1])).role
    monkeypatch.setattr(coordinator._view, "check_timestamp", lambda *_: None)
    reply = ask(rig, KEY, (Verb.COORDINATE, [CoordinateOp.RESOLVE, make_txid(NUMBER_MAX, bytes(8)), [0]]))
    assert not isinstance(reply, RaftKVError)


@pytest.mark.long
def test_a_leader_that_can_not_learn_the_cluster_time_keeps_serving(rig: SecureRig) -> None:
    later_ms = txid_ms(rig.txid()) + 2 * TIMESTAMP_AHEAD_MS_MAX
    rig.cut(rig.group.hosts, rig.controllers.hosts)
    for process in rig.group.processes:
        rig.restart_with(process)
    rig.sleep(2 * QUIET_S)
    put, *_ = timestamped_requests(rig, later_ms)
    assert ask(rig, KEY, put)[0] == 0
