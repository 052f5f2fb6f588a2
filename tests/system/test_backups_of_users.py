"""Backup, Restore and Import on real daemons with authentication on."""

from __future__ import annotations

import asyncio
import json
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.cli.secured import KEY, WITH_KEY, Login, Ran, command
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S, wait_until


def run(cluster: Cluster, line: str, login: Login = WITH_KEY, *, code: int = 0, program: str = "ctl") -> Ran:
    ran = asyncio.run(command(f"{line} --timeout {HANG_S}", login, cluster.controller_addresses, program))
    assert ran.code == code, ran
    return ran


def user(cluster: Cluster, name: str, grant: str) -> Login:
    login = {"user": name, "password": run(cluster, f"secret {name}").out.strip()}
    run(cluster, f"allow {name} {grant}")
    return login


@contextmanager
def secured(folder: Path) -> Iterator[Cluster]:
    folder.mkdir(exist_ok=True)
    (folder / "key").write_bytes(KEY)
    options = ("--cluster-key", str(folder / "key"))
    with running(Cluster(folder, groups=1, replicas=1, controllers=1, options=options)) as cluster:
        user(cluster, "root", "admin")
        run(cluster, "auth on")
        yield cluster


def has_refused(cluster: Cluster) -> bool:
    return any('"refusal"' in process.log() for process in cluster.processes)


def names(cluster: Cluster) -> list[str]:
    return [each["name"] for each in json.loads(run(cluster, "users -o json").out)["users"]]


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Login]:
    """A backup with one key, and the login of its user `app`."""
    folder = tmp_path_factory.mktemp("source")
    (folder / "pairs.tsv").write_text("a:1\tone\n")
    (folder / "backups").mkdir(mode=0o755)
    with secured(folder) as source:
        app, saver = user(source, "app", "write a:"), user(source, "saver", "backup")
        run(source, f"import {folder}/pairs.tsv", app, program="kv")
        assert not run(source, f"backup {folder}/backups", saver).err
        run(source, f"restore {folder}/backups --only a: --overwrite", app)
        run(source, f"restore {folder}/backups --key a:1 --overwrite", app)
        assert run(source, f"restore {folder}/backups --key a:1 --overwrite --dry-run", app).out.startswith("rewrite")
        assert not has_refused(source)
        elsewhere = f"restore {folder}/backups --key a:1 --into b"
        assert "no write permission on 'b'" in run(source, elsewhere, app, code=1).err
        assert "no read permission on 'b'" in run(source, f"{elsewhere} --dry-run", app, code=1).err
        for login in (app, user(source, "watcher", "monitor")):
            ran = run(source, f"backup {folder}/refused", login, code=1)
            assert "no backup permission" in ran.err and "attempts" not in ran.err
        (folder / "denied.tsv").write_text("a:{t}1\tv\na:{t}2\tv\nb:{t}\tv\nc:{t}\tv\n")
        for login in (app, user(source, "reader", "read")):
            run(source, f"allow {login['user']} write a:")
            ran = run(source, f"import {folder}/denied.tsv", login, code=1, program="kv")
            assert "line 3: key b:{t}: permission denied" in ran.err
            assert "no write permission on 'b:{t}'" in ran.err
        assert "no admin permission;" in run(source, f"restore {folder}/backups", app, code=1).err
        wait_until(lambda: has_refused(source))
    return folder / "backups", app


def test_the_files_are_private(backup: tuple[Path, Login]) -> None:
    assert stat.S_IMODE((backup[0] / "files").stat().st_mode) == 0o700


def test_users_are_restored_on_request_and_change_nothing_that_exists(
    backup: tuple[Path, Login], tmp_path: Path
) -> None:
    path, app = backup
    with secured(tmp_path) as target:
        saver = user(target, "saver", "monitor")
        assert "stays closed" not in run(target, f"restore {path} --users", saver, code=1).err
        listed = run(target, f"restore {path} --users --dry-run").out
        assert listed.startswith("create     string  a:1\ncreate     user    app\nOK would restore 1 key and 1 user ")
        assert "\nOK would restore 1 user " in run(target, f"restore {path} --only-users --dry-run").out
        fields = json.loads(run(target, f"restore {path} --users -o json").out)
        assert (fields["keys"], fields["users"], fields["users_kept"]) == (1, 1, 2)
        assert run(target, "get a:1", app, program="kv").out == "one\n"
        assert run(target, "users saver").out == 'saver\tsecret\tmonitor\t""\n'
        assert "authentication: on\n" in run(target, "status", saver).out


def test_a_restore_leaves_the_users_out_by_default(backup: tuple[Path, Login], tmp_path: Path) -> None:
    path, app = backup
    with running(Cluster(tmp_path, groups=1, replicas=1, controllers=1)) as target:
        assert run(target, f"restore {path} --check", {}).out.endswith("with 3 users\n")
        assert "the backup has 3 users" in run(target, f"restore {path}", {}).err
        assert names(target) == [] and target.leader(1).status()["auth"]["table"] == 0
        assert "wrong user name" in run(target, "get a:1", app, program="kv", code=1).err
        ran = run(target, f"restore {path} --only-users", {})
        assert ran.out.startswith("OK 3 users as of") and "mode stays off" in ran.err
        assert run(target, "get a:1", app, program="kv").out == "one\n"
