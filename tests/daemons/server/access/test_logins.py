"""Modes, revocation, restarts and the forwarding fence, in a simulated cluster."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.machines.revisions import ABSENT_MARK
from raftkv.protocol.credentials import ClusterKey, Password, hash_secret
from raftkv.protocol.error_texts import STALE_FORWARDER
from raftkv.protocol.errors import BadRequest, Denied, Locked, NotAuthenticated, Unavailable, Unconfirmed
from raftkv.protocol.messages import Verb
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.gateway import GatewayQuestion
from raftkv.protocol.requests.reads import FOLLOWER_OK
from raftkv.protocol.users import Mode
from tests.daemons.server.access.rig import KEY, OTHER_KEY, SecureRig, daemon_of, read, relayed, txn
from tests.wire import AUTH, PUT, SECRET, TXN_LOCK, ReadOp, UsersOp

GET = read(ReadOp.GET, b"k", flags=FOLLOWER_OK)
ABSENT = [None, ABSENT_MARK, 0]


# ---- modes


@pytest.mark.long
def test_a_cluster_created_with_auth_on_is_never_open() -> None:
    with SecureRig(controllers=3, coordinators=1) as rig:
        assert rig.do(rig.admin.users()) == ("on", 1, ())
        assert all(daemon_of(process).store.identity.requires_key for process in rig.cluster.daemons)
        for process in rig.cluster.daemons:
            assert type(rig.ask(rig.open(process), (Verb.STATUS, []))) is NotAuthenticated
    assert not rig.log.count("without authentication") + rig.log.count("--auth on")


def test_a_new_group_serves_nobody_before_it_has_the_table() -> None:
    with SecureRig(servers=1, join=False) as rig:
        (controller,), (process,) = rig.controllers.processes, rig.servers
        rig.end(controller, "kill")
        rig.end(process, "lose_disk")
        process.start()
        rig.sleep(2)
        assert type(rig.ask(rig.open(process), GET)) is Unavailable
        with pytest.raises(NotAuthenticated):
            rig.open(process, role="controller")


def test_an_open_cluster_serves_anonymous_clients() -> None:
    for key in (None, KEY):
        with SecureRig("off", servers=1, key=key) as rig:
            assert rig.ask(rig.open(rig.servers[0]), GET) == ABSENT
            assert not any(daemon_of(process).store.identity.requires_key for process in rig.cluster.daemons)


def test_auth_on_does_not_close_an_existing_cluster_and_says_so() -> None:
    with SecureRig("off", groups=0) as rig:
        rig.restart_with(rig.servers[0], auth="on")
        rig.wait_ready()
        assert rig.do(rig.admin.users()).mode == "off"
    assert rig.log.count("turn it on only in a new cluster") == 1


@pytest.mark.long
def test_a_trial_audits_and_changes_no_reply() -> None:
    with SecureRig("off") as rig:
        leader, user, txid = rig.leader(), rig.user("app", "read", b"k"), rig.txid()
        rig.do(rig.admin.set_auth("trial"))
        rig.audited()
        anonymous, app = rig.open(leader), rig.open(leader, user)
        assert rig.ask(app, GET) == rig.ask(anonymous, GET) == ABSENT
        assert rig.ask(app, txn(TXN_LOCK, txid, txid, 0, [b"k"]))[0] == 0
        assert [(each["user"], each["operation"], each["result"]) for each in rig.audited()] == [
            (None, "get", "trial"),
            ("app", "txn_lock", "trial"),
        ]
        assert rig.ask(anonymous, (Verb.STATUS, []))["locks"][0]["txid"] == txid
        assert rig.ask(app, rig.write(PUT, b"k", b"v", None)).txn == txid
        with pytest.raises(NotAuthenticated):
            rig.open(leader, Password("app", "wrong"))
        rig.turn_on()
        assert anonymous.closed and rig.ask(app, GET) == ABSENT
        assert type(rig.ask(app, rig.write(PUT, b"k", b"v", None))) is Denied
        rig.do(rig.admin.set_auth("off"))
        assert rig.ask(rig.open(leader), GET) == ABSENT
        assert not daemon_of(leader).store.identity.requires_key


def test_nobody_locks_themselves_out() -> None:
    with SecureRig("off", groups=0, controllers=3) as rig:
        root, plain, turn_on = rig.user("root", "admin"), rig.user("plain"), rig.control(AUTH, Mode.ON)
        for process, request in ((rig.leader(), turn_on), (rig.follower(rig.controllers), relayed(turn_on))):
            for who in (None, plain):
                assert "only an admin" in str(rig.ask(rig.open(process, who), request))
        assert rig.ask(rig.open(process, root), request)[0] == 0


def test_authentication_needs_the_key_at_all_daemons() -> None:
    with SecureRig("off", servers=1) as rig:
        root = rig.user("root", "admin")
        for process in (rig.servers[0], rig.controllers.processes[0]):
            rig.restart_with(process, cluster_key=None)
            rig.wait_ready()
            with pytest.raises(BadRequest, match="no cluster key at"):
                rig.do(rig.controllers_as(root).set_auth("on"))
        assert "has no cluster key" in str(rig.ask(rig.open(process, root), rig.control(AUTH, Mode.ON)))


@pytest.mark.long
def test_the_key_rescues_an_admin_through_any_controller() -> None:
    with SecureRig(groups=0, controllers=3) as rig:
        rig.user("root", "admin")
        for process in rig.servers:
            only = [process.options.address]
            secret = rig.do(rig.controllers_as(KEY, controllers=only).new_secret("root")).secret
            assert rig.do(rig.controllers_as(Password("root", secret), controllers=only).users()).mode == "on"
            request = relayed(rig.control(SECRET, "root", hash_secret(only[0].encode()), False))
            assert rig.ask(rig.open(process, KEY), request)[0] == 0
            assert rig.do(rig.controllers_as(Password("root", only[0])).users()).mode == "on"
        with pytest.raises(NotAuthenticated, match="different cluster keys"):
            rig.do(rig.controllers_as(OTHER_KEY).users())


# ---- revocation and restarts


@pytest.mark.long
def test_a_revocation_closes_only_the_connections_that_lose_something() -> None:
    with SecureRig() as rig:
        old, other = rig.user("app", "read"), rig.user("other", "read")
        new = Password("app", rig.do(rig.admin.new_secret("app", keep_old=True)).secret)
        channels = [[rig.open(process, who) for process in rig.servers] for who in (old, new, other)]
        for change, closed in (
            (rig.admin.allow("app", "write"), 0),
            (rig.admin.drop_old_secret("app"), 1),
            (rig.admin.deny("app", "write"), 2),
            (rig.admin.remove_user("other"), 3),
        ):
            rig.do(change)
            assert [[each.closed for each in row] for row in channels] == [[n < closed] * 3 for n in range(3)]


@pytest.mark.long
def test_a_restarted_replica_serves_no_user_until_it_has_caught_up() -> None:
    with SecureRig() as rig:
        user, monitor, follower = rig.user("app", "read"), rig.user("monitor", "monitor"), rig.follower(rig.group)
        rig.end(follower, "kill")
        with pytest.raises(Unconfirmed, match=follower.host):
            rig.do(rig.controllers_as(KEY, timeout_s=1).remove_user("app"))
        rig.cut([follower.host], rig.group.hosts)
        rig.restart_with(follower)
        channel = rig.open(follower, user)
        assert type(rig.ask(channel, GET)) is type(rig.ask(channel, relayed(GET))) is Unavailable
        assert rig.ask(rig.open(follower, monitor), (Verb.STATUS, []))["auth"]["ready"] is False
        rig.heal()
        rig.wait_ready()
        assert channel.closed


def test_a_restarted_replica_serves_no_wrong_secret_while_authentication_is_off() -> None:
    with SecureRig("off") as rig:
        follower = rig.follower(rig.group)
        rig.cut([follower.host], rig.group.hosts)
        rig.restart_with(follower)
        channel = rig.open(follower, Password("made-up", "secret"))
        assert "has not confirmed its user table" in str(rig.ask(channel, GET))
        rig.heal()
        rig.wait_until(lambda: channel.closed, "the end of the connection")


def test_data_is_served_without_the_controllers_after_a_restart() -> None:
    with SecureRig(servers=1) as rig:
        user, (process,) = rig.user("app", "read"), rig.servers
        rig.end(rig.controllers.processes[0], "kill")
        rig.restart_with(process)
        rig.wait_until(daemon_of(process).logins.current.is_set, "a confirmed table")
        assert rig.ask(rig.open(process, user), GET) == ABSENT


@pytest.mark.parametrize("auth", ["on", "off"])
def test_a_restart_without_the_key_fails_only_while_authentication_is_on(auth: str) -> None:
    with SecureRig(auth, servers=1, coordinators=1) as rig:
        for process in rig.cluster.daemons:
            rig.restart_with(process, cluster_key=None, auth="off")
            assert ("start with --cluster-key" in str(process.exit_text)) == (auth == "on") != process.running


# ---- forwarding


class Forwarder(ClusterKey):
    """The key of a gateway that checks its users against table 1."""

    def to_wire(self) -> list[Any]:
        return [*super().to_wire()[:2], 1]


def test_a_forwarder_is_fenced_until_it_has_the_last_revocation() -> None:
    with SecureRig(servers=1) as rig:
        channel = rig.open(rig.leader(), Forwarder(KEY.keys), role="shardkv", gid=2)
        rig.user("app", "read")
        assert rig.ask(channel, GET) == ABSENT
        table = rig.do(rig.admin.deny("app", "read")).table

        async def get_after_announcing(number: int) -> Any:
            channel.send(Verb.USERS, [UsersOp.FORWARDS, number], 1, lambda _: None)
            return await channel.request(*GET, timeout_s=1)

        assert STALE_FORWARDER in str(rig.ask(channel, GET))
        with pytest.raises(Unavailable, match=STALE_FORWARDER):
            rig.do(get_after_announcing(table - 1))
        assert rig.do(get_after_announcing(table)) == ABSENT


@pytest.mark.long
def test_a_restarted_replica_serves_no_forwarder_until_it_has_caught_up() -> None:
    with SecureRig(servers=2) as rig:
        rig.user("app", "read")
        table, follower = rig.do(rig.admin.deny("app", "read")).table, rig.follower(rig.group)
        rig.cut([follower.host], rig.group.hosts)
        rig.restart_with(follower)
        assert daemon_of(follower).logins.table.num < table, "the crash must lose the revocation"
        channel = rig.open(follower, Forwarder(KEY.keys), role="shardkv", gid=2)
        assert "has not confirmed its user table" in str(rig.ask(channel, GET))
        assert "does not serve Redis" in str(rig.ask(channel, encode(GatewayQuestion("a:1", 1, []))))
        rig.heal()
        rig.wait_ready()
        assert STALE_FORWARDER in str(rig.ask(channel, GET))


@pytest.mark.long
def test_a_relay_with_an_old_table_forwards_nothing() -> None:
    with SecureRig("off") as rig:
        user, follower = rig.user("app", "read"), rig.follower(rig.group)
        channel = rig.open(follower, user)
        assert type(rig.ask(channel, relayed((Verb.USERS, [UsersOp.FORWARDS, 10**9])))) is BadRequest
        rig.turn_on()
        other = rig.open(follower, rig.user("other", "read"))
        assert rig.ask(channel, relayed(GET)) == ABSENT
        follower.engine_stalls = True
        rig.do(rig.kv_as(KEY).put(b"stalls", b"the follower"))
        with pytest.raises(Unconfirmed):
            rig.do(rig.controllers_as(KEY, timeout_s=1).deny("app", "read"))
        assert STALE_FORWARDER in str(rig.ask(channel, relayed(GET)))
        follower.engine_stalls = False
        rig.do(rig.admin.confirm_users())
        assert channel.closed and rig.ask(other, relayed(GET)) == ABSENT


@pytest.mark.long
def test_a_forwarded_read_that_waits_for_a_revocation_is_refused() -> None:
    with SecureRig(servers=2) as rig:
        rig.user("app", "read")
        follower = rig.follower(rig.group)
        channel = rig.open(follower, Forwarder(KEY.keys), role="shardkv", gid=2)
        follower.engine_stalls = True
        rig.do(rig.kv_as(KEY).put(b"stalls", b"the follower"))
        with pytest.raises(Unconfirmed):
            rig.do(rig.controllers_as(KEY, timeout_s=1).deny("app", "read"))

        async def get_while_it_catches_up() -> Any:
            asyncio.get_running_loop().call_later(0.05, setattr, follower, "engine_stalls", False)
            return await channel.request(*GET, timeout_s=5)

        with pytest.raises(Unavailable, match=STALE_FORWARDER):
            rig.do(get_while_it_catches_up())


@pytest.mark.long
def test_a_relay_ignores_the_cluster_version_in_a_clients_hello() -> None:
    with SecureRig(servers=2) as rig:
        user, follower = rig.user("app", "read"), rig.follower(rig.group)
        for cluster_version in (0, 1, 99):
            assert (
                rig.ask(
                    rig.open(follower, user, cluster_version=cluster_version, highest=cluster_version), relayed(GET)
                )
                == ABSENT
            )
        assert len(daemon_of(follower).member.relay._dialling) == 1


# ---- transaction IDs


@pytest.mark.long
@pytest.mark.parametrize("is_relayed", [False, True])
def test_only_an_admin_learns_the_txid_of_another_client(is_relayed: bool) -> None:
    with SecureRig(servers=2) as rig:
        leader, txid = rig.leader(), rig.txid()
        holder = rig.open(leader, KEY)
        for who, shown in ((rig.user("app", "write,backup"), b""), (rig.user("root", "admin"), txid)):
            channel = rig.open(rig.follower(rig.group) if is_relayed else leader, who)
            for request in (rig.write(PUT, b"k", b"v", None), txn(TXN_LOCK, rig.txid(), rig.txid(), 0, [b"k"])):
                assert rig.ask(holder, txn(TXN_LOCK, txid, bytes(16), 0, [b"k"]))[0] == 0
                error = rig.ask(channel, relayed(request) if is_relayed else request)
                assert (type(error), error.txn) == (Locked, shown)
            rig.ask(holder, read(ReadOp.QUEUE, txid, [b"q"]))
            request = read(ReadOp.QUEUE, waiter := rig.txid(), [b"q"])
            assert rig.ask(channel, relayed(request) if is_relayed else request) == shown
            for each in (txid, waiter):
                rig.ask(holder, read(ReadOp.QUEUE, each, []))
            (lock,) = rig.ask(rig.open(leader, who), (Verb.STATUS, []))["locks"]
            assert (lock["txid"], lock["keys"]) == (shown, [b"k"] if shown else [])


@pytest.mark.long
def test_a_coordinator_shows_txids_only_to_an_admin() -> None:
    with SecureRig(servers=1, coordinators=1) as rig:
        coordinator, txid = rig.cluster.daemons[-1], rig.txid()
        channels = [rig.open(coordinator, who) for who in (rig.user("m", "monitor"), rig.user("root", "admin"))]
        rig.end(rig.servers[0], "pause")
        rig.ask(channels[1], (Verb.COORDINATE, [1, txid, [[0, [], [[b"k", b"v"]]]]]))
        assert [rig.ask(each, (Verb.STATUS, []))["transactions"][0]["txid"] for each in channels] == [b"", txid]


def test_a_reader_cannot_make_writers_queue() -> None:
    with SecureRig(servers=1) as rig:
        reader, writer = (rig.open(rig.leader(), rig.user(name, name)) for name in ("read", "write"))
        assert rig.ask(reader, read(ReadOp.QUEUE, rig.txid(), [b"k"])) == []
        assert rig.ask(writer, read(ReadOp.QUEUE, rig.txid(), [b"k"])) == [ABSENT]
