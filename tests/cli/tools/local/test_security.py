"""`raftkv local up --secure`, and the other commands on a secure cluster."""

from __future__ import annotations

import asyncio
import shlex
import shutil
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv import Controllers, RaftKV
from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.local import cluster as local_cluster
from raftkv.cli.tools.local import security
from raftkv.cli.tools.local.state import new_state, save
from raftkv.protocol.errors import NotAuthenticated, RaftKVError
from tests.cli.clusters import LocalCluster, local_up, run
from tests.compatibility.old_release import old_command, old_environment
from tests.ports import free_base_port
from tests.waiting import HANG_S, wait_until

SMALL = ("--groups", "1", "--replicas", "1", "--coordinators", "0")
FOREIGN = ("USER", "PASSWORD", "PASSWORD_FILE", "CLUSTER_KEY", "AUTH", "TLS_MODE", "TLS_CA", "TLS_CLIENTS")


def call(cluster: LocalCluster, kind: Any, login: dict[str, Any], work: Callable[[Any], Awaitable[Any]]) -> Any:
    async def main() -> Any:
        async with kind(cluster.controllers.split(","), timeout_s=HANG_S, **login) as client:
            return await work(client)

    return asyncio.run(main())


def with_key(cluster: LocalCluster, work: Callable[[Controllers], Awaitable[Any]]) -> Any:
    return call(cluster, Controllers, security.access_to(cluster.data_dir), work)


def anonymous(cluster: LocalCluster) -> dict[str, Any]:
    return {"ssl": security.access_to(cluster.data_dir)["ssl"]}


def as_admin(cluster: LocalCluster, work: Callable[[RaftKV], Awaitable[Any]]) -> Any:
    secret = (cluster.data_dir / "secure" / "admin.secret").read_text().strip()
    return call(cluster, RaftKV, {**anonymous(cluster), "user": "admin", "password": secret}, work)


def local(cluster: LocalCluster, *arguments: str) -> str:
    """Run a command that must succeed, and return its standard error."""
    ran = run("raftkv", "local", *arguments, "--data-dir", str(cluster.data_dir))
    assert ran.code == 0, ran.err
    return ran.err


def assert_closed(cluster: LocalCluster) -> None:
    with pytest.raises(NotAuthenticated):
        call(cluster, RaftKV, anonymous(cluster), lambda kv: kv.get("k"))
    with pytest.raises(RaftKVError, match="requires TLS"):
        call(cluster, RaftKV, {}, lambda kv: kv.get("k"))


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    shape = ("--groups", "1", "--replicas", "1", "--coordinators", "1", "--redis", "--secure")
    with local_up(tmp_path_factory.mktemp("it's secure") / "c", *shape) as cluster:
        yield cluster
    assert not cluster.data_dir.exists()


@pytest.mark.release
def test_only_the_admin_gets_in_and_its_secret_is_private(secured: LocalCluster) -> None:
    assert_closed(secured)
    assert as_admin(secured, lambda kv: kv.put("k", "v")) > 0
    assert with_key(secured, Controllers.users).mode == "on"
    path = secured.data_dir / "secure" / "admin.secret"
    secret = path.read_bytes()
    ran = secured.up()
    assert (path.read_bytes(), path.stat().st_mode & 0o777) == (secret, 0o600)
    logs = b"".join(log.read_bytes() for log in (secured.data_dir / "logs").iterdir())
    assert b"rkv_" not in ran.out + ran.err.encode() + logs


@pytest.mark.release
def test_clients_given_the_data_directory_are_the_admin_unless_they_name_another_user(secured: LocalCluster) -> None:
    there = {"RAFTKV_DATA_DIR": str(secured.data_dir)}
    assert run("raftkv-kv", "put", "app/k", "v", **there).out == b"OK\n"
    secret = run("raftkv-ctl", "secret", "app", **there).out.decode().strip()
    app = {**there, "RAFTKV_USER": "app", "RAFTKV_PASSWORD": secret}
    assert run("raftkv-ctl", "allow", "app", "read", "app/", **there).code == 0
    assert run("raftkv-kv", "get", "app/k", **app).out == b"v\n"
    assert run("raftkv-kv", "put", "app/k", "w", **app).code == 1
    assert run("raftkv-kv", "get", "app/k", **{**app, "RAFTKV_PASSWORD": "wrong"}).code == 1


@pytest.mark.release
def test_the_printed_commands_work(secured: LocalCluster) -> None:
    ran = secured.up()
    assert run(*shlex.split(ran.out.decode()), "put", "printed", "yes").out == b"OK\n"
    if shutil.which("redis-cli") is None:
        pytest.skip("redis-cli isn't installed")
    redis = ran.err.partition("for Redis clients: ")[2].strip()
    assert subprocess.check_output(["sh", "-c", f"{redis} get printed"], timeout=HANG_S) == b"yes\n"


