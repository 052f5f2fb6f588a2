"""Logging in and out, the limits before login, revocation, and a node whose user table isn't confirmed."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest

from raftkv.daemons.options import DaemonOptions
from raftkv.protocol.error_texts import STALE_FORWARDER
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.limits import HELLO_BYTES_MAX, LOGIN_TIMEOUT_S
from raftkv.protocol.transport.strangers import Strangers
from raftkv.protocol.users import ADMIN, CERTIFICATE, CHANNEL, READ, SCRIPT, WRITE, Mode, User
from raftkv.redis.connection import LOGIN_EXTENSION_S_MAX, LOGIN_STEP_BYTES, RedisConnection
from raftkv.redis.pipeline import HOLD_S
from raftkv.redis.pubsub.bus import Link
from raftkv.redis.session.login import LOADING, WRONGPASS
from tests.protocol.request_samples import decoded
from tests.redis.auth_rig import NO_KEY, NOAUTH, SECRET, AuthRig, with_users
from tests.redis.rig import FakeTransport, many

APP = {b"a/": WRITE | CHANNEL, b"": SCRIPT}
ROOT = {b"": ADMIN}
AUTH = f"AUTH app {SECRET}"


def test_without_users_auth_answers_like_a_redis_without_passwords() -> None:
    async def script(rig: AuthRig) -> None:
        first, *rest = await rig.client().call("AUTH x", "AUTH default x", *["AUTH app x"] * 4, "ACL WHOAMI")
        assert first.startswith("ERR AUTH <password> called") and rest == [b"OK", *[WRONGPASS] * 4, b"default"]
        assert rig.audit == []

    with_users(script, Mode.OFF)


@pytest.mark.parametrize("mode", list(Mode))
def test_ways_to_log_in_and_out(mode: Mode) -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client()
        assert await client.call(f"AUTH {SECRET}", "ACL WHOAMI", AUTH, "ACL WHOAMI") == [
            b"OK", b"default", b"OK", b"app",
        ]  # fmt: skip
        logged_out = NOAUTH if mode == Mode.ON else b"default"
        assert await client.call("AUTH app wrong", "ACL WHOAMI") == [WRONGPASS, logged_out]
        hello, info = await client.call(f"HELLO 2 AUTH app {SECRET} SETNAME me", "CLIENT INFO")
        assert b"proto" in hello and b" name=me " in info and b" user=app " in info
        assert await client.call("RESET", "ACL WHOAMI") == [b"RESET", logged_out]
        assert await client.call("HELLO 3 AUTH app wrong") == [WRONGPASS] and not client.connection.session.resp3

    with_users(script, mode, app=APP, default={})


def test_auth_takes_effect_at_its_place_in_a_pipeline() -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client()
        replies = await client.call("GET b/k", f"AUTH root {SECRET}", "SET b/k 1", "GET b/k", AUTH, "GET b/k")
        assert replies == [NOAUTH, b"OK", b"OK", b"1", b"OK", NO_KEY]
        for log_in in (f"AUTH root {SECRET}", f"HELLO 2 AUTH root {SECRET}"):
            _, refused, _, aborted, user = await client.call("MULTI", log_in, "GET a/k", "EXEC", "ACL WHOAMI")
            assert (refused, aborted[:9], user) == ("ERR AUTH is not allowed inside MULTI", "EXECABORT", b"app")

    with_users(script, app=APP, root=ROOT)


def test_a_change_of_user_ends_subscriptions_and_watches() -> None:
    async def script(rig: AuthRig) -> None:
        client, root = rig.client("root"), rig.client("root")
        await client.call("HELLO 3", "WATCH b/k", "SUBSCRIBE b/c", "PSUBSCRIBE *", f"AUTH root {SECRET}")
        assert await root.call("PUBLISH b/c m") == [2]
        replies = await client.call(AUTH, "MULTI", "EXEC")
        assert [list(each) for each in replies[2:4]] == [[b"unsubscribe", b"b/c", 1], [b"punsubscribe", b"*", 0]]
        assert replies[-1].startswith("EXECABORT") and await root.call("PUBLISH b/c m") == [0]

    with_users(script, app=APP, root=ROOT)


def test_a_certificate_logs_in() -> None:
    async def script(rig: AuthRig) -> None:
        rig.rig.logins.table.users["host"] = User((CERTIFICATE,), APP)
        client, idle, unknown = rig.client(), rig.client(), rig.client()
        client.transport.common_name = idle.transport.common_name = "host"
        unknown.transport.common_name = "app"
        assert await client.call("ACL WHOAMI", AUTH, "RESET", "ACL WHOAMI") == [b"host", b"OK", b"RESET", b"host"]
        assert await unknown.call("PING", ["AUTH", "app", ""]) == [NOAUTH, WRONGPASS]
        await asyncio.sleep(LOGIN_TIMEOUT_S + 1)
        assert await idle.call("ACL WHOAMI") == [b"host"] and unknown.transport.closed

    with_users(script, app=APP)


def test_an_idle_client_with_a_certificate_is_no_stranger() -> None:
    """Admission control asks as soon as the TLS handshake has ended."""

    async def script(rig: AuthRig) -> None:
        rig.rig.logins.table.users["host"] = User((CERTIFICATE,), APP)
        idle = rig.client()
        idle.transport.common_name = "host"
        assert not idle.connection.needs_login()
        rig.change(Mode.ON)
        assert await idle.call("ACL WHOAMI") == [b"host"] and rig.client().connection.needs_login()

    with_users(script, Mode.TRIAL)


@pytest.mark.parametrize("mode", list(Mode))
def test_a_secret_replaces_an_optional_certificate_in_every_mode(mode: Mode, monkeypatch: pytest.MonkeyPatch) -> None:
    async def script(rig: AuthRig) -> None:
        replies = await rig.client().call("GET b/k", AUTH, "GET b/k", "RESET", "GET b/k")
        assert replies == [NOAUTH, b"OK", NO_KEY if mode == Mode.ON else None, b"RESET", NOAUTH]
        results = [each["result"] for each in rig.audit if each["user"] == "app"]
        assert results == {Mode.OFF: [], Mode.TRIAL: ["trial"], Mode.ON: ["refused"]}[mode]

    monkeypatch.setattr(DaemonOptions, "needs_secret_or_certificate", True)
    with_users(script, mode, app=APP)


def test_flushes_are_audited_with_their_user() -> None:
    async def script(rig: AuthRig) -> None:
        assert await rig.client("root").call("FLUSHDB", "FLUSHALL") == [b"OK", b"OK"]
        audited = [(each["user"], each["operation"], each.get("database")) for each in rig.audit]
        assert audited == [("root", "redis:flushdb", 0), ("root", "redis:flushall", None)]

    with_users(script, root=ROOT)


def test_clients_are_listed_and_killed_by_user() -> None:
    async def script(rig: AuthRig) -> None:
        rig.change(**{"名 前": {}})  # type: ignore[arg-type]
        app, other = rig.client("app"), rig.client()
        assert await other.call(["AUTH", "名 前", SECRET]) == [b"OK"]
        listed, killed, unknown = await rig.client("root").call(
            "CLIENT LIST", "CLIENT KILL USER app", "CLIENT KILL USER x"
        )
        assert re.findall(r" user=(\S*)", listed.decode()) == ["app", r"名\x20前", "root"]
        assert (killed, unknown) == (1, "ERR No such user 'x'")
        assert app.transport.closed and not other.transport.closed
        assert (rig.audit[0]["user"], rig.audit[0]["operation"]) == ("root", "redis:client|kill")

    with_users(script, app=APP, root=ROOT)


def test_a_client_that_has_to_log_in_is_not_the_default_user() -> None:
    async def script(rig: AuthRig) -> None:
        stranger, root = rig.client(), rig.client("root")
        assert await root.call("CLIENT KILL USER default") == ["ERR No such user 'default'"]
        rig.change(default={})
        rig.client("default")
        listed, killed = await root.call("CLIENT LIST", "CLIENT KILL USER default")
        assert re.findall(rb" user=(\S*)", listed) == [b"", b"root", b"default"]
        assert killed == 1 and not stranger.transport.closed

    with_users(script, root=ROOT)


def test_config_does_not_claim_that_there_is_no_password() -> None:
    async def script(rig: AuthRig) -> None:
        setting, refusal = await rig.client("root").call("CONFIG GET requirepass", ["CONFIG", "SET", "requirepass", ""])
        assert setting == [] and "raftkv-ctl secret" in refusal

    with_users(script, root=ROOT)


def test_no_error_or_audit_record_has_a_secret() -> None:
    async def script(rig: AuthRig) -> None:
        mistakes = ["AUHT app {}", "AUTH {} app", "HELLO 3 {}", "{}", "ACL SETUSER u >{}", "ACL {}", "CLIENT {}"]
        replies = [(await rig.client().call(line.format(SECRET)))[0] for line in [*mistakes, "X " + "y" * 90 + " {}"]]
        assert all(isinstance(reply, str) for reply in replies) and "raftkv-ctl" in replies[4]
        assert rig.audit and SECRET[:8] not in repr([replies, rig.audit])

    with_users(script, app=APP)


# ---- before login


def test_three_failures_close_the_connection() -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client()
        assert await client.call("AUTH app x", "PING", ["AUTH", "", "x"], AUTH) == [WRONGPASS, NOAUTH, WRONGPASS]
        assert client.transport.closed

    with_users(script, app=APP)


HANDSHAKE = ["HELLO 3", "SELECT 1", "READONLY", "CLIENT SETNAME x", *["CLIENT SETINFO LIB-NAME x"] * 2]


def test_a_handshake_does_not_use_up_the_refusals() -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client()
        replies = await client.call(*HANDSHAKE, "GET a/k", "HELLO 3 AUTH app x")
        assert [reply.split()[0] for reply in replies] == ["NOAUTH"] * 7 + ["WRONGPASS"]
        assert len(rig.audit) == len(replies) and not client.transport.closed
        assert await client.call("HELLO 3 AUTH app y") == [WRONGPASS] and client.transport.closed

    with_users(script, app=APP)


@pytest.mark.parametrize("command", HANDSHAKE[:-1])
def test_a_handshake_cannot_be_repeated_without_bound(command: str) -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client()
        for _ in range(HELLO_BYTES_MAX // LOGIN_STEP_BYTES + 1):
            client.send(command)
        assert client.transport.closed and client.replies()[-1] == "ERR Protocol error: too much data before AUTH"

    with_users(script, app=APP)


def test_a_client_has_limited_time_to_log_in() -> None:
    async def script(rig: AuthRig) -> None:
        clients = stranger, app, reset = rig.client(), rig.client("app"), rig.client("app")
        await asyncio.sleep(LOGIN_TIMEOUT_S - 1)
        await reset.call("RESET")
        await asyncio.sleep(2)
        assert [client.transport.closed for client in clients] == [True, False, False]
        await asyncio.sleep(LOGIN_TIMEOUT_S)
        assert reset.transport.closed and not app.transport.closed and stranger.replies()[0].startswith("NOAUTH")

    with_users(script, app=APP)


@pytest.mark.parametrize("backlog_s", [5.0, 1e6])
def test_the_backlog_of_the_daemon_extends_the_time_to_log_in(backlog_s: float) -> None:
    async def script(rig: AuthRig) -> None:
        strangers = Strangers(lambda: 0.0)
        strangers.backlog_s = 100.0
        connection = RedisConnection(rig.rig.gateway, rig.rig.holdings, strangers)
        connection.connection_made(transport := FakeTransport(connection))
        strangers.backlog_s += backlog_s
        await asyncio.sleep(LOGIN_TIMEOUT_S + min(backlog_s, LOGIN_EXTENSION_S_MAX) - 1)
        assert not transport.closed
        await asyncio.sleep(2)
        assert transport.closed

    with_users(script, app=APP)


@pytest.mark.parametrize("data", [b"*2\r\n$4\r\nAUTH\r\n$9999999\r\n" + b"x" * 70_000, b"x\n" * 100_000], ids=len)
def test_memory_is_bounded_before_login(data: bytes) -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client()
        client.connection.data_received(data)
        assert client.transport.closed and len(client.transport.sent) < HELLO_BYTES_MAX
        assert client.replies()[-1] == "ERR Protocol error: too much data before AUTH"

    with_users(script)


def test_large_requests_may_follow_auth_in_the_same_read() -> None:
    async def script(rig: AuthRig) -> None:
        client, data = rig.client(), many(AUTH, "SET a/j 1", ["SET", "a/k", "x" * 200_000], "STRLEN a/k")
        client.connection.data_received(data[:100_000])
        client.connection.data_received(data[100_000:])
        assert await client.call() == [b"OK", b"OK", b"OK", 200_000] and client.transport.reading

    with_users(script, app=APP)


def test_commands_wait_for_the_user_table() -> None:
    async def script(rig: AuthRig) -> None:
        logins, early = rig.rig.logins, rig.client()
        logins.current.clear()
        early.send(AUTH, "GET a/k", "GET a/k", "GET a/k")
        await asyncio.sleep(HOLD_S - 1)
        late = rig.client()
        late.send(AUTH, "SET a/k 1")
        assert early.replies() == []
        await asyncio.sleep(2)
        assert early.replies() == [LOADING] * 4 and late.replies() == [] and rig.reached == []
        logins.confirm()
        assert await late.call() == [b"OK", b"OK"] and await early.call(AUTH, "GET a/k") == [b"OK", b"1"]
        assert rig.audit == []

    with_users(script, app=APP)


def test_a_select_that_times_out_leaves_no_database() -> None:
    """Many clients ignore the error of SELECT. With a certificate they would go on in database 0."""

    async def script(rig: AuthRig) -> None:
        logins, client = rig.rig.logins, rig.client()
        logins.table.users["host"] = User((CERTIFICATE,), ROOT)
        client.transport.common_name = "host"
        logins.current.clear()
        client.send("SELECT 3")
        await asyncio.sleep(HOLD_S + 1)
        logins.confirm()
        loading, refused, *rest = await client.call("FLUSHDB", "SELECT 3", "GET k")
        assert (loading, refused[:24], rest) == (LOADING, "ERR SELECT 3 was refused", [b"OK", None])

    with_users(script)


# ---- revocation


@pytest.mark.parametrize("grants", [None, {b"a/": READ}], ids=["removed", "reduced"])
def test_a_revocation_ends_multi_subscriptions_and_paused_commands(grants: Any) -> None:
    async def script(rig: AuthRig) -> None:
        root, (multi, subscriber, paused) = rig.client("root"), (rig.client("app") for _ in range(3))
        await multi.call("MULTI", "SET a/k 1")
        await subscriber.call("SUBSCRIBE a/c")
        await root.call("CLIENT PAUSE 5000 WRITE")
        paused.send("SET a/k 2")
        rig.change(app=grants)
        multi.send("EXEC")
        assert await root.call("CLIENT UNPAUSE", "PUBLISH a/c m", "GET a/k") == [b"OK", 0, None]
        assert all(each.transport.closed and each.replies() == [] for each in (multi, subscriber, paused))

    with_users(script, app=APP, root=ROOT)


def test_a_revocation_ends_the_retries_of_its_user_only() -> None:
    """The SDK retries a batch until its deadline."""

    async def script(rig: AuthRig) -> None:
        remote = rig.rig.remote
        remote.is_serving = False
        await rig.rig.become_follower()
        clients = [rig.client(user) for user in ("root", "app", "root", "app", "root", "app")]
        for client in clients[:5]:
            client.send("INCR a/k")
        await remote.serve()
        [batch] = remote.batches
        clients[5].send("INCR a/k")
        rig.change(app=None)
        assert len(batch.jobs) == 2 and batch.timeout.deadline_s == float("-inf")
        remote.is_serving = True
        await remote.serve(Unavailable(STALE_FORWARDER))
        assert [await client.call() for client in clients[::2]] == [[1], [2], [3]]
        assert remote.stored[b"a/k"].value == b"3"

    with_users(script, app=APP, root=ROOT)


def test_an_exec_that_is_revoked_in_flight_publishes_nothing() -> None:
    async def script(rig: AuthRig) -> None:
        rig.client("app").send("MULTI", "GET a/k", "PUBLISH a/c m", "EXEC")
        rig.change(app=None)
        await rig.rig.settle()
        assert [name for name, _ in rig.reached] == ["look_up"]

    with_users(script, app=APP)


@pytest.mark.parametrize("before", [Mode.OFF, Mode.TRIAL])
@pytest.mark.parametrize(
    "commands",
    [
        "SUBSCRIBE {}c",
        "PSUBSCRIBE {}*",
        "WATCH {}k",
        "MULTI; SET {}k 1",
        "SET a/k 1; SET {}k 1",
        "EVAL return(redis.call('get','{}k')) 0",
    ],
)
def test_turning_on_closes_only_clients_beyond_their_permissions(commands: str, before: Mode) -> None:
    async def script(rig: AuthRig) -> None:
        remote = rig.rig.remote
        remote.is_serving = False
        if "SET a/k" in commands:
            await rig.rig.become_follower()
        clients = rig.client("app"), rig.client("app"), rig.client()
        for client, prefix in zip(clients, ("a/", "b/", "a/"), strict=True):
            await client.call(*commands.format(prefix).split("; "))
        for batch in remote.batches if "EVAL" in commands else ():  # they have run, and aren't committed
            await rig.rig.gateway.runner.run(batch, {}, remote.source)
        rig.change(Mode.ON)
        assert [client.transport.closed for client in clients] == [False, True, True]

    with_users(script, before, app=APP)


class Fenced:
    """A channel to this very node, under another name. It refuses requests while the sender `is_stale`."""

    closed = False

    def __init__(self, rig: AuthRig) -> None:
        self.is_stale = True
        self.accepted: list[Any] = []
        self._bus = bus = rig.rig.gateway.bus
        bus._follow_map()
        link = Link("b:1")
        link.channel = self  # type: ignore[assignment]
        bus._links[link] = rig.rig.gateway.tasks.start(bus._keep(link), "link")

    async def request(self, verb: int, body: list[Any], *, timeout_s: float) -> Any:
        if self.is_stale:
            raise Unavailable(STALE_FORWARDER)
        self.accepted.append(body)
        return self._bus.handle(decoded(verb, ["b:1", 7, *body[2:]]))

    def abort(self) -> None:
        pass


def test_the_bus_retries_and_drops_only_the_messages_of_a_revoked_user() -> None:
    async def script(rig: AuthRig) -> None:
        other, subscriber = Fenced(rig), rig.client("root")
        await subscriber.call("SUBSCRIBE a/c")
        for number, user in enumerate(("root", "app", "root")):
            client = rig.client(user)
            await client.call(f"PUBLISH a/c {number}")
            client.connection.connection_lost(None)
        assert [message for *_, message in subscriber.replies()] == [b"0", b"1", b"2"]  # the local delivery
        rig.change(app=None)
        other.is_stale = False
        await asyncio.sleep(1)
        assert [message for *_, message in subscriber.replies()] == [b"0", b"2"] and not subscriber.transport.closed

    with_users(script, app=APP, root=ROOT)


@pytest.mark.parametrize("is_revoked", [False, True])
def test_a_broadcast_is_retried_unless_its_user_is_revoked(is_revoked: bool) -> None:
    async def script(rig: AuthRig) -> None:
        other, client = Fenced(rig), rig.client("root")
        client.send("SCRIPT FLUSH")
        await asyncio.sleep(0.1)
        rig.change(root=None if is_revoked else ROOT)
        other.is_stale = False
        await asyncio.sleep(0.1)
        assert any([b"SCRIPT", b"FLUSH"] in body for body in other.accepted) is not is_revoked
        assert client.replies() == ([] if is_revoked else [b"OK"])

    with_users(script, root=ROOT)
