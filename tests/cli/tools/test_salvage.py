"""`raftkv salvage` as an operator uses it, and what `restore` says of its backups."""

from __future__ import annotations

import ctypes
import errno
import json
import os
import resource
import shutil
import signal
import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pexpect
import pytest

from raftkv.backup.directory import Directory
from raftkv.cli.ctl.backups.options import parse_shards
from raftkv.cli.exit_codes import LocalFailure
from raftkv.salvage.findings import Findings
from raftkv.storage.disk import OsDisk
from tests.cli.clusters import BIN, clean_environment, run
from tests.nobody import NOBODY
from tests.salvage import on_disk
from tests.salvage.on_disk import PAIRS, identity_of, pairs_in, salvage, unchanged
from tests.waiting import HANG_S

data = on_disk.data
pytestmark = pytest.mark.long

PR_CAPBSET_DROP, CAP_DAC_OVERRIDE = 24, 1


def command(*arguments: Any, **options: Any) -> subprocess.CompletedProcess[str]:
    options = {"stdout": subprocess.PIPE, "env": clean_environment(), **options}
    words = [BIN / "raftkv", "salvage", *arguments]
    return subprocess.run(words, stderr=subprocess.PIPE, text=True, timeout=HANG_S, check=False, **options)


def restore(*arguments: Any, stdin: bytes = b"") -> Any:
    return run("raftkv-ctl", "restore", *map(str, arguments), stdin=stdin, RAFTKV_CONTROLLERS=NOBODY)


def refused(data: Path, text: str, *sources: Path, to: Path | None = None, **options: Any) -> None:
    """Nothing changes in the folder of `data`, which also holds the target. $TMPDIR is used, but left empty."""
    names = set(data.parent.iterdir())
    with unchanged(data), pytest.raises(LocalFailure, match=f"{text}.*; no backup was made$"):
        salvage(*(sources or [data]), to=to or data.parent / "new" / "backup", **options)
    assert set(data.parent.iterdir()) == names


def obey_permissions() -> None:
    if os.geteuid() == 0:
        assert ctypes.CDLL(None).prctl(PR_CAPBSET_DROP, CAP_DAC_OVERRIDE, 0, 0, 0) == 0


@pytest.mark.release
def test_read_only_directories_are_salvaged_and_reported(data: Path) -> None:
    for path in (data, *data.rglob("*")):
        path.chmod(0o555 if path.is_dir() else 0o444)
    with unchanged(data):
        ran = command(data, "--to", "./-a b", cwd=data.parent, preexec_fn=obey_permissions)
        unwritable = command(data / "shardkv-1-0", "--to", data / "backup", preexec_fn=obey_permissions)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout.count(" 3 of 3 ") == 2
    assert "Found 120 keys.\nNo acknowledged write is missing.\n" in ran.stdout
    assert ran.stdout.endswith("run `raftkv-ctl restore './-a b'`.\n")
    assert pairs_in(data.parent / "-a b") == PAIRS
    assert (unwritable.returncode, unwritable.stdout) == (1, "") and f"{data} is not writable" in unwritable.stderr


def test_a_stream_of_stale_survivors_is_restored_with_a_warning(data: Path) -> None:
    ran = run("raftkv", "salvage", *map(str, data.glob("shardkv-*-1")), "--to", "-", "-o", "json")
    report = json.loads(ran.err)
    assert (ran.code, report["ok"], report["complete"], report["keys"]) == (0, True, False, 120)
    checked = restore("-", "--check", stdin=ran.out)
    assert checked.code == 0 and checked.out.startswith(b"OK 120 keys")
    assert "this backup was salvaged; the latest writes to shards 0-3 may be missing" in checked.err


