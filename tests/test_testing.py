"""`raftkv.testing`: the cluster works at once, leaves its caller alone, and leaves nothing behind."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import tomllib
from pathlib import Path

import pytest
import redis

from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.testing import ClusterError, cluster
from tests.system.resp import Resp
from tests.waiting import HANG_S, wait_until

ROOT = Path(__file__).parents[1]
PLUGIN = "raftkv.testing.plugin"


@pytest.fixture(autouse=True)
def temporary(tmp_path, monkeypatch):
    """The directory in which clusters keep their data, also those of subprocesses. It must end up empty."""
    directory = tmp_path / "temporary"
    directory.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    monkeypatch.setenv("TMPDIR", str(directory))
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    yield directory
    assert list(directory.iterdir()) == []


def python(code):
    return [sys.executable, "-W", "error::ResourceWarning", "-c", textwrap.dedent(code)]


def run(code):
    done = subprocess.run(python(code), capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def kill(running):
    """Kill a cluster's process, and wait until it has exited, without reaping it."""
    os.kill(running.pid, signal.SIGKILL)
    os.waitid(os.P_PID, running.pid, os.WEXITED | os.WNOWAIT)


@pytest.mark.cluster
@pytest.mark.parametrize(("options", "daemons"), [({}, 4), ({"groups": 3, "replicas": 3, "shards": 4}, 11)])
def test_it_begins_at_the_latest_level_and_commits_across_groups(options, daemons):
    with cluster(**options) as running:
        with SyncControllers(running.controllers, timeout_s=HANG_S) as controllers:
            shard_map = controllers.query()
            groups = [running.controllers, *shard_map.groups.values(), *controllers.coordinators().values()]
            cluster_versions = [controllers.status_of(address)["level"] for group in groups for address in group]
        assert cluster_versions == [PRESENT.highest] * daemons
        assert shard_map.shards == options.get("shards", 10)
        keys = {shard_map.owners[shard_of(key, shard_map.shards)]: key for key in (b"%d" % n for n in range(100))}
        assert len(keys) == options.get("groups", 2)
        with SyncRaftKV(running.controllers, timeout_s=HANG_S) as kv:
            with kv.transaction() as txn:
                for key in keys.values():
                    txn.put(key, b"v")
            assert {key for key, _ in kv.scan()} == set(keys.values())
        assert running.redis is None
    assert not is_running(running.pid)


@pytest.mark.cluster
def test_nested_clusters_in_a_coroutine_are_independent():
    async def main():
        with cluster() as outer:
            async with RaftKV(outer.controllers, timeout_s=HANG_S) as kv:
                await kv.put(b"k", b"v")
                with cluster(groups=1) as inner:
                    async with RaftKV(inner.controllers, timeout_s=HANG_S) as other:
                        assert await other.get(b"k") is None
                assert await kv.get(b"k") is not None

    asyncio.run(main())


@pytest.mark.cluster
def test_a_reset_empties_all_redis_databases():
    with cluster(redis=True) as running, redis.Redis.from_url(f"redis://{running.redis}/3") as client:
        client.set("k", "v")
        client.rpush("jobs", "a")
        with Resp(int(running.redis.rpartition(":")[2])) as resp:
            resp.wait_for_worker()
        assert client.eval("return redis.call('get', KEYS[1])", 1, "k") == b"v"
        assert running.reset()
        assert client.get("k") is None
        assert client.dbsize() == 0


@pytest.mark.cluster
def test_a_reset_restores_redis_settings_scripts_and_statistics():
    with cluster(redis=True) as running, redis.Redis.from_url(f"redis://{running.redis}") as client:
        settings, sha = client.config_get("*"), client.script_load("return 1")
        client.set("k", "v")
        wait_until(lambda: "db0" in client.info("keyspace"))
        client.config_set("notify-keyspace-events", "KEA", "maxclients", 1)
        client.client_pause(3_600_000)
        assert running.reset()
        assert client.info("stats")["total_commands_processed"] <= 1
        assert (client.config_get("*"), client.script_exists(sha)) == (settings, [False])
        assert "db0" not in client.info("keyspace")


@pytest.mark.cluster
def test_a_cluster_with_waiting_clients_is_not_reset():
    with cluster(redis=True) as running:
        host, port = running.redis.split(":")
        for command in (b"BLPOP jobs 0\r\n", b"SUBSCRIBE news\r\n"):
            with socket.create_connection((host, int(port))) as leaked:
                leaked.sendall(command)
                wait_until(lambda: not running.reset())
            wait_until(running.reset)


