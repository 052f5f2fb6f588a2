"""What each command needs, in pipelines, MULTI and scripts, and how refusals are audited."""

from __future__ import annotations

import random

import pytest

from raftkv.protocol.errors import Conflict, Locked
from raftkv.protocol.users import ADMIN, CHANNEL, MONITOR, NODE, READ, SCRIPT, WRITE, Mode
from raftkv.redis.table import SPECS
from raftkv.redis.wire.globs import Glob, literal_prefix
from tests.redis.auth_rig import NO_CHANNEL, NO_KEY, AuthRig, with_users
from tests.redis.collection_matrix import COLLECTION_MATRIX
from tests.redis.matrix import BEFORE_LOGIN, MATRIX

APP = {b"a/": WRITE | CHANNEL, b"": SCRIPT}
ROWS = MATRIX | COLLECTION_MATRIX
"""The rig can't execute commands on collections: tests/system/test_collection_permissions.py runs the allowed ones."""


def lua(*calls: str) -> list[str]:
    """Return an EVAL without declared keys, whose reply is that of its last call."""
    *first, last = (f"redis.pcall({', '.join(map(repr, call.split()))})" for call in calls)
    return ["EVAL", f"{' '.join(first)} return {last}", "0"]


def is_refusal(reply: object) -> bool:
    return isinstance(reply, str) and ("NOPERM" in reply or "NOAUTH" in reply)


def test_every_command_has_a_permission_and_a_case() -> None:
    requests = [request for row in ROWS.values() for request in row.requests]
    tested = BEFORE_LOGIN | {"|".join(request[:size]) for request in requests for size in (1, 2)}
    for spec in SPECS:
        forms = [[spec.name, name] for name in spec.subcommands or ()]
        for form in forms if forms and spec.arity != -1 else [*forms, [spec.name]]:
            name, permission = spec.permission_of([word.encode() for word in form])
            assert permission != NODE, f"{name} has no permission"
            assert name in tested, f"{name} is not in matrix.py"
            has_subjects = spec.find_needs or spec.find_positions or spec.key_positions([b""] * 4) != slice(0, 0)
            assert has_subjects or permission not in (READ, WRITE, CHANNEL), f"{name} checks no key or channel"


@pytest.mark.parametrize("name", MATRIX)
def test_a_command_is_allowed_with_its_permission(name: str) -> None:
    async def script(rig: AuthRig) -> None:
        for request in MATRIX[name].requests:
            replies = await rig.client("app").call(request)
            assert replies and not is_refusal(replies[0]), request
        assert [record for record in rig.audit if record["event"] != "change"] == []

    with_users(script, app=MATRIX[name].enough)


@pytest.mark.parametrize("name", ROWS)
def test_a_command_without_its_permission_reaches_nothing(name: str) -> None:
    row = ROWS[name]

    async def script(rig: AuthRig) -> None:
        for request in row.requests:
            for user in [""] if row.too_little is None else ["", "app"]:
                rig.audit.clear()
                [reply] = await rig.client(user).call(request)
                assert ("NOPERM this user has no" if user else "NOAUTH ") in reply, request
                assert [(each["user"], each["result"]) for each in rig.audit] == [(user or None, "refused")], request
            if row.too_little is not None:
                *_, refusal, aborted = await rig.client("app").call("MULTI", "PING", request, "EXEC")
                assert refusal.startswith("NOPERM") and aborted.startswith("EXECABORT"), request
        assert rig.reached == []

    with_users(script, app=row.too_little or {})


@pytest.mark.long
@pytest.mark.parametrize("name", [name for name, row in ROWS.items() if (row.too_little or {}).get(b"", 0) & SCRIPT])
def test_each_call_of_a_script_is_checked(name: str) -> None:
    row = ROWS[name]

    async def script(rig: AuthRig) -> None:
        for request in row.requests:
            [reply] = await rig.client("app").call(lua(" ".join(request)))
            assert reply.startswith(("NOPERM", "ERR This Redis command is not allowed from script")), request
        assert rig.rig.remote.touched == set() and {name for name, _ in rig.reached} == {"_add"}

    with_users(script, app=row.too_little or {})


@pytest.mark.long
def test_the_literal_prefix_is_the_one_that_scans_use() -> None:
    rng = random.Random(1)
    for _ in range(3_000):
        pattern = bytes(rng.choices(b"ab\\\\*?[]\n", k=rng.randrange(7)))
        assert literal_prefix(pattern) == Glob(pattern).prefix, pattern


def test_keys_are_checked_with_their_database() -> None:
    async def script(rig: AuthRig) -> None:
        client = rig.client("app")
        assert await client.call("SET k 1", "SELECT 1", "SET k 1", "DBSIZE", "FLUSHDB", "FLUSHALL") == [
            NO_KEY, b"OK", b"OK", 0, b"OK", "NOPERM this user has no permissions to run the 'flushall' command",
        ]  # fmt: skip
        assert await client.call(lua("select 2", "get k")) == [NO_KEY]
        assert (await client.call("MULTI", "GET k", "SELECT 10", "GET k"))[1:] == [b"QUEUED", b"QUEUED", NO_KEY]
        assert [each["database"] for each in rig.audit if each["event"] == "change"] == [1]

    with_users(script, app={b"\xffredis-db1:": WRITE, b"": SCRIPT})


