"""Real daemons with a cluster key, users and Redis ports."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import pytest

from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.users import CHANNEL, SCRIPT, WRITE, names_of
from tests.redis.matrix import MATRIX, Grants
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp
from tests.waiting import HANG_S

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
                    await admin.allow(name, ",".join(names_of(bits)), prefix, all=not prefix)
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
