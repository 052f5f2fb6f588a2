"""`backup --follow`, and `backups` and `restore` at its place, on two small clusters."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import subprocess
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest

import raftkv.testing
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.replay import Replay
from raftkv.backup.continuous.shelves import DirectoryShelf
from raftkv.backup.directory import Directory
from raftkv.backup.manifest import utc_text
from raftkv.cli.ctl.backups import source as source_module
from raftkv.cli.exit_codes import UsageError
from raftkv.client.kv import RaftKV
from raftkv.protocol.errors import Unavailable
from tests.cli.clusters import BIN, clean_environment
from tests.cli.secured import command
from tests.waiting import HANG_S, wait_until

IN_DB_2 = r"\xffredis-db2:x"
LATEST = {IN_DB_2: "two", "cache:1": "c", "cache:2": "d", "user:2": "new", "user:tmp:1": "t"}


class Followed(NamedTuple):
    """A place whose follower has stopped. `user:1` existed at `before`, and was deleted afterwards."""

    path: Path
    before: str
    events: list[dict]
    code: int
    err: str


def ctl(cluster, line, program="ctl"):
    return asyncio.run(command(f"{line} --timeout {HANG_S}", {}, cluster.controllers, program))


def kv(cluster, line):
    ran = ctl(cluster, line, "kv")
    assert ran.code == 0, ran.err
    return ran.out


def stored(cluster):
    return dict(line.split("\t") for line in kv(cluster, "scan").splitlines())


def last_cut_ms(path):
    async def read():
        shelf = DirectoryShelf(path)
        return (await (await Chain.open(shelf, (await shelf.chains())[-1])).last_cut(None)).made_ms

    return asyncio.run(read())


@contextmanager
def follower(cluster, path, *options):
    arguments = [BIN / "raftkv-ctl", "backup", path, "--follow", "--every", "100ms", *options]
    environment = clean_environment(RAFTKV_CONTROLLERS=",".join(cluster.controllers), RAFTKV_TIMEOUT=str(HANG_S))
    with subprocess.Popen(arguments, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as run:
        try:
            yield run
        finally:
            run.kill()


@pytest.fixture(scope="module")
def source():
    with raftkv.testing.cluster(shards=4) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared_target():
    with raftkv.testing.cluster(shards=3) as cluster:
        yield cluster


@pytest.fixture
def target(shared_target):
    kv(shared_target, "delete --all --yes")
    return shared_target


@pytest.fixture(scope="module")
def followed(source, tmp_path_factory):
    path = tmp_path_factory.mktemp("followed") / "new"
    for line in ("put user:1 old", "put cache:1 c", "put user:tmp:1 t"):
        kv(source, line)
    with follower(source, path, "-o", "json", "--keep", "1") as run:
        events = [json.loads(run.stdout.readline()) for _ in range(2)]
        for line in ("put x two --db 2", "put cache:2 d", "put user:2 new"):
            kv(source, line)
        wait_until(lambda: ctl(source, f"restore {path} --key user:2 --check").code == 0)
        before = datetime.fromtimestamp(last_cut_ms(path) / 1000, UTC).isoformat(timespec="milliseconds")
        kv(source, "delete user:1")
        wait_until(lambda: ctl(source, f"restore {path} --key user:1 --check").code == 4)
        run.terminate()
        return Followed(path, before, events, run.wait(HANG_S), run.stderr.read())


@pytest.fixture
def copy(followed, tmp_path):
    return shutil.copytree(followed.path, tmp_path / "copy")


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("backup", "specify a directory"),
        ("backup --follow", "specify a directory"),
        ("backup - --follow", "--follow requires a directory or bucket"),
        ("backup d --every 1s", "--every needs --follow"),
        ("backup d --follow --every 99ms", "between 100ms and 1m"),
        ("backup d --follow --every 61", "between 100ms and 1m"),
        ("backup d --unfollow", "--unfollow takes no PLACE"),
        ("backup --unfollow --follow", "--unfollow takes no PLACE"),
        ("restore d --key a --exclude b", "but not --key"),
        ("restore d --only user:1 --exclude user:", "--exclude user: leaves nothing of user:1"),
        ("restore d --only user: --exclude tmp:", "write the whole prefix, such as user:tmp:"),
        ("restore d --only-users --exclude a", "--only-users can't be combined"),
        ("restore d --exclude a --overwrite", "--overwrite need --only"),
        ("restore d --exclude ''", "an empty --exclude would leave out all keys"),
    ],
)
def test_conflicting_options_are_refused(line, complaint, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    try:
        ran = asyncio.run(command(line, {}, ("127.0.0.1:1",)))
    except UsageError as error:
        assert complaint in str(error)
    else:
        assert ran.code == 2 and complaint in ran.err
    assert not list(tmp_path.iterdir())


def test_the_follower_prints_its_events_and_exits_with_0_on_sigterm(followed):
    backup, following = followed.events
    assert (backup["event"], backup["keys"], backup["manifest"]) == ("backup", 3, f"{followed.path}/backup-000001.json")
    assert (following["event"], following["place"]) == ("following", str(followed.path))
    assert followed.code == 0
    assert "--unfollow" in followed.err.splitlines()[-1]


def test_an_unusable_place_is_refused_before_the_cluster_changes(followed, target, tmp_path):
    (tmp_path / "file").touch()
    assert "Not a directory" in ctl(target, f"backup {tmp_path}/file/d --follow").err
    assert "has the backups of another cluster" in ctl(target, f"backup {followed.path} --follow").err
    assert ctl(target, f"backup {tmp_path}/plain").code == 0


def test_the_listing_keeps_one_line_per_backup(followed, source):
    made, until = followed.events[0]["made"], utc_text(last_cut_ms(followed.path))
    plain = ctl(source, f"backups {followed.path}")
    assert [line.split()[::3] for line in plain.out.splitlines()] == [[made, f"{followed.path}/backup-000001.json"]]
    assert plain.err == f"continuous from {made} to {until}\n"
    assert json.loads(ctl(source, f"backups {followed.path} -o json").out)["until"] == until
    assert f"\ncontinuous from {made} to {until} (" in ctl(source, f"backups {followed.path} -o table").out


def test_damage_leaves_the_listing_incomplete_and_the_target_open(copy, target):
    max(copy.glob("changes/*/*")).write_bytes(b"junk")
    listed = ctl(target, f"backups {copy} -o json")
    assert (listed.code, json.loads(listed.out)["until"]) == (1, None) and "the list is incomplete" in listed.err
    for options in ("", "--check"):
        ran = ctl(target, f"restore {copy} {options}")
        assert ran.code == 1 and "restore the state before it with --at" in ran.err
    assert stored(target) == {}


@pytest.mark.parametrize(
    ("options", "prefixes"),
    [
        ("", ("",)),
        ("--exclude cache: --exclude user:tmp:", (IN_DB_2, "user:2")),
        ("--db 2", (IN_DB_2,)),
        ("--db 0 --exclude user:", ("cache:",)),
        ("--only user: --exclude user:tmp:", ("user:2",)),
        ("--all --exclude cache:1", (IN_DB_2, "cache:2", "user:")),
        ("--shards 0-3 --exclude user:", (IN_DB_2, "cache:")),
    ],
)
def test_the_selected_keys_of_the_latest_cut_are_restored(followed, target, options, prefixes):
    expected = {key: value for key, value in LATEST.items() if key.startswith(prefixes)}
    made = utc_text(last_cut_ms(followed.path))
    for mode in ("--check", "--dry-run", ""):
        ran = ctl(target, f"restore {followed.path} {options} {mode} -o json")
        assert ran.code == 0, ran.err
        summary = json.loads(ran.out.splitlines()[-1])
        assert (summary["keys"], summary["made"]) == (len(expected), made)
    assert stored(target) == expected


def test_a_named_manifest_is_restored_without_increments(followed, target):
    ran = ctl(target, f"restore {followed.path}/backup-000001.json --exclude user:tmp: --exclude cahce:")
    assert ran.out.startswith("OK 2 keys as of") and "begins with cahce:" in ran.err
    assert stored(target) == {"cache:1": "c", "user:1": "old"}


def test_a_deleted_key_needs_at(followed, target):
    ran = ctl(target, f"restore {followed.path} --only user:1")
    assert ran.code == 4 and "add --at" in ran.err
    assert ctl(target, f"restore {followed.path} --only user:1 --at {followed.before}").err == ""
    assert stored(target) == {"user:1": "old"}


def test_a_time_that_no_period_covers_is_reported(followed, target, monkeypatch):
    monkeypatch.setattr(source_module, "UNCOVERED_MS_MAX", -HANG_S * 1000)
    assert "the continuous backup doesn't cover" in ctl(target, f"restore {followed.path} --check --at now").err


def test_an_interrupted_restore_resumes_only_with_the_same_selection(copy, source, target, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("lost")

    with monkeypatch.context() as patch:
        patch.setattr(Replay, "finish", fail)
        assert "run the command again" in ctl(target, f"restore {copy} --exclude cache:").err
    assert ctl(source, f"backup {copy}").code == 0
    assert "another backup is being restored" in ctl(target, f"restore {copy}").err
    monkeypatch.setattr(RaftKV, "count", fail)
    ran = ctl(target, f"restore {copy} --exclude cache:")
    assert ran.out.startswith("OK all keys as of") and "resuming" in ran.err and "could not be counted" in ran.err
    assert list(stored(target)) == ["user:2", "user:tmp:1", IN_DB_2]


def test_a_manual_backup_has_a_chain_only_beside_its_increments(copy, source, tmp_path):
    for path in (copy, tmp_path / "elsewhere"):
        assert ctl(source, f"backup {path}").code == 0
        assert bool(Directory(path).latest().chain) == (path == copy)


def test_a_manual_backup_keeps_the_followers_period(copy, source):
    assert "2 backups are kept instead of 1" in ctl(source, f"backup {copy} --keep 1").err
    (copy / "backup-000001.json").rename(copy / "renamed.json")
    assert "2 backups are kept instead of 1" in ctl(source, f"backup {copy} --keep 1").err
    assert [each.number for each in Directory(copy).catalog().numbered.values()] == [2, 3]


def test_a_foreign_file_named_changes_does_not_affect_keep(target, tmp_path):
    (tmp_path / "changes").write_text("notes")
    assert [ctl(target, f"backup {tmp_path} --keep 1").code for _ in range(2)] == [0, 0]
    assert [each.number for each in Directory(tmp_path).catalog().numbered.values()] == [2]


def test_a_follower_resumes_without_a_full_backup_until_it_is_unfollowed(target, tmp_path):
    with follower(target, tmp_path) as run:
        assert "backup-000001.json: 0 keys" in run.stdout.readline()
        run.send_signal(signal.SIGINT)
        assert run.wait(HANG_S) == 130 and "--unfollow" in run.stderr.read()
    with Directory(tmp_path).writing(), follower(target, tmp_path) as run:
        assert run.stdout.readline().startswith(f"OK following: {tmp_path} can be restored as of ")
        assert ctl(target, "backup --unfollow").out == "OK\n"
        assert run.wait(HANG_S) == 1 and "was ended with" in run.stderr.read()
