"""Keyspace notifications, from a watch whose events the test supplies."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from raftkv.client.watch.events import Change, Event, Progress, Reset
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.protocol.users import ADMIN, CHANNEL, READ, Mode
from raftkv.redis.connection import UNREAD_BYTES_MAX
from raftkv.redis.execution.databases import PREFIXES
from raftkv.redis.wire import globs
from raftkv.sim.workloads.redis_user import Gateways
from tests.redis.auth_rig import AuthRig, Client
from tests.redis.notification_rig import SCOPE, Node, idle
from tests.redis.rig import RedisRig, on_a_leader
from tests.redis.simulated import GatewayRig

SETS = "__keyevent@0__:set"


def put(key: bytes, ttl_s: float | None = None) -> Change:
    return Change("put", key, None, 1, 0, ttl_s)


def with_flags(flags: str, mode: str = "plain") -> Callable[[Callable[[Node], Awaitable[None]]], Callable[[], None]]:
    def decorate(script: Callable[[Node], Awaitable[None]]) -> Callable[[], None]:
        async def run(rig: RedisRig) -> None:
            node = Node(rig)
            await node.configure(flags)
            await script(node)

        def test() -> None:
            on_a_leader(run, mode)

        return test

    return decorate


def heard(client: Client) -> list[str]:
    return [b" ".join(message[-2:]).decode() for message in client.replies()]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("EA", ["set a", "set b", "expire b", "expire c", "persist d", "del e", "expired f"]),
        ("Ex", ["expired f"]),
        ("Eg", ["expire b", "expire c", "persist d", "del e"]),
        ("E$", ["set a", "set b"]),
    ],
)
def test_flags_select_events(flags: str, expected: list[str]) -> None:
    @with_flags(flags)
    async def script(node: Node) -> None:
        client = await node.subscriber("psubscribe *")
        others = [("ttl", b"c", 5.0), ("ttl", b"d", None), ("delete", b"e", None), ("expire", b"f", None)]
        await node.commit(put(b"a"), put(b"b", 5.0), *(Change(kind, key, None, 1, 0, s) for kind, key, s in others))
        assert heard(client) == [f"__keyevent@0__:{each}" for each in expected]

    script()


@pytest.mark.parametrize(
    ("flag", "expected"),
    [("l", "rpush rpush lpop"), ("h", "hset"), ("s", "sadd"), ("z", "zpopmin"), ("t", "xadd"), ("g", "del"), ("$", "")],
)
def test_flags_select_the_events_of_collections(flag: str, expected: str) -> None:
    @with_flags(f"K{flag}")
    async def script(node: Node) -> None:
        client = await node.subscriber("psubscribe *")
        operations = ("rpush", "rpush", "lpop", "del", "hset", "sadd", "zpopmin", "xadd", "unknown")
        await node.commit(Change("put", b"k", None, 1, 0, None, "stream", operations))
        assert heard(client) == [f"__keyspace@0__:k {each}" for each in expected.split()]

    script()


@with_flags("KEA")
async def test_both_channels_in_both_protocols_and_no_reserved_keys(node: Node) -> None:
    old = await node.subscriber("psubscribe __key*")
    new = await node.subscriber("hello 3", "subscribe __keyspace@15__:k")
    await node.commit(put(PREFIXES[15] + b"k"), put(b"\xffredis-db16:k"))
    assert old.replies() == [
        [b"pmessage", b"__key*", b"__keyspace@15__:k", b"set"],
        [b"pmessage", b"__key*", b"__keyevent@15__:set", b"k"],
    ]
    assert new.transport.sent == b">3\r\n$7\r\nmessage\r\n$17\r\n__keyspace@15__:k\r\n$3\r\nset\r\n"


@with_flags("EA", "cluster")
async def test_cluster_mode_reports_what_its_own_group_committed(node: Node) -> None:
    client = await node.subscriber(f"subscribe {SETS}")
    await node.commit(put(b"theirs"), gid=2)
    await node.commit(put(b"ours"))
    assert heard(client) == [f"{SETS} ours"]


@with_flags("EA")
async def test_one_watch_runs_only_while_a_subscription_could_match(node: Node) -> None:
    await node.subscriber("subscribe news __keyspace@0__:k", "psubscribe news.*", f"ssubscribe {SETS}")
    assert node.watches == []
    clients = [await node.subscriber(each) for each in (f"subscribe {SETS}", "psubscribe __key*")]
    for flags, watches in (("", 0), ("EA", 1), ("A", 0), ("Ee", 0), ("El", 1), ("Ex", 1), ("Eg", 1)):
        await node.configure(flags)
        assert len(node.watches) == watches, flags
    for client in clients:
        assert len(node.watches) == 1
        await node.ask(client, "reset")
        await node.report(Progress(SCOPE, {}, 0.0))
    assert node.watches == []


@with_flags("EA")
async def test_subscribe_is_confirmed_after_the_watch_has_started(node: Node) -> None:
    node.may_start.clear()
    client, silent, gone = Client(node.rig), Client(node.rig), Client(node.rig)
    assert await node.ask(client, f"subscribe {SETS}", "ping") == []
    assert await node.ask(silent, "client reply off", "psubscribe *") == []
    assert await node.ask(gone, "psubscribe __*") == []
    gone.connection.connection_lost(None)
    await node.configure("KEA")  # there is no subscriber yet, so this restarts the watch
    node.may_start.set()
    await idle()
    assert client.replies() == [[b"subscribe", SETS.encode(), 1], [b"pong", b""]]
    assert silent.replies() == [[b"psubscribe", b"*", 1]]
    assert len(node.watches) == 1
    assert [list(names) for names in node.rig.gateway.bus.subscriptions.of.values()] == [[SETS.encode()], [], [b"*"]]


@with_flags("")
async def test_config_set_is_answered_after_the_watch_has_started(node: Node) -> None:
    await node.subscriber(f"subscribe {SETS}")
    node.may_start.clear()
    admin = Client(node.rig)
    assert await node.ask(admin, "config set notify-keyspace-events EA") == []
    node.may_start.set()
    await idle()
    assert (admin.replies(), len(node.watches)) == ([b"OK"], 1)


@with_flags("")
async def test_a_watch_that_cannot_start_closes_and_refuses_subscribers(node: Node) -> None:
    early = await node.subscriber(f"subscribe {SETS}")
    node.start_error = Unavailable("no leader")
    await node.configure("EA")
    assert early.transport.closed
    refusal, pong = await node.ask(Client(node.rig), f"subscribe {SETS}", "ping")
    assert refusal.startswith("CLUSTERDOWN") and pong == b"PONG"


@pytest.mark.parametrize("end", [Reset(SCOPE, "a range of keys was flushed"), Unavailable("no progress")])
def test_a_gap_closes_only_the_affected_subscribers(end: Event | RaftKVError) -> None:
    @with_flags("EA")
    async def script(node: Node) -> None:
        clients = [await node.subscriber(each) for each in (f"subscribe {SETS}", "psubscribe *", "subscribe news")]
        await node.report(end)
        assert ([client.transport.closed for client in clients], node.watches) == ([True, True, False], [])
        client = await node.subscriber(f"subscribe {SETS}")
        await node.commit(put(b"k"))
        assert heard(client) == [f"{SETS} k"]

    script()


@with_flags("EA")
async def test_a_subscriber_hears_only_of_keys_that_it_may_read(node: Node) -> None:
    auth, grants = AuthRig(node.rig), {b"__key": CHANNEL, b"a/": READ}
    auth.change(Mode.TRIAL, app=grants, admin={b"": ADMIN})
    app, admin = [await node.subscriber("psubscribe __key*", client=auth.client(user)) for user in ("app", "admin")]
    changes = put(b"a/1"), put(b"b/1"), put(PREFIXES[1] + b"a/1")
    everything = [f"{SETS} a/1", f"{SETS} b/1", "__keyevent@1__:set a/1"]
    for mode, users, expected in (
        (Mode.TRIAL, {}, everything),
        (Mode.ON, {}, everything[:1]),
        (Mode.ON, {"app": grants | {b"b/": READ}}, everything[:2]),
        (Mode.ON, {"app": grants}, []),
    ):
        auth.change(mode, **users)
        await node.commit(*changes)
        assert (heard(app), heard(admin)) == (expected, everything)
    assert (app.transport.closed, admin.transport.closed) == (True, False)


@pytest.mark.long
@with_flags("EA")
async def test_a_slow_subscriber_is_closed_within_one_batch(node: Node) -> None:
    slow = await node.subscriber(f"subscribe {SETS}")
    await node.commit(*[put(b"k" * 8_000)] * 5_000)
    assert slow.transport.closed
    assert UNREAD_BYTES_MAX < slow.transport.get_write_buffer_size() < UNREAD_BYTES_MAX + 256 * 1024


@with_flags("Ex")
async def test_a_refused_config_set_changes_nothing(node: Node) -> None:
    requests = "config set notify-keyspace-events KEA maxclients 0", "config set notify-keyspace-events kea"
    *refusals, setting = await node.ask(Client(node.rig), *requests, "config get notify*")
    assert [each[:21] for each in refusals] == ["ERR CONFIG SET failed"] * 2
    assert setting == [b"notify-keyspace-events", b"xE"]


@pytest.mark.parametrize("is_valid", [True, False])
def test_long_patterns_are_parsed_one_per_iteration_and_subscribed_atomically(
    is_valid: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    patterns = [f"{number}*".ljust(8_000, "x") for number in range(3)] + ["ok" if is_valid else "?" * 300]
    parse, iterations = globs._parts, []

    async def script(rig: RedisRig) -> None:
        ticks = 0

        async def tick() -> None:
            nonlocal ticks
            for ticks in range(100):  # noqa: B007
                await asyncio.sleep(0)

        node, client = Node(rig), Client(rig)
        monkeypatch.setattr(globs, "_parts", lambda pattern: iterations.append(ticks) or parse(pattern))
        replies, _ = await asyncio.gather(node.ask(client, ["psubscribe", *patterns]), tick())
        assert len(set(iterations)) == len(iterations) == 4
        assert len(replies) == 4 if is_valid else "256 characters" in replies[0]
        assert len(rig.gateway.bus.subscriptions._globs) == 4 * is_valid

    on_a_leader(script)


@pytest.mark.long
def test_config_set_enables_notifications_at_every_daemon() -> None:
    with GatewayRig() as rig:
        clerk = rig.clerk()
        subscriber = Gateways(lambda: rig.cluster.serving_groups[1].hosts, clerk.rng, 60)
        clerk.do(subscriber.ask(b"SUBSCRIBE", b"__keyevent@0__:set"))
        assert rig.call("CONFIG SET notify-keyspace-events E$", "SET k 1", gid=1) == [b"OK", b"OK"]
        rig.wait_until(lambda: list(subscriber.client.messages) == [b"k"], "the notification")
