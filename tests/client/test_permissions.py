"""Every public method of the SDK on a real cluster with authentication: allowed with its permission, else refused."""

import asyncio
import inspect
import itertools
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, aclosing, closing, nullcontext, suppress
from types import SimpleNamespace

import pytest

import raftkv
from raftkv import BadRequest, Changes, Denied, Forecast, LockLost, MemberOp, NotAuthenticated
from raftkv.client.blocking.shortcut import Shortcut
from raftkv.client.txn import attempts
from raftkv.client.watch.sharing import BUSY_REPLIES_MIN
from raftkv.machines.shardkv.changes.journal_reads import EXAMINED_MAX
from tests.virtual import NEVER_S
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("permissions")]

VALUE = "7654321"
KEY = "{a}k"
NAMES = (f"user{n}" for n in itertools.count())


class World:
    """A cluster, clients with its key, and one user for each set of permissions on the prefix {a}."""

    def __init__(self, stack):
        self.cluster = stack.enter_context(raftkv.testing.cluster(auth=True, shards=4))
        self.controllers = self.cluster.controllers
        key = {"cluster_key": self.cluster.cluster_key, "timeout_s": HANG_S}
        self.kv = stack.enter_context(raftkv.connect(self.controllers, **key))
        self.admin = stack.enter_context(raftkv.SyncControllers(self.controllers, **key))
        self.kv.retain("", 3_600, all=True)
        assert self.kv.put(KEY, "first") == 1
        self.logins = {
            None: {"timeout_s": HANG_S},
            "": self.user(("write", "{b}")),
            **{name: self.user((name, "{a}")) for name in ("read", "write")},
            **{name: self.user((name, "")) for name in ("monitor", "admin")},
            "all but monitor": self.user(("write,channel,script", "")),
            "all but admin": self.user(("write,channel,script,backup", "")),
        }

    def user(self, *grants):
        name = next(NAMES)
        secret = self.admin.new_secret(name).secret
        for permissions, prefix in grants:
            self.admin.allow(name, permissions, prefix, all=not prefix)
        return {"user": name, "password": secret, "timeout_s": HANG_S}

    def state(self):
        return list(self.kv.scan()), self.admin.query().num, self.admin.users()

    def locks(self):
        groups = self.admin.query().groups.values()
        return sum(self.admin.status_of(group[0])["explicit_locks"] for group in groups)


@pytest.fixture(scope="module")
def world():
    with ExitStack() as stack:
        yield World(stack)


SHARD = raftkv.shard_of(KEY.encode(), 4)
NO_TXN = bytes(16)
WEAKER = {"login": None, "read": "", "write": "read", "monitor": "all but monitor", "admin": "all but admin"}
"""The strongest user that lacks each permission."""


def row(permission, *arguments, fails=(), **keywords):
    """`fails` is the error of a permitted call that would otherwise change the shared cluster."""
    return SimpleNamespace(permission=permission, arguments=arguments, keywords=keywords, fails=fails)


