"""A storm of connections that never log in causes no election, takes bounded memory, and locks out no user. A daemon
with a busy event loop still admits a burst of clients.

`pytest -s` prints the figures. tests/protocol/transport/test_strangers.py tests the mechanisms deterministically.

Don't run it beside other clusters. A storm's longest event-loop iteration takes 50 to 150 ms of CPU, which exceeds the
election timeout if the leader gets only a tenth of a core.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftkv import Controllers, RaftKV
from raftkv.protocol.addresses import parse_address
from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.limits import STRANGERS_HELD_BYTES_MAX
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.tls import client_context
from raftkv.protocol.transport.channel import Channel
from tests.compiled import DAEMONS_ENVIRONMENT
from tests.protocol.certificates import Authority, needs_openssl
from tests.system.cluster import Cluster, running
from tests.system.storm import loads
from tests.waiting import HANG_S

pytestmark = [
    pytest.mark.release,
    needs_openssl,
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and a second loopback address"),
]

STALL_S_MAX = 0.25
"""Half of the election timeout, in CPU time, so that other load on the machine doesn't count."""
STALL_METER = """
import os, time, uvloop

def new_event_loop(new=uvloop.new_event_loop):
    loop, file = new(), open(f"{os.path.dirname(__file__)}/{os.getpid()}", "a", buffering=1)
    def tick(before_s):
        if (took_s := time.thread_time() - before_s) > 0.003:
            print(took_s, file=file)
        loop.call_later(0.001, tick, time.thread_time())
    loop.call_soon(tick, time.thread_time())
    return loop

uvloop.new_event_loop = new_event_loop
"""
"""A sitecustomize module. It records the event loop's CPU time between two timers, in a file named by the pid."""
SLOW_LOOP = """
import time, uvloop

def new_event_loop(new=uvloop.new_event_loop):
    def tick():
        until_s = time.monotonic() + 0.05
        while time.monotonic() < until_s:
            {wait}
        loop.call_soon(tick)
    loop = new()
    loop.call_soon(tick)
    return loop

uvloop.new_event_loop = new_event_loop
"""
"""A sitecustomize module. Each iteration of the event loop takes 50 ms, which it spends in `wait`."""


def environment_with(sitecustomize: str, folder: Path) -> dict[str, str]:
    (folder / "sitecustomize.py").write_text(sitecustomize)
    path = {**os.environ, **DAEMONS_ENVIRONMENT}.get("PYTHONPATH")
    return {"PYTHONPATH": os.pathsep.join(filter(None, (str(folder), path)))}


async def turn_authentication_on(cluster: Cluster, key: ClusterKey) -> str:
    """Return the secret of the user "app"."""
    async with Controllers(cluster.controller_addresses, cluster_key=key, ssl=cluster.ssl, timeout_s=HANG_S) as admin:
        created = await admin.new_secret("app")
        await admin.allow("app", "admin")
        await admin.set_auth("on")
    return created.secret


async def log_in_and_put(cluster: Cluster, secret: str) -> None:
    addresses = cluster.controller_addresses
    async with RaftKV(addresses, user="app", password=secret, ssl=cluster.ssl, timeout_s=HANG_S) as kv:
        await kv.put("key", "value")


async def terms(cluster: Cluster, key: ClusterKey) -> list[int]:
    found = []
    for process in cluster.groups[1]:
        channel = await Channel.open(process.address, Hello.of_client(credentials=key), ssl=cluster.ssl)
        found.append((await channel.request(Verb.STATUS, [], timeout_s=HANG_S))["term"])
        channel.close()
    return found


@pytest.mark.parametrize("transport", ["plain", "tls"])
@pytest.mark.parametrize("port_kind", ["native", "redis"])
def test_a_storm_of_strangers(port_kind: str, transport: str, tmp_path: Path) -> None:
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(new_secret())
    key, options = ClusterKey.load(tmp_path / "key"), ["--cluster-key", str(tmp_path / "key")]
    context, ca = None, ""
    if transport == "tls":
        files = Authority(tmp_path / "ca").issue("node")
        context, ca = client_context(*files), files.ca
        options += [*files.options, "--tls-clients", "optional"]
    cluster = Cluster(tmp_path, controllers=1, options=options, ssl=context, redis="plain")
    with running(cluster, environment=environment_with(STALL_METER, tmp_path)):
        leader = cluster.leader(1)
        secret = asyncio.run(turn_authentication_on(cluster, key))
        port = parse_address(leader.address)[1] if port_kind == "native" else leader.redis_port
        terms_before, idle_bytes = asyncio.run(terms(cluster, key)), leader.resident_bytes()
        stalls = tmp_path / str(leader.pid)
        worst_s, worst_bytes = 0.0, 0
        for name in loads(port_kind, context):
            stalls.write_text("")
            command = [sys.executable, "-m", "tests.system.storm", port_kind, name, str(port), ca]
            grown_bytes, slowest_s = 0, 0.0
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[2]) as storm:
                while storm.poll() is None:
                    began_s = time.monotonic()
                    asyncio.run(log_in_and_put(cluster, secret))
                    slowest_s = max(slowest_s, time.monotonic() - began_s)
                    grown_bytes = max(grown_bytes, leader.resident_bytes() - idle_bytes)
                    time.sleep(0.05)
                made = int(storm.communicate()[0])
            stall_s = max(map(float, stalls.read_text().split()), default=0.0)
            print(
                f"{port_kind} {transport} {name}: {made} connections, longest iteration {stall_s * 1000:.0f} ms, "
                f"RSS +{grown_bytes >> 20} MiB, slowest login and put {slowest_s * 1000:.0f} ms"
            )
            assert made > 0
            worst_s, worst_bytes = max(worst_s, stall_s), max(worst_bytes, grown_bytes)
        assert asyncio.run(terms(cluster, key)) == terms_before
        assert 0 < worst_s < STALL_S_MAX
        assert worst_bytes < 1.5 * STRANGERS_HELD_BYTES_MAX  # the allocator keeps some freed memory


@pytest.mark.parametrize("wait", ["pass", "time.sleep(0.005)"], ids=["busy", "blocked"])
def test_a_slow_daemon_admits_a_burst_about_as_fast_as_a_gradual_start(wait: str, tmp_path: Path) -> None:
    files = Authority(tmp_path / "ca").issue("node")
    context = client_context(*files)
    [daemon] = Cluster(tmp_path, groups=0, controllers=1, options=files.options).processes

    async def connect() -> None:
        async with Controllers([daemon.address], ssl=context, timeout_s=HANG_S) as client:
            await client.query()

    async def seconds_to_admit(clients: int, at_once: int) -> float:
        began_s = time.monotonic()
        for _ in range(clients // at_once):
            await asyncio.gather(*(connect() for _ in range(at_once)))
        return time.monotonic() - began_s

    daemon.start(environment=environment_with(SLOW_LOOP.format(wait=wait), tmp_path))
    try:
        asyncio.run(connect())
        gradual_s, burst_s = (asyncio.run(seconds_to_admit(100, at_once)) for at_once in (5, 100))
    finally:
        daemon.kill()
    print(f"five at a time: {gradual_s:.1f} s; all at once: {burst_s:.1f} s")
    assert burst_s < 2 * gradual_s
