"""What the native port audits, and that no record or log line has a value or a secret."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.daemons.server.access.audit import WINDOW_S
from raftkv.machines.slots import shard_of
from raftkv.protocol.credentials import Password, hash_secret, new_secret
from raftkv.protocol.errors import BadRequest, Denied, NotAuthenticated
from raftkv.protocol.messages import KIND_REQUEST, Hello, Verb, hello_array
from raftkv.protocol.users import READ
from tests.daemons.server.access.rig import KEY, SecureRig, Wire, daemon_of, packed, read, relayed
from tests.wire import ADD_USER, ALLOW, PUT, REMOVE_USER, SECRET, ReadOp


@pytest.fixture(scope="module")
def shared() -> Iterator[SecureRig]:
    with SecureRig(servers=1, controllers=3) as rig:
        yield rig


@pytest.fixture
def rig(shared: SecureRig) -> SecureRig:
    shared.sleep(WINDOW_S)
    return shared


def essentials(records: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{name: each[name] for name in each.keys() - {"daemon", "address", "table"}} for each in records]


@pytest.mark.long
def test_refusals_and_failed_logins(rig: SecureRig) -> None:
    user, leader = rig.user("zoë", "read"), rig.leader()
    rig.logged.clear()
    assert type(rig.ask(rig.open(leader, user), rig.write(PUT, b"k\xff", b"the value", None))) is Denied
    for name in ("zoë", "a mistyped password"):
        with pytest.raises(NotAuthenticated):
            rig.open(leader, Password(name, "a wrong secret"))
    assert not any(text in rig.log for text in ("the value", "mistyped", "a wrong secret"))
    records = rig.audited()
    login = {"event": "login", "operation": "login", "reason": "wrong user name or secret", "result": "refused"}
    assert essentials(records) == [
        {"event": "refusal", "user": "zoë", "operation": "put", "needs": "write", "key": "k\\xff", "result": "refused"},
        {**login, "user": "zoë"},
        {**login, "user": None},
    ]
    assert {(each["address"].partition(":")[0], each["table"]) for each in records} == {
        (rig.clerks[0].host, daemon_of(leader).logins.table.num)
    }


@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_change_is_audited_once_with_its_user(rig: SecureRig, is_relayed: bool) -> None:
    process = rig.follower(rig.controllers) if is_relayed else rig.leader(rig.controllers)
    channel = rig.open(process, rig.user("root", "admin"))
    rig.logged.clear()
    for request in (rig.control(SECRET, "app", bytes(32), False), rig.control(ALLOW, "app", READ, b"a/")):
        assert rig.ask(channel, relayed(request) if is_relayed else request)[0] == 0
    change = {"event": "change", "user": "root", "target": "app", "result": "ok"}
    assert essentials(rig.audited()) == [
        {**change, "operation": "secret", "new": "secret", "keeps_old": False},
        {**change, "operation": "allow", "permissions": ["read"], "prefix": "a/"},
    ]


@pytest.mark.parametrize("is_relayed", [False, True])
def test_a_malformed_change_is_audited_as_failed(rig: SecureRig, is_relayed: bool) -> None:
    process = rig.follower(rig.controllers) if is_relayed else rig.leader(rig.controllers)
    channel, request = rig.open(process, rig.user("root", "admin")), rig.control(ALLOW, "app", "read", b"a/")
    rig.logged.clear()
    error = rig.ask(channel, relayed(request) if is_relayed else request)
    assert type(error) is BadRequest
    assert essentials(rig.audited()) == [
        {"event": "change", "user": "root", "operation": "allow", "result": f"failed: {error}"}
    ]


def test_a_request_is_audited_with_its_fields_or_as_malformed(rig: SecureRig) -> None:
    channel = rig.open(rig.leader(rig.controllers), rig.user("root", "admin"))
    rig.logged.clear()
    for cluster_version in (1, "1"):
        rig.ask(channel, (Verb.LEVEL, [cluster_version]))
    done, failed = essentials(rig.audited())
    assert done == {"event": "change", "user": "root", "operation": "upgrade", "level": 1, "result": "ok"}
    assert (
        failed["operation"] == "upgrade" and failed["result"].startswith("failed: malformed") and "level" not in failed
    )


def test_a_reused_request_id_does_not_change_a_result(rig: SecureRig) -> None:
    wire = Wire(rig, rig.leader(rig.controllers))
    wire.send(hello_array(Hello(credentials=rig.user("root", "admin"))))
    rig.logged.clear()
    requests = rig.control(SECRET, "app", b"a" * 32, False), rig.control(REMOVE_USER, "nobody"), (99, [])
    replies = wire.send(*([KIND_REQUEST, 7, verb, *body] for verb, body in requests))
    assert [reply[1] for reply in replies] == [7] * 3
    assert [(each["operation"], each["result"].partition(":")[0]) for each in rig.audited()] == [
        ("secret", "ok"),
        ("remove_user", "failed"),
    ]


def test_a_misplaced_secret_is_in_no_log_line_or_reply(rig: SecureRig) -> None:
    secret, leader = new_secret(), rig.leader(rig.controllers)
    channel, replies = rig.open(leader, KEY), []
    for each in (secret, secret.encode()):
        for number, *fields in ((SECRET, each, each, False), (SECRET, "u", each, False), (ALLOW, each, READ, b"")):
            replies.append(rig.ask(channel, rig.control(number, *fields)))
        replies.append(rig.ask(channel, rig.control(ADD_USER, "u", [each], [])))
        for field in (each, [1, each, each], [1, "u", each], [2, each, -1]):
            replies.append(Wire(rig, leader).send([*hello_array(Hello()), False, field]))
    assert "audit" in rig.log
    assert secret[:20] not in rig.log + str(replies)
    known = hash_secret(rig.user("u").secret)
    for request in ((Verb.USERS, [1]), (Verb.STATUS, []), (Verb.CONFIG, [-1, -1, 0])):
        assert known not in packed(rig.ask(channel, request))


@pytest.mark.long
def test_a_flood_of_refusals_is_counted(rig: SecureRig) -> None:
    channel = rig.open(rig.leader(), rig.user("flood"))
    rig.logged.clear()

    async def flood() -> None:
        requests = [read(ReadOp.GET, b"%d" % (number % 200)) for number in range(1000)]
        await asyncio.gather(*(channel.request(*each, timeout_s=1) for each in requests), return_exceptions=True)

    rig.do(flood())
    rig.sleep(WINDOW_S)
    records = rig.audited()
    assert len(records) <= 100
    assert sum(each.get("count", 1) for each in records) == 1000


def test_prefix_deletions_are_audited_with_their_user(rig: SecureRig) -> None:
    kv = rig.kv_as(rig.user("ann", "write"))

    def records_of(work: Any) -> list[dict[str, Any]]:
        for key in ("{p}1", "{p}2"):
            rig.do(kv.put(key, "v"))
        rig.logged.clear()
        rig.do(work)
        return essentials(rig.audited())

    async def delete_one(txn: Any) -> None:
        await txn.count("{p}")
        await txn.delete("{p}1")

    change = {"event": "change", "user": "ann", "result": "ok"}
    shard = shard_of(b"{p}", rig.do(kv.shard_count()))
    where = {**change, "shard": shard, "prefix": "{p}"}
    assert records_of(kv.delete_prefix("{p}")) == [{**where, "operation": "delete_slice", "from": "{p}1", "to": None}]
    assert records_of(kv.clear_shard(shard, b"{p}")) == [{**where, "operation": "clear"}]
    assert records_of(kv.run_transaction(lambda txn: txn.delete_prefix("{p}"))) == [
        {**change, "operation": "txn_commit", "prefixes": ["{p}"]}
    ]
    assert records_of(kv.run_transaction(delete_one)) == []