ADDRESS = object()
"""Stands for the controller's address."""
SINCE = object()
"""Stands for the time just before the last write of KEY."""
ROWS = {
    "RaftKV": {
        **dict.fromkeys(("get", "trace"), row("read", KEY)),
        **dict.fromkeys(("get_many", "existing"), row("read", [KEY])),
        **dict.fromkeys(("scan", "count", "ls"), row("read", "{a}")),
        "scan_shard": row("read", SHARD, b"{a}", limit=9),
        "scan_shards": row("read", [SHARD], b"{a}", limit=9),
        **dict.fromkeys(("put", "append"), row("write", KEY, "1")),
        **dict.fromkeys(("incr", "delete"), row("write", KEY)),
        "expire": row("write", KEY, 1000),
        "cas": row("write", KEY, "wrong", "new", fails=raftkv.CasMismatch),
        "put_many": row("write", {KEY: "1"}),
        "commit_if": row("write", {}, {KEY: "1"}),
        "delete_prefix": row("write", "{a}"),
        **dict.fromkeys(("copy", "move"), row("write", KEY, "{a}target", overwrite=True)),
        "retain": row("admin", "{a}other", None),
        "retention": row("read", "{a}"),
        "changes": row("read", "{a}", limit=1),
        "undo": row("write", KEY, to_version=1),
        "undo_prefix": row("write", "{a}", since=SINCE),
        "clear_shard": row("write", SHARD, b"{a}"),
        "run_transaction": row("write", lambda txn: txn.incr(KEY)),
        "watch": row("read", "{a}"),
        "observe": row("read", "{a}election"),
        "lock": row("write", "{a}lock"),
        **dict.fromkeys(("campaign", "keep"), row("write", "{a}lock", "1")),
        **dict.fromkeys(("shard_count", "snapshot", "ping"), row("login")),
        "txn_status": row("login", NO_TXN),
        "resolve_txn": row("login", NO_TXN),
    },
    "Transaction": {
        "begin": row("login"),
        "get": row("read", KEY),
        **dict.fromkeys(("read_ahead", "get_many"), row("read", [KEY])),
        "expire": row("write", KEY, 1000),
        **dict.fromkeys(("scan", "count"), row("read", "{a}")),
        "delete_prefix": row("write", "{a}"),
        **dict.fromkeys(("copy", "move"), row("write", KEY, "{a}target", overwrite=True)),
        **dict.fromkeys(("put", "append"), row("write", KEY, "1")),
        **dict.fromkeys(("incr", "delete", "lock"), row("write", KEY)),
    },
    "Controllers": {
        **dict.fromkeys(("query", "coordinators", "moved_away"), row("login")),
        "wait_beyond": row("login", 0),
        "held_shards": row("login", 1, ADDRESS),
        "status": row("monitor"),
        "status_of": row("monitor", ADDRESS),
        "foresee_loss": row("monitor", [1], fails=BadRequest),
        "join": row("admin", {1: ["127.0.0.1:1"]}, fails=raftkv.GroupExists),
        "leave": row("admin", [9], fails=raftkv.NoSuchGroup),
        "move": row("admin", 0, 9, fails=raftkv.NoSuchGroup),
        "give_up_lost": row("admin", Forecast("shardkv", (9,), 0), fails=BadRequest),
        "change_members": row("admin", "shardkv", 1, MemberOp.REMOVE, 0, fails=BadRequest),
        "raise_level": row("admin", 1),
        "transfer": row("admin", ADDRESS, fails=raftkv.Busy),
        **dict.fromkeys(("users", "confirm_users"), row("admin")),
        **dict.fromkeys(("new_secret", "use_certificate", "drop_old_secret", "remove_user"), row("admin", "other")),
        **dict.fromkeys(("allow", "deny"), row("admin", "other", "read")),
        "set_auth": row("admin", "on"),
    },
}
NO_PERMISSION = {
    "RaftKV": "close retries unsettled_writes transaction attempts with_timeout",
    "Transaction": "abort age forget guard has_read heartbeat keys phase txid writes commit",
    "Controllers": "close unsettled_writes health_of",
}
"""These send nothing, except `health_of`, which needs no login, and `commit`, which ends each row of a transaction."""
CASES = [
    (f"{prefix}{kind}", name)
    for kind, rows in ROWS.items()
    for prefix in ("", "Sync")
    for name in rows
    if hasattr(getattr(raftkv, f"{prefix}{kind}"), name)
]


@pytest.mark.parametrize("kind", ROWS)
def test_every_public_method_has_a_row(kind):
    public = {name for prefix in ("", "Sync") for name in dir(getattr(raftkv, prefix + kind)) if name[0] != "_"}
    assert public == {*ROWS[kind], *NO_PERMISSION[kind].split()}


def test_reads_of_a_snapshot_need_their_permission(world):
    world.kv.put(KEY, VALUE)
    with raftkv.connect(world.controllers, **world.logins["read"]) as kv, kv.snapshot() as snap:
        assert snap.get(KEY).text == VALUE
        for read in (lambda: snap.get("{b}k"), lambda: snap.get_many([KEY, "{b}k"]), snap.count):
            with pytest.raises(Denied):
                read()