def test_a_terminal_shows_any_name_and_gets_no_stream(data: Path) -> None:
    odd = Path(os.fsdecode(os.fsencode(data) + b"/[/b]\x1b\xff \xc3\xa9"))
    odd.mkdir(parents=True)
    (data / "shardkv-1-0").rename(odd / "x")

    def on_terminal(*arguments: str) -> tuple[bytes, int]:
        words = ["salvage", str(odd), *arguments]
        child = pexpect.spawn(str(BIN / "raftkv"), words, env=clean_environment(TERM="xterm"), timeout=HANG_S)
        return child.read(), child.wait()

    shown, code = on_terminal("--dry-run")
    assert code == 0 and "[/b]\\x1b\\xff é/x".encode() in shown and b"\xff" not in shown
    shown, code = on_terminal("--to", "-")
    assert code == 2 and b"must be a pipe or a file" in shown


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_while_writing_leaves_nothing(data: Path, number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chunks = Findings.chunks

    def interrupted(findings: Findings, path: str) -> Any:
        if "MANIFEST" in path:  # after a table
            signal.raise_signal(number)
        return chunks(findings, path)

    monkeypatch.setattr(Findings, "chunks", interrupted)
    refused(data, "interrupted", data / "shardkv-1-0", allow_missing=True)


def test_a_directory_in_use_is_refused(data: Path) -> None:
    with closing(OsDisk()) as disk:
        disk.lock(str(data / "shardkv-2-1/LOCK"))
        refused(data, "shardkv-2-1 is in use: stop its daemon")
        disk.unlock(str(data / "shardkv-2-1/LOCK"))


def test_directories_of_two_clusters_are_refused(data: Path) -> None:
    other = data / "shardkv-2-1"
    (other / "identity").write_bytes(replace(identity_of(other), cluster_id=b"\xab" * 16).encode())
    refused(data, f"{other} to cluster (ab){{16}}: salvage one cluster at a time")


def test_what_holds_no_data_is_refused(data: Path) -> None:
    (data / "empty").mkdir()
    refused(data, "empty is empty", data, data / "empty")
    refused(data, "absent: No such file or directory", data / "absent")
    refused(data, "identity: Not a directory", data / "shardkv-1-0/identity")
    refused(data, "is not a data directory", data / "shardkv-1-0/engine")
    refused(data, "no usable directory holds shards: specify", data / "controller-0-0")
    shutil.rmtree(data / "shardkv-1-0/wal")
    for path in (data / "shardkv-1-0/identity", *data.glob("shardkv-1-0/engine/*/*.sst")):
        path.unlink()
    refused(data, "shardkv-1-0 is skipped: its identity file is missing", data / "shardkv-1-0")


def test_nothing_is_written_inside_a_source(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (data.parent / "link").symlink_to(data / "shardkv-1-0/wal")
    refused(data, "is inside data directory", to=data / "shardkv-1-0/backup")
    refused(data, "is inside data directory", to=data.parent / "link/backup")
    monkeypatch.setenv("TMPDIR", str(data / "shardkv-1-0"))
    monkeypatch.setattr("tempfile.tempdir", None)
    refused(data, "is inside data directory .* set TMPDIR")


def test_a_full_target_disk_leaves_nothing(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    source = data / "shardkv-1-0"
    monkeypatch.setattr(Directory, "complete", full)
    refused(data, "backup: No space left on device: free some disk space", source, allow_missing=True)
    usage = shutil.disk_usage(data)._replace(free=1_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    refused(data, "but its disk has 1.0 kB free", source, allow_missing=True)


def test_a_full_temporary_directory_is_not_taken_for_damage(data: Path) -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_FSIZE, (10_000, 10_000))

    ran = command(data, "--to", data.parent / "backup", preexec_fn=limit)
    assert (ran.returncode, ran.stdout) == (1, "") and not (data.parent / "backup").exists()
    assert f"can't write working copies in {os.environ['TMPDIR']} (File too large): set TMPDIR" in ran.stderr


def test_a_report_that_can_not_be_printed_does_not_disown_the_backup(data: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    ran = command(*data.glob("shardkv-*-0"), "--to", data.parent / "backup", "-o", "json", stdout=writer)
    os.close(writer)
    assert (ran.returncode, ran.stderr) == (
        1,
        "raftkv: salvage: standard output: Broken pipe; the backup is complete\n",
    )
    assert pairs_in(data.parent / "backup") == PAIRS


def test_missing_shards_need_consent_and_restore_names_them(data: Path) -> None:
    source, backup = data / "shardkv-1-0", data.parent / "backup"
    refused(data, "no copy of shards 2-3: .* --allow-missing, or use --shards 0-1", source)
    assert salvage(source, to=backup, allow_missing=True)["missing"] == [2, 3]
    with unchanged(backup):
        refused(data, "already has a backup", to=backup)
        refused(data, "restore a backup with `raftkv-ctl restore`", backup)
    assert "this backup was salvaged; it lacks shards 2-3" in restore(backup, "--check").err
    ran = restore(backup, "--shards", "1-2")
    assert ran.code == 1 and "has only some shards: select from them with --shards 0-1" in ran.err


def test_a_salvage_of_some_shards_is_no_full_backup(data: Path) -> None:
    source, backup = data / "shardkv-1-0", data.parent / "backup"
    refused(data, "there is no shard 4: the cluster has shards 0-3", source, shards={1, 4})
    refused(data, "none of the shards has a copy", source, shards={3}, allow_missing=True)
    report = salvage(source, to=backup, shards={1})
    assert len(pairs_in(backup)) == report["keys"] == report["shards"][1]["keys"] > 0
    for options, text in (([], "select from them with --shards 1"), (["--shards", "4"], "there is no shard 4")):
        ran = restore(backup, *options)
        assert ran.code == 1 and text in ran.err


@pytest.mark.release
def test_usage_errors() -> None:
    for ran, text in (
        (run("raftkv", "salvage", "d"), "specify --to BACKUP_DIR, or --dry-run"),
        (run("raftkv", "salvage", "d", "--to", ""), "is a shell variable unset?"),
        (run("raftkv", "salvage", "d", "--dry-run", "--shards", "x"), "'x' is not a list of shards"),
        (restore("d", "--shards", "5-3"), "'5-3' is not a list of shards"),
        (restore("d", "--shards", "1", "--users"), "--users is for a full restore"),
        (restore("d", "--shards", "1", "--into", "a"), "need --only PREFIX"),
    ):
        assert ran.code == 2 and text in ran.err


def test_lists_of_shards() -> None:
    assert parse_shards("3, 5-7,6") == {3, 5, 6, 7}
    for text in ("", "1,", "-1", "1-", "3 5", "16384", "0-999999999", "٣"):
        with pytest.raises(ValueError, match="is not a list of shards"):
            parse_shards(text)