def test_a_cursor_of_another_scan_reveals_nothing() -> None:
    async def script(rig: AuthRig) -> None:
        [[cursor, keys]] = await rig.client("root").call("SCAN 0 COUNT 1")
        assert keys == [b"a/1"]
        scan = f"SCAN {cursor.decode()}"
        assert await rig.client("app").call(scan, f"{scan} MATCH b/*") == [NO_KEY, [b"0", [b"b/1", b"b/2"]]]

    with_users(script, root={b"": ADMIN}, app={b"b/": READ})


def test_key_counts_need_monitor() -> None:
    async def script(rig: AuthRig) -> None:
        assert b"db0:keys=4" in (await rig.client("ops").call("INFO"))[0]
        for reply in await rig.client("app").call("INFO", lua("info keyspace")):
            assert b"# Keyspace" in reply and b"db0" not in reply

    with_users(script, ops={b"": MONITOR}, app=APP)


def test_a_refused_watch_fails_the_exec() -> None:
    async def script(rig: AuthRig) -> None:
        replies = await rig.client("app").call("WATCH b/k", "MULTI", "SET a/k 1", "EXEC")
        assert replies[0] == NO_KEY and replies[-1].startswith("EXECABORT") and rig.reached == []

    with_users(script, app=APP)


@pytest.mark.parametrize("mode", [Mode.ON, Mode.TRIAL])
def test_a_pipeline_audits_each_refusal_once(mode: Mode) -> None:
    async def script(rig: AuthRig) -> None:
        replies = await rig.client("app").call("SET a/1 v", "SET b/1 v", "SET b/2 v", "GET b/1", "GET a/1", "GET b/2")
        assert replies == (
            [b"OK", NO_KEY, NO_KEY, NO_KEY, b"v", NO_KEY] if mode == Mode.ON else [b"OK"] * 3 + [b"v"] * 3
        )
        assert [(each["operation"], each["key"]) for each in rig.audit] == [
            ("redis:set", "b/1"), ("redis:set", "b/2"), ("redis:get", "b/1"), ("redis:get", "b/2"),
        ]  # fmt: skip
        assert {each["result"] for each in rig.audit} == {"refused" if mode == Mode.ON else "trial"}

    with_users(script, mode, app=APP)


def test_trial_mode_keeps_a_pipeline_in_one_run() -> None:
    async def script(rig: AuthRig) -> None:
        rig.client().send(*["SET k v"] * 5)
        assert len(rig.reached) == 1 and len(rig.audit) == 5

    with_users(script, Mode.TRIAL)


@pytest.mark.parametrize("mode", list(Mode))
def test_a_retried_script_is_audited_once(mode: Mode) -> None:
    async def script(rig: AuthRig) -> None:
        rig.rig.remote.is_serving = False
        client = rig.client("app")
        client.send(lua("incr a/k", "publish b/c m", "keys b/*"))
        await rig.rig.remote.serve(Conflict([]))
        rig.rig.remote.is_serving = True
        assert await client.call() == [NO_KEY if mode == Mode.ON else [b"b/1", b"b/2"]]
        audited = [(each["user"], each["operation"]) for each in rig.audit]
        assert audited == ([] if mode == Mode.OFF else [("app", "redis:publish"), ("app", "redis:keys")])
        assert ("publish" in dict(rig.reached)) is (mode != Mode.ON)

    with_users(script, mode, app=APP)


@pytest.mark.parametrize("mode", list(Mode))
def test_a_script_can_test_its_permissions(mode: Mode) -> None:
    async def script(rig: AuthRig) -> None:
        denied = None if mode == Mode.ON else 1
        answers = {"set a/k 1": 1, "set b/k 1": denied, "flushall": denied, "client list": denied, "client id": 1}
        answers["mget" + " a/k" * 150 + " b/k"] = denied
        for command, answer in answers.items():
            check = ["EVAL", "return redis.acl_check_cmd(unpack(ARGV))", "0", *command.split()]
            assert await rig.client("app").call(check) == [answer], command
        assert rig.audit == [] and rig.rig.remote.touched == set()

    with_users(script, mode, app=APP)


def test_queued_scripts_keep_their_own_permissions() -> None:
    async def script(rig: AuthRig) -> None:
        clients = [rig.client(user) for user in ("root", "app") * 3]
        for client in clients:
            client.send(["EVAL", "redis.call('incr', KEYS[1]) return redis.pcall('publish', 'b/c', 'm')", "1", "a/k"])
        assert [await client.call() for client in clients] == [[0], [NO_CHANNEL]] * 3
        assert [each["user"] for each in rig.audit] == ["app"] * 3

    with_users(script, root={b"": ADMIN}, app=APP)


@pytest.mark.parametrize("user", ["app", "root"])
def test_only_admins_see_transaction_ids(user: str) -> None:
    async def script(rig: AuthRig) -> None:
        rig.rig.remote.is_serving = False
        await rig.rig.become_follower()
        client = rig.client(user)
        client.send("SET a/k 1")
        rig.rig.remote.answer(Locked(b"\xab" * 16))
        [reply] = client.replies()
        assert reply.startswith("TRYAGAIN") and ("abab" in reply) is (user == "root")

    with_users(script, root={b"": ADMIN}, app=APP)