@pytest.mark.parametrize("keys_max", [1, 10], ids=["snapshot", "validated"])
def test_an_atomic_read_of_several_groups_needs_only_read_on_its_keys(world, monkeypatch, keys_max):
    monkeypatch.setattr("raftkv.client.multi_get.TXN_KEYS_MAX", keys_max)
    keys, owners = [b"several/%d" % number for number in range(8)], world.admin.query().owners
    assert len({owners[raftkv.shard_of(key, len(owners))] for key in keys}) == 2
    world.kv.put_many(dict.fromkeys(keys, b""))
    with raftkv.connect(world.controllers, **world.user(("read", "several/"))) as kv:
        assert set(kv.get_many([*keys, b"several/absent"])) == kv.existing(keys) == set(keys)


def test_a_journal_reveals_nothing_outside_the_grant(world, monkeypatch):
    """The rule covers all keys, and the secret ones share the shard and a transaction with the user's."""
    secret, replies, read = "secret{a}", [], raftkv.RaftKV._read
    world.kv.retain(secret, 3_600)
    world.kv.put(KEY, "before")
    for number in range(3):
        with world.kv.transaction() as txn:
            for key in (KEY, *(f"{secret}{each}" for each in range(EXAMINED_MAX * (number == 2)))):
                txn.put(key, f"secret{number}" if key != KEY else "own")
    world.kv.delete_prefix(secret)

    def spy(self, call, request, decode):
        return read(self, call, request, lambda body: replies.append(body) or decode(body))

    monkeypatch.setattr(raftkv.RaftKV, "_read", spy)
    with raftkv.connect(world.controllers, **world.logins["read"]) as kv:
        assert [each.old_value for each in kv.changes("{a}", limit=3)] == [b"own", b"own", b"before"]
        assert [each.prefix for each in kv.retention("{a}")] == [b""]
        for forbidden in (kv.retention, lambda: list(kv.changes()), lambda: kv.get(f"{secret}1", at_version=1)):
            with pytest.raises(Denied):
                forbidden()
    assert "secret" not in repr(replies) and repr(txn.txid)[2:-1] not in repr(replies)
    monkeypatch.undo()
    world.kv.retain(secret, None)


def start_and_stop(result, name):
    """Use a context manager, or the first item of `observe`. Return an awaitable if that needs the event loop."""

    async def use():
        async with aclosing(result) if name == "observe" else result:
            return await anext(result) if name == "observe" else None

    if hasattr(result, "__aenter__") or (name == "observe" and inspect.isasyncgen(result)):
        return use()
    if hasattr(result, "__enter__") or name == "observe":
        with closing(result) if name == "observe" else result:
            return next(result) if name == "observe" else None
    return result


def call(world, kind, name, login):
    """Call one method of a new client. A blocking client is warmed up first, so that it takes its fast path."""
    case = ROWS[kind.removeprefix("Sync")][name]
    address = world.admin.query().groups[1] if name == "held_shards" else world.controllers[0]
    arguments = [address if argument is ADDRESS else argument for argument in case.arguments]
    keywords = {name: world.since if value is SINCE else value for name, value in case.keywords.items()}
    with asyncio.Runner() as runner:

        def finish(result):
            async def wait():
                return [item async for item in result] if inspect.isasyncgen(result) else await result

            if inspect.isawaitable(result) or inspect.isasyncgen(result):
                return runner.run(wait())
            return list(result) if inspect.isgenerator(result) else result

        target = client = getattr(raftkv, kind.replace("Transaction", "RaftKV"))(world.controllers, **login)
        try:
            if kind == "SyncRaftKV":
                with suppress(Denied, NotAuthenticated):
                    client.get(KEY)
            if kind.endswith("Transaction"):
                target = client.transaction()
                if name != "begin":
                    finish(target.begin())
            result = getattr(target, name)(*arguments, **keywords)
            result = finish(result if name == "begin" else start_and_stop(result, name))
            if target is not client:
                finish(target.commit())
            if name == "status" and isinstance(result[address], Exception):
                raise result[address]
        finally:
            finish(client.close())