@pytest.mark.cluster
def test_a_cluster_with_users_is_not_reset():
    with cluster(groups=1) as running, SyncControllers(running.controllers, timeout_s=HANG_S) as controllers:
        assert running.cluster_key is None
        controllers.new_secret("app")
        assert not running.reset()


@pytest.mark.cluster
def test_a_cluster_with_locks_or_another_shard_map_is_not_reset():
    with cluster() as running:
        with SyncRaftKV(running.controllers, timeout_s=HANG_S) as kv, kv.transaction() as txn:
            txn.lock(b"k")
            assert not running.reset()
        wait_until(running.reset)
        with SyncControllers(running.controllers, timeout_s=HANG_S) as controllers:
            controllers.leave([2])
        assert not running.reset()


@pytest.mark.cluster
def test_it_ignores_the_callers_settings_and_leaves_its_process_alone(monkeypatch):
    for name in ("CONFIG", "CONTROLLERS", "FAILPOINTS", "TLS_CERT", "SHARDS"):
        monkeypatch.setenv(f"RAFTKV_{name}", "nonsense")
    run("""
        import gc, os, signal, sys, threading
        from raftkv.testing import cluster

        def state():
            handlers = [signal.getsignal(number) for number in signal.valid_signals()]
            return handlers, gc.get_threshold(), gc.get_freeze_count(), threading.active_count(), dict(os.environ)

        before, descriptors = state(), os.listdir("/proc/self/fd")
        with cluster():
            assert state() == before
        assert os.listdir("/proc/self/fd") == descriptors
        layers = {"raftkv.client", "raftkv.daemons", "raftkv.node", "raftkv.redis"}
        assert not {"asyncio", "logging", "pytest", *layers} & sys.modules.keys()
    """)


@pytest.mark.cluster
def test_a_fork_that_leaves_the_block_does_not_stop_the_cluster():
    run(f"""
        import os
        from raftkv.client.blocking.clients import SyncRaftKV
        from raftkv.testing import cluster

        with cluster() as running:
            child = os.fork()
            with SyncRaftKV(running.controllers, timeout_s={HANG_S}) as kv:
                if child:
                    assert os.waitpid(child, 0)[1] == 0
                    assert kv.get(b"k") and os.listdir(os.environ["TMPDIR"])
                else:
                    kv.put(b"k", b"v")
    """)


@pytest.mark.cluster
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=lambda number: number.name)
def test_it_ends_with_its_owner_although_a_fork_lives_on(number):
    code = """
        import os, time
        from raftkv.testing import cluster

        with cluster() as running:
            if not os.fork():
                os.read(0, 1)
                os._exit(0)
            print(running.pid, flush=True)
            while True:
                time.sleep(0.05)
    """
    with subprocess.Popen(python(code), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        pid = int(owner.stdout.readline())
        owner.send_signal(number)
        owner.wait()
        wait_until(lambda: not is_running(pid))


@pytest.mark.cluster
def test_it_ends_with_an_owner_that_is_killed_during_the_start(temporary):
    code = "import raftkv.testing\nwith raftkv.testing.cluster(): input()"
    with subprocess.Popen(python(code), stdin=subprocess.PIPE) as owner:
        wait_until(lambda: any(temporary.glob("raftkv-test-*")))  # not the file with which tempfile probes TMPDIR
        owner.kill()
    wait_until(lambda: not list(temporary.iterdir()))


@pytest.mark.cluster
def test_a_failure_to_start_has_the_daemons_reason():
    with pytest.raises(ClusterError, match="failed: --shards must be from 1 to"), cluster(shards=10**6):
        pass


@pytest.mark.cluster
def test_a_broken_installation_is_reported(tmp_path, monkeypatch):
    (tmp_path / "rocksdict.py").write_text("raise ImportError('no wheel')")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(ClusterError, match="failed: ImportError: no wheel"), cluster():
        pass


@pytest.mark.cluster
def test_a_crash_is_reported_without_hiding_the_tests_own_error():
    with pytest.raises(ClusterError, match="its process was killed"), cluster() as running:
        kill(running)
    with pytest.raises(KeyError, match="its process was killed"), cluster() as running:
        kill(running)
        raise KeyError


@pytest.mark.parametrize("options", [{"groups": 0}, {"replicas": -1}, {"shards": "3"}])
def test_bad_counts_are_refused(options):
    with pytest.raises(ValueError, match="must be an integer of at least 1"), cluster(**options):
        pass


@pytest.mark.long
def test_the_plugin_is_registered_and_imports_no_client_or_daemon():
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]["pytest11"][PLUGIN] == PLUGIN
    run(f"""
        import sys, {PLUGIN}
        assert {{name for name in sys.modules if name.startswith("raftkv.")}} == {{"raftkv.testing", "{PLUGIN}"}}
    """)


