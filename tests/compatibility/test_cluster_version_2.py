"""The users, collections, counters and votes of release 0.3.0 survive an upgrade, a rollback and a restore.

test_releases.py has the tests that 0.3.0 shares with other releases.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.protocol.levels import PRESENT
from tests.cli.commands.secured import KEY
from tests.compatibility.old_release import LEVELS, old_environment
from tests.compatibility.releases import typed
from tests.compatibility.transcripts import CLIENTS, COLLECTIONS, in_all_forms, is_same
from tests.system.cluster import Cluster, Process, running
from tests.system.collection_data import collections, redis, write_collections
from tests.system.undelivered import UNDELIVERED_DECISIONS, commit
from tests.waiting import HANG_S

OLD = "0.3.0"


def new_cluster(folder: Path) -> Cluster:
    options = ("--cluster-key", str(folder / "key"), "--snapshot-entries", "50")
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1, redis="plain", options=options)
    (folder / "key").write_bytes(KEY)
    return cluster


def ctl(cluster: Cluster, *words: str, release: str | None = None, stdin: bytes = b"") -> bytes:
    return typed(cluster, "ctl", *words, "--cluster-key", str(cluster.folder / "key"), release=release, stdin=stdin)


def restart(processes: Sequence[Process], ends: Sequence[str], environment: dict[str, str] | None = None) -> None:
    for process, end in zip(processes, ends, strict=True):
        getattr(process, end)()
    for process in processes:
        process.start(environment=environment)
    for process in processes:
        process.wait_ready()


def contents(cluster: Cluster) -> dict[str, Any]:
    """Return the collections, the counter and the users."""
    key = str(cluster.folder / "key")
    with (
        cluster.client() as kv,
        raftkv.SyncControllers(cluster.controller_addresses, timeout_s=HANG_S, cluster_key=key) as admin,
    ):
        count = kv.count("c:")  # unlike a Redis command, this waits for all groups
        return {"count": count, "n": kv.get("n").value, "users": admin.users().users, **collections(cluster)}


def check_login(cluster: Cluster, secret: str) -> None:
    with raftkv.SyncRaftKV(cluster.controller_addresses, timeout_s=HANG_S, user="app", password=secret) as kv:
        kv.put("app/k", "v")
        with pytest.raises(raftkv.Denied):
            kv.put("other", "v")


@pytest.mark.release
@pytest.mark.parametrize("release", [OLD, "0.4.0"])
def test_data_and_backups_open_in_both_releases_until_the_upgrade(release: str, tmp_path: Path) -> None:
    """In each direction one group stops and the other crashes, both with the vote of an acknowledged transaction."""
    old, old_backup, new_backup = old_environment(release), str(tmp_path / "old-backup"), str(tmp_path / "new-backup")
    with running(new_cluster(tmp_path / "first"), environment=old) as cluster:
        script = b"secret app\nallow app write app/\nsecret root\nallow root admin\n"
        secret = ctl(cluster, release=release, stdin=script).split()[0].decode()
        with redis(cluster) as client, cluster.client() as kv:
            write_collections(client)
            kv.incr("n", 42)
        backed_up = contents(cluster)
        ctl(cluster, "backup", old_backup, release=release)

        for name, writer, reader, ends in [
            ("rollout", old, {}, ("kill", "terminate", "kill", "kill")),
            ("rollback", {}, old, ("terminate", "kill", "terminate", "kill")),
        ]:
            restart(cluster.processes, ["kill"] * 4, writer | UNDELIVERED_DECISIONS)
            cluster.wait_serving()
            with redis(cluster) as client, cluster.client() as kv:
                assert client.ask("HSET", "c:hash:paged", name, kv.incr("n")) == 1
            expected = contents(cluster)
            voted = commit(cluster, name, 1, 2)
            assert all(process.status()["prepared"] for [process] in cluster.groups.values())
            restart(cluster.processes, ends, reader)
            assert contents(cluster) == expected
            with cluster.client() as kv:
                assert [kv.get(key).value for key in voted.keys] == [b"voted"] * 2
            assert {process.status()["level"] for process in cluster.processes} == {LEVELS[release]}

        restart(cluster.processes, ["terminate"] * 4)
        ctl(cluster, "backup", new_backup)
        ctl(cluster, "restore", new_backup, "--check", release=release)
        ctl(cluster, "upgrade")
        assert {process.status()["level"] for process in cluster.processes} == {PRESENT.highest}
        assert contents(cluster) == expected
        ctl(cluster, "auth", "on", release=release)
        check_login(cluster, secret)
        program = [sys.executable, str(CLIENTS / "program_0_3_0.py"), cluster.addresses, secret]
        for version, environment in ((release, old), (raftkv.__version__, None)):
            assert subprocess.check_output(program, env=environment, text=True) == f"{version}\n"

    with running(new_cluster(tmp_path / "second")) as restored:
        ctl(restored, "restore", old_backup, "--users")
        assert contents(restored) == backed_up
        ctl(restored, "auth", "on")
        check_login(restored, secret)


def transcript(folder: Path, *, daemons: str | None, client: str | None) -> list[str]:
    """Return the output of the scripts in all forms. None stands for this release."""
    with running(new_cluster(folder), environment=old_environment(daemons) if daemons else None) as cluster:
        with redis(cluster) as node:
            for command in COLLECTIONS:
                assert not isinstance(node.ask(*command.split()), Exception)
        output = typed(cluster, "kv", release=client, stdin=in_all_forms("kv-0.3.0.txt"))
        output += ctl(cluster, release=client, stdin=in_all_forms("ctl-0.3.0.txt"))
    return output.decode().splitlines()


def test_scripts_print_the_same_with_its_client_and_with_this_one(tmp_path: Path) -> None:
    expected = transcript(tmp_path / "expected", daemons=OLD, client=OLD)
    assert len(expected) > 100
    for client in (OLD, None):
        found = transcript(tmp_path / str(client), daemons=None, client=client)
        assert [pair for pair in zip(expected, found, strict=True) if not is_same(*pair)] == []
