"""Authentication on the Redis port of real daemons, with redis-cli and redis-py."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from raftkv.protocol.users import CHANNEL, WRITE
from tests.redis.matrix import MATRIX
from tests.system.resp import Resp
from tests.system.secured import (
    Secured,
    secured,  # noqa: F401
)
from tests.waiting import wait_until

# ruff: noqa: F811

pytestmark = pytest.mark.cluster


def test_every_command_with_and_without_its_permission(secured: Secured) -> None:
    admin = redis.Redis.from_url(secured.url("admin+"))
    for name, row in MATRIX.items():
        admin.flushall()
        admin.mset({"a/k": "value", "b/k": "other"})
        for request in row.requests:
            user, code = ("", "NOAUTH") if row.too_little is None else (f"{name}-", "NOPERM")
            assert code in secured.cli(user, request), request
        assert {key: (admin.get(key), admin.ttl(key)) for key in admin.scan_iter()} == {
            b"a/k": (b"value", -1),
            b"b/k": (b"other", -1),
        }
        for request in row.requests:
            line = secured.cli(f"{name}+", request)
            assert line and not any(code in line for code in ("NOPERM", "NOAUTH", "WRONGPASS", "LOADING")), request
    admin.close()


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py_needs_only_key_permissions(secured: Secured, protocol: int) -> None:
    with redis.Redis.from_url(secured.url("app"), protocol=protocol, client_name="me") as client:
        assert client.acl_whoami() in ("app", b"app") and "db0" not in client.info()
        assert client.pipeline().set("a/1", 1).incr("a/1").execute() == [True, 2]
        assert client.eval("return redis.call('get', 'a/1')", 0) == b"2"
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.eval("return redis.call('get', 'b/k')", 0)

    def fails_and_is_audited() -> bool:
        with pytest.raises(redis.AuthenticationError):
            redis.Redis(
                "127.0.0.1", secured.ports[0], username="app", password="wrong", protocol=protocol, retry=None
            ).ping()
        return '"event": "login", "user": "app"' in secured.cluster.groups[1][0].log()

    wait_until(fails_and_is_audited)  # earlier tests may have used up this second's audit records


def test_a_revocation_disturbs_no_other_user(secured: Secured) -> None:
    with Resp(secured.ports[0]) as publisher, Resp(secured.ports[1]) as staying, Resp(secured.ports[1]) as leaving:
        for client, user in ((publisher, "app"), (staying, "app"), (leaving, "leaving")):
            assert client.ask("AUTH", user, secured.secrets[user]) == b"OK"
        assert staying.ask("SUBSCRIBE", "a/c") == leaving.ask("SUBSCRIBE", "a/c")
        count = 0
        with ThreadPoolExecutor(1) as pool:
            removal = pool.submit(secured.manage, lambda admin: admin.remove_user("leaving"))
            while not removal.done():
                count += 1
                assert publisher.ask("SET", f"a/{count % 10}", count) == b"OK"
                assert isinstance(publisher.ask("PUBLISH", "a/c", count), int)
                assert staying.reply() == [b"message", b"a/c", b"%d" % count]
            removal.result()
        publisher.ask("PUBLISH", "a/c", "afterwards")
        assert staying.reply()[2] == b"afterwards" and b"afterwards" not in leaving.rest()


def test_notifications_need_read_and_outlast_the_revocation_of_another_user(secured: Secured) -> None:
    grants = {b"__key": CHANNEL, b"a/": WRITE}
    secured.add_users({"stays": grants, "goes": grants})
    admin = redis.Redis.from_url(secured.url("admin+"))
    admin.config_set("notify-keyspace-events", "E$")
    with Resp(secured.ports[0]) as stays, Resp(secured.ports[0]) as goes:
        for user, resp in (("stays", stays), ("goes", goes)):
            assert resp.ask("auth", user, secured.secrets[user]) == b"OK"
            assert resp.ask("subscribe", "__keyevent@0__:set")[0] == b"subscribe"
        secured.manage(lambda controllers: controllers.deny("goes", "write", "a/"))
        keys = [b"a/{%d}" % number for number in range(10)]
        for key in keys:
            admin.set(b"b/" + key, 1)
            admin.set(key, 1)
        assert sorted(stays.reply()[2] for _ in keys) == keys
        assert goes.rest() == b""
    admin.config_set("notify-keyspace-events", "")


def test_a_cursor_from_another_daemon_grants_no_permissions(secured: Secured) -> None:
    secured.add_users({"lister": {b"listed/": WRITE}, "half": {b"listed/b": WRITE}})
    with redis.Redis.from_url(secured.url("lister")) as lister, redis.Redis.from_url(secured.url("half", 1)) as half:
        lister.mset({f"listed/{name}{{t}}": 1 for name in ("a1", "a2", "b1", "b2")})
        cursor, keys = lister.scan(0, match="listed/*", count=1)
        assert keys == [b"listed/a1{t}"]
        with pytest.raises(redis.exceptions.NoPermissionError):
            half.scan(cursor, match="listed/*")
        assert half.scan(cursor, match="listed/b*") == (0, [b"listed/b1{t}", b"listed/b2{t}"])