@pytest.mark.release
def test_the_commands_need_no_admin_and_only_the_option_restores_it(secured: LocalCluster) -> None:
    with_key(secured, lambda client: client.set_auth("off"))
    with_key(secured, lambda client: client.remove_user("admin"))
    said = local(secured, "add", "1/1")
    assert "no longer logs in an admin" in said
    assert "the authentication mode is off" in said
    local(secured, "remove", "1/1")
    secured.kill(secured.leader(role="shardkv"))
    wait_until(lambda: secured.processes(role="shardkv", pid=None))
    local(secured, "up")
    assert not secured.processes(state="down")
    assert_closed(secured)
    table = with_key(secured, Controllers.users)
    assert (table.mode, [user for user in table.users if user.name == "admin"]) == ("off", [])

    secured.up()
    assert with_key(secured, Controllers.users).mode == "on"
    own = with_key(secured, lambda client: client.new_secret("admin")).secret
    assert "adding a secret to user admin" in secured.up().err
    as_admin(secured, lambda kv: kv.put("k", "again"))
    login = {**anonymous(secured), "user": "admin", "password": own}
    assert call(secured, RaftKV, login, lambda kv: kv.get("k")).text == "again"


@pytest.mark.release
def test_an_open_cluster_is_secured_with_its_data_even_after_an_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def interrupted(*_: object) -> None:
        raise KeyboardInterrupt

    with local_up(tmp_path / "c", *SMALL) as cluster:
        call(cluster, RaftKV, {}, lambda kv: kv.put("k", "v"))
        ran = run("raftkv", "local", "up", "--secure", "--data-dir", str(cluster.data_dir))
        assert (ran.code, (cluster.data_dir / "secure").exists()) == (2, False)
        assert f"&& raftkv local up --secure --data-dir {cluster.data_dir}`" in ran.err
        cluster.down()

        monkeypatch.setattr(Controllers, "set_auth", interrupted)
        shape = dict.fromkeys(("groups", "replicas", "shards", "base_port"))
        with pytest.raises(LocalFailure, match="interrupted"):
            local_cluster.up(cluster.data_dir, **shape, secure=True, timeout_s=HANG_S, say=print)
        assert not (cluster.data_dir / "secure" / "admin.secret").exists()
        assert_closed(cluster)

        cluster.up()
        assert with_key(cluster, Controllers.users).mode == "on"
        assert as_admin(cluster, lambda kv: kv.get("k")).text == "v"


@pytest.mark.release
def test_lost_keys_are_replaced_and_the_data_stays(tmp_path: Path) -> None:
    with local_up(tmp_path / "c", *SMALL, "--secure") as cluster:
        as_admin(cluster, lambda kv: kv.put("k", "v"))
        (cluster.data_dir / "secure" / "cluster.key").unlink()
        ran = run("raftkv", "local", "status", "--data-dir", str(cluster.data_dir))
        assert (ran.code, f"remove {cluster.data_dir / 'secure'}, and run" in ran.err) == (1, True)
        shutil.rmtree(cluster.data_dir / "secure")
        cluster.down()
        cluster.up()
        assert as_admin(cluster, lambda kv: kv.get("k")).text == "v"


@pytest.mark.release
def test_a_cluster_of_the_previous_release_is_secured(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path / "c", ("--secure",))
    command = old_command("local", "up", *SMALL, "--data-dir", str(cluster.data_dir), f"--base-port={free_base_port()}")
    try:
        cluster.controllers = subprocess.check_output(command, env=old_environment(), text=True).split()[-1]
        call(cluster, RaftKV, {}, lambda kv: kv.put("k", "v"))
        cluster.down()
        cluster.up()
        assert as_admin(cluster, lambda kv: kv.get("k")).text == "v"
        assert_closed(cluster)
    finally:
        cluster.down("--wipe")


@pytest.mark.release
@pytest.mark.parametrize("is_secure", [False, True])
def test_daemons_inherit_no_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_secure: bool) -> None:
    started: dict[str, Any] = {}
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **details: started.update(details["env"]))
    for name in FOREIGN:
        monkeypatch.setenv(f"RAFTKV_{name}", "foreign")
    if is_secure:
        security.create_files(tmp_path, True)
    (tmp_path / "logs").mkdir()
    state = new_state(1, 1, 10, 20_000)
    local_cluster._start(tmp_path, state, state.processes[0])
    assert "foreign" not in started.values()
    assert started.get("RAFTKV_AUTH") == ("on" if is_secure else None)


@pytest.mark.release
def test_a_directory_of_the_same_name_is_neither_used_nor_wiped(tmp_path: Path) -> None:
    assert run("raftkv", "secure", str(tmp_path / "secure"), "--hosts", "db1").code == 0
    save(tmp_path, new_state(1, 1, 10, 20_000))
    assert security.access_to(tmp_path) == {}
    with pytest.raises(LocalFailure, match="was not created by `raftkv local`"):
        security.create_files(tmp_path, False)
    local_cluster.down(tmp_path, wipe=True, say=print)
    assert (tmp_path / "secure" / "ca.key").exists()


@pytest.mark.release
def test_a_new_cluster_does_not_inherit_the_secret_of_an_earlier_one(tmp_path: Path) -> None:
    security.create_files(tmp_path, True)
    (tmp_path / "secure" / "admin.secret").write_text("stale")
    security.create_files(tmp_path, True)
    assert not (tmp_path / "secure" / "admin.secret").exists()