@pytest.mark.parametrize(("kind", "name"), CASES)
def test_a_method_needs_its_permission(world, kind, name):
    case = ROWS[kind.removeprefix("Sync")][name]
    world.kv.put(KEY, "earlier")
    world.kv.put(KEY, VALUE)
    world.since = next(world.kv.changes(key=KEY)).time
    if "other" in case.arguments:
        world.admin.new_secret("other")
    before = world.state()
    for weaker in dict.fromkeys([None, WEAKER[case.permission]]):
        with pytest.raises(NotAuthenticated if weaker is None else Denied) as raised:
            call(world, kind, name, world.logins[weaker])
        assert VALUE not in repr([raised.value, vars(raised.value)])
        assert "has changed" not in str(raised.value)
    assert (world.state(), world.locks()) == (before, 0)
    with pytest.raises(case.fails) if case.fails else nullcontext():
        call(world, kind, name, world.logins["" if case.permission == "login" else case.permission])


def test_health_needs_no_login(world):
    with raftkv.SyncControllers(world.controllers, timeout_s=HANG_S) as anonymous:
        assert anonymous.health_of(world.controllers[0])["role"] == "controller"


@pytest.mark.usefixtures("long_timeouts")
def test_the_fast_path_logs_in(world, monkeypatch):
    with raftkv.connect(world.controllers, **world.logins["write"]) as kv:
        kv.put(KEY, "1")
        monkeypatch.delattr(Shortcut, "_hand_over")
        assert (kv.incr(KEY), kv.get(KEY).text) == (2, "2")


@pytest.mark.usefixtures("path")
def test_a_write_after_a_revocation_is_definitely_refused(world):
    login = world.user(("write", "{a}"), ("write", "{b}"))
    with raftkv.connect(world.controllers, **login) as kv:
        for _ in range(2):
            kv.put(KEY, "1")
        world.admin.deny(login["user"], "write", "{a}")
        with pytest.raises(Denied):
            kv.put(KEY, "2")
        for _ in range(2):
            kv.put("{b}", "1")
        world.admin.remove_user(login["user"])
        with pytest.raises(NotAuthenticated):
            kv.put("{b}", "2")
    assert [found.text for found in world.kv.get_many([KEY, "{b}"]).values()] == ["1", "1"]


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_revocation_in_mid_transaction_writes_nothing(world, is_removed):
    login, runs = world.user(("write", "t")), []

    def body(txn):
        runs.append(txn)
        for n in range(20):
            txn.put(f"t{n}", "v")
        if is_removed:
            world.admin.remove_user(login["user"])
        else:
            txn.lock("t0")
            world.admin.deny(login["user"], "write", "t")

    with raftkv.connect(world.controllers, **login) as kv, pytest.raises(NotAuthenticated if is_removed else Denied):
        kv.run_transaction(body)
    assert (len(runs), world.kv.count("t"), world.locks()) == (1, 0, 0)


@pytest.mark.release
def test_the_locks_of_a_removed_user_expire(world):
    login = world.user(("write", "t"))
    with raftkv.connect(world.controllers, **login) as kv:
        txn = kv.transaction().begin()
        txn.lock("t0")
        world.admin.remove_user(login["user"])
        wait_until(lambda: txn.phase is raftkv.TxnPhase.ABORTED and not world.locks())
        with pytest.raises(NotAuthenticated):
            txn.commit()


def test_a_contended_transaction_may_use_keys_that_it_can_only_read(world):
    runs = []

    def body(txn):
        runs.append(txn.get(KEY))
        txn.incr("{c}")
        if len(runs) <= attempts.OPTIMISTIC_MAX + 1:
            world.kv.put(KEY, "changed")
        else:
            assert world.locks() == 1

    with raftkv.connect(world.controllers, **world.user(("read", "{a}"), ("write", "{c}"))) as kv:
        kv.run_transaction(body)
    assert (len(runs), world.kv.get("{c}").text) == (attempts.OPTIMISTIC_MAX + 2, "1")


