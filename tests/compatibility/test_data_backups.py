"""The recorded backup of each release restores whole, and its export can be imported."""

from __future__ import annotations

from pathlib import Path

import pytest

import raftkv
import raftkv.testing
from tests.cli.clusters import run
from tests.compatibility.data import RECORDINGS, stored, unpack
from tests.compatibility.opened import check_fences, check_redis, check_users
from tests.waiting import HANG_S

pytestmark = pytest.mark.cluster

WITH_BACKUP = {name.partition("-")[0]: name for name in RECORDINGS if not name.startswith("0.1.0")}
"""A release's last recording has its backup. Release 0.1.0 had no backups."""


@pytest.mark.parametrize("version", WITH_BACKUP)
def test_backup_and_export_open_whole(version: str, tmp_path: Path) -> None:
    expected = unpack(WITH_BACKUP[version], tmp_path)
    values = {key: value for key, value, _ in expected["pairs"]}
    with (
        raftkv.testing.cluster(shards=3, redis=True, auth=True) as cluster,
        raftkv.SyncRaftKV(cluster.controllers, timeout_s=HANG_S, cluster_key=cluster.cluster_key) as kv,
        raftkv.SyncControllers(cluster.controllers, timeout_s=HANG_S, cluster_key=cluster.cluster_key) as admin,
    ):

        def command(*arguments: str) -> None:
            login = {"RAFTKV_CONTROLLERS": ",".join(cluster.controllers), "RAFTKV_CLUSTER_KEY": cluster.cluster_key}
            ran = run(*arguments, "--timeout", str(HANG_S), **login)
            assert ran.code == 0, ran

        command(
            "raftkv-ctl", "restore", str(tmp_path / "backup"), "--resume-ttls", *["--users"] * ("users" in expected)
        )
        restored = stored(kv)
        assert {key: value for key, value, _ in restored} == values
        assert all(new > old for (*_, new), (*_, old) in zip(restored, expected["pairs"], strict=True))
        if "users" in expected:
            check_users(admin, list(cluster.controllers), expected)
        admin.set_auth("off")
        check_redis(int(cluster.redis.rpartition(":")[2]), expected | {"auth": "off"})

        assert kv.delete_prefix("many:") == 101
        command("raftkv-kv", "import", str(tmp_path / "export.jsonl"))
        assert {key: value for key, value, _ in stored(kv)} == values
        if "fences" in expected:
            check_fences(kv, expected)
