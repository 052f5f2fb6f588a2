"""`local down --wipe` deletes only the cluster's own files, and reports what it could not delete."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.tools.local import cluster, wiping
from raftkv.cli.tools.local.state import new_state, save
from raftkv.storage.disk import OsDisk
from tests.cli.tools.local.leftovers import leave_log


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    state = new_state(1, 1, 10, 20_000, coordinators=0)
    save(tmp_path, state)
    for process in state.processes:
        leave_log(tmp_path, process)
    return tmp_path


def wipe(data_dir: Path) -> None:
    cluster.down(data_dir, wipe=True, say=lambda line: None)


def test_other_files_in_the_log_directory_stay(data_dir: Path) -> None:
    (data_dir / "logs" / "mine.log").touch()
    wipe(data_dir)
    assert sorted(path.name for path in data_dir.rglob("*")) == ["logs", "mine.log"]


def test_a_symlink_is_removed_and_its_target_is_named(
    data_dir: Path, tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str]
) -> None:
    target = (data_dir / "group-1-0").rename(tmp_path_factory.mktemp("disk") / "data")
    (data_dir / "group-1-0").symlink_to(target)
    wipe(data_dir)
    assert target.is_dir() and not list(data_dir.glob("*"))
    assert f"the data in {target} is not deleted" in capsys.readouterr().err


def test_nothing_is_deleted_under_a_daemon_whose_pid_is_unknown(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wiping, "EXIT_WAIT_S", 0.0)
    with closing(OsDisk()) as disk:
        disk.lock(str(data_dir / "group-1-0" / "LOCK"))
        before = set(data_dir.rglob("*"))
        with pytest.raises(LocalFailure, match=f"group-1-0 is in use by process {os.getpid()}"):
            wipe(data_dir)
    assert before <= set(data_dir.rglob("*"))


@pytest.mark.parametrize("function", ["rmdir", "unlink"])
def test_a_failed_wipe_can_be_repeated(data_dir: Path, monkeypatch: pytest.MonkeyPatch, function: str) -> None:
    def fail(*arguments: Any, **options: Any) -> None:
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch, pytest.raises(LocalFailure, match="Input/output error"):
        patch.setattr(os, function, fail)
        wipe(data_dir)
    wipe(data_dir)
    assert not data_dir.exists()