def test_a_refused_bulk_write_says_how_many_keys_it_has_changed(world):
    keys = [f"m{n}" for n in range(200)]
    allowed = [key for key in keys if key.startswith("m1") and raftkv.shard_of(key.encode(), 4) == 0]
    pairs = dict.fromkeys([*allowed, *(key for key in keys if raftkv.shard_of(key.encode(), 4) != 0)], "v")
    with closing(raftkv.connect(world.controllers, **world.user(("read", "m"), ("write", "m1")))) as kv:
        with pytest.raises(Denied, match=f"put_many is not atomic, and has changed {len(allowed)} of the keys$"):
            kv.put_many(pairs)
        assert kv.count("m") == len(allowed)
        world.kv.put_many(pairs)
        with pytest.raises(Denied) as raised:
            kv.delete_prefix("m")
        deleted = len(pairs) - kv.count("m")
        assert str(raised.value).endswith(f"has changed {deleted} of the keys") is (deleted > 0)


def test_a_watch_needs_read_on_its_whole_prefix_or_its_key(world):
    with raftkv.connect(world.controllers, **world.user(("read", "w/a"))) as kv:
        for refused in ({"prefix": ""}, {"prefix": "w/"}, {"key": "w/"}, {"key": "w/b"}):
            with pytest.raises(Denied, match="has no read permission"), kv.watch(**refused):
                pass
        with world.kv.watch("w/") as other, pytest.raises(Denied), kv.watch("w/", after=other.token) as resumed:
            next(resumed)
        for permitted in ({"prefix": "w/a"}, {"key": "w/ab"}):
            with kv.watch(**permitted) as watch:
                world.kv.put_many({"w/b": "hidden", "w/ab": "shown"})
                assert next_values(watch) == [b"shown"]


def next_values(watch):
    return next([change.value for change in event] for event in watch if isinstance(event, Changes))


def check_revocation(world, login, revoke, refusal):
    """An open watch, a waiting lock and a held lock end with `refusal` after `revoke`."""
    prefix, delivered = next(NAMES).join(["r/", "/"]), []
    with ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor())
        kv = stack.enter_context(raftkv.connect(world.controllers, **login))
        stack.enter_context(world.kv.lock(prefix + "taken", ttl_s=NEVER_S))
        watch = stack.enter_context(kv.watch(prefix + "k"))
        held = kv.lock(prefix + "held", ttl_s=NEVER_S).__enter__()
        waiter = kv.lock(prefix + "taken")
        waiting = pool.submit(waiter.__enter__)
        for _ in range(BUSY_REPLIES_MIN + 1):  # the last one is an interim reply
            world.kv.put(prefix + "k", "before")
            assert next_values(watch) == [b"before"]
        wait_until(lambda: kv.get(prefix + "held") and held._kept._tasks)
        assert not waiting.done() and not held.lost.is_set()
        revoke()
        world.kv.put(prefix + "k", "after")
        with pytest.raises(refusal):
            delivered += next_values(watch)
        assert (delivered, isinstance(waiting.exception(HANG_S), refusal)) == ([], True)
        assert held.lost.wait(HANG_S)
        with pytest.raises(LockLost, match="access was revoked"):
            held.__exit__(None, None, None)


@pytest.mark.parametrize("reads", ["leader", "follower"])
def test_a_revoked_permission_ends_watches_and_locks(world, reads):
    login = {**world.user(("read,write", "r/")), "reads": reads}
    check_revocation(world, login, lambda: world.admin.deny(login["user"], "read,write", "r/"), Denied)


def test_a_removed_user_loses_its_watches_and_locks(world):
    login = world.user(("write", "r/"))
    check_revocation(world, login, lambda: world.admin.remove_user(login["user"]), NotAuthenticated)


def test_turning_authentication_on_ends_anonymous_watches_and_locks(world):
    world.admin.set_auth("off")
    try:
        check_revocation(world, world.logins[None], lambda: world.admin.set_auth("on"), NotAuthenticated)
    finally:
        world.admin.set_auth("on")


def test_watches_and_locks_survive_the_revocation_of_another_permission(world):
    login = world.user(("write", "s/"), ("write", "other/"))
    with raftkv.connect(world.controllers, **login) as kv, kv.lock("s/lock") as held, kv.watch("s/k") as watch:
        wait_until(lambda: held._kept._tasks)
        world.admin.deny(login["user"], "write", "other/")
        kv.run_transaction(lambda txn: (txn.guard(held), txn.put("s/k", "1")))
        assert next_values(watch) == [b"1"]