USERS_TESTS = f"""
import os, signal, subprocess, sys
import pytest
from raftkv.client.blocking.clients import SyncControllers, SyncRaftKV

pids = []

@pytest.mark.parametrize("damage", [None, "leave", "kill", None])
def test_begins_empty(raftkv_cluster, damage):
    pids.append(raftkv_cluster.pid)
    with SyncRaftKV(raftkv_cluster.controllers, timeout_s={HANG_S}) as kv:
        assert list(kv.scan()) == []
        command = "from raftkv.cli.main import raftkv_kv; raftkv_kv()"
        subprocess.run([sys.executable, "-c", command, "put", "k", "v"], check=True)
        assert kv.get(b"k")
    if damage == "leave":
        with SyncControllers(raftkv_cluster.controllers, timeout_s={HANG_S}) as controllers:
            controllers.leave([2])
    if damage == "kill":
        os.kill(raftkv_cluster.pid, signal.SIGKILL)
        os.waitid(os.P_PID, raftkv_cluster.pid, os.WEXITED | os.WNOWAIT)

def test_afterwards():
    assert pids[0] == pids[1] != pids[2] != pids[3]
    assert os.environ["RAFTKV_CONTROLLERS"] == os.environ["RAFTKV_TLS_CA"] == "nonsense"
"""


@pytest.mark.cluster
def test_the_fixture_gives_each_test_an_empty_cluster_in_place_of_the_developers(tmp_path, monkeypatch):
    for name in ("CONFIG", "CONTROLLERS", "TLS_CA"):
        monkeypatch.setenv(f"RAFTKV_{name}", "nonsense")
    (tmp_path / "test_user.py").write_text(USERS_TESTS)
    done = subprocess.run([sys.executable, "-m", "pytest", "-p", PLUGIN], cwd=tmp_path, capture_output=True, text=True)
    assert "5 passed, 1 error" in done.stdout, done.stdout + done.stderr
    assert "ERROR at teardown of test_begins_empty[kill]" in done.stdout


EARLIER_CLIENTS = """
import asyncio, os
import pytest, raftkv

kv, asynchronous, targeted = raftkv.connect(), raftkv.connect_async(), raftkv.connect(os.environ["RAFTKV_CONTROLLERS"])
view = kv.with_timeout(60)
for _ in range(3):  # afterwards, `get` and `put` take the fast path
    kv.put("k", "real")
created_in_a_test = []

@pytest.mark.parametrize("number", range(2))
def test_under_the_fixture(raftkv_cluster, number):
    for call in (
        lambda: kv.put("k", "test"),
        lambda: kv.get("k"),
        lambda: view.delete("k"),
        lambda: kv.delete_prefix(all=True),
        lambda: kv.run_transaction(lambda txn: txn.put("k", "test")),
        lambda: asyncio.run(asynchronous.put("k", "test")),
    ):
        with pytest.raises(raftkv.BadRequest, match="created before the fixture"):
            call()
    assert targeted.get("k").text == "real"
    created_in_a_test.append(raftkv.connect())
    assert created_in_a_test[0].get("k") is None

def test_afterwards():
    assert kv.get("k").text == "real"
"""


@pytest.mark.cluster
def test_the_fixture_suspends_earlier_clients_of_the_developers_cluster(tmp_path, monkeypatch):
    (tmp_path / "test_user.py").write_text(EARLIER_CLIENTS)
    with cluster(groups=1) as developers:
        monkeypatch.setenv("RAFTKV_CONTROLLERS", ",".join(developers.controllers))
        monkeypatch.setenv("RAFTKV_TIMEOUT", str(HANG_S))
        command = [sys.executable, "-m", "pytest", "-p", PLUGIN]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "3 passed" in done.stdout and done.returncode == 0, done.stdout + done.stderr
