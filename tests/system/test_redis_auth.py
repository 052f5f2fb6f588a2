"""Authentication on the Redis port of real daemons, with redis-cli and redis-py."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import redis

from raftkv.client.controllers import Controllers
from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.users import CHANNEL, SCRIPT, WRITE, names_of
from tests.daemons.redis.matrix import MATRIX, Grants
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.cluster

APP = {b"a/": WRITE | CHANNEL, b"": SCRIPT}


class Secured:
    """Two groups of one replica each, so that each node forwards some keys."""

    def __init__(self, cluster: Cluster, key: ClusterKey) -> None:
        self.cluster = cluster
        self.ports = [group[0].redis_port for group in cluster.groups.values()]
        self.secrets: dict[str, str] = {}
        self._key = key

    def manage(self, work: Callable[[Controllers], Awaitable[Any]]) -> None:
        async def run() -> None:
            async with Controllers(self.cluster.controller_addresses, cluster_key=self._key, timeout_s=HANG_S) as admin:
                await work(admin)

        asyncio.run(run())

    def add_users(self, users: dict[str, Grants]) -> None:
        async def add(admin: Controllers) -> None:
            for name, grants in users.items():
                self.secrets[name] = (await admin.new_secret(name)).secret
                for prefix, bits in grants.items():
                    await admin.allow(name, ",".join(names_of(bits)), prefix)
            await admin.confirm_users()

        self.manage(add)

    def url(self, user: str, node: int = 0) -> str:
        return f"redis://{f'{user}:{self.secrets[user]}@' if user else ''}127.0.0.1:{self.ports[node]}"

    def cli(self, user: str, request: list[str]) -> str:
        """Return the first line of the reply. It wouldn't exit after SUBSCRIBE."""
        command = ["redis-cli", "--no-auth-warning", "--no-raw", "-u", self.url(user), *request]
        with subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        ) as cli:
            assert cli.stdout is not None
            line = next(each for each in cli.stdout if not each.startswith(b"Reading messages"))
            cli.kill()
        return line.decode(errors="replace").strip()


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    folder = tmp_path_factory.mktemp("redis-auth")
    (folder / "key").write_text(new_secret())
    options = ["--cluster-key", str(folder / "key")]
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1, options=options, redis="plain")
    cluster.controllers[0].arguments += ["--auth", "on"]
    with running(cluster, join=False):
        for process in cluster.processes:
            process.wait_ready()
        secured = Secured(cluster, ClusterKey.load(folder / "key"))
        secured.manage(lambda admin: admin.join({gid: [group[0].address] for gid, group in cluster.groups.items()}))
        users = {f"{name}+": row.enough for name, row in MATRIX.items()}
        users |= {f"{name}-": row.too_little for name, row in MATRIX.items() if row.too_little is not None}
        secured.add_users(users | {"app": APP, "leaving": APP})
        for port in secured.ports:
            with Resp(port) as resp:
                assert resp.ask("auth", "app", secured.secrets["app"]) == b"OK"
                resp.wait_for_worker()
        yield secured
        assert not any(secret in each.log() for secret in secured.secrets.values() for each in cluster.processes)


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
