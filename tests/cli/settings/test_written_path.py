"""No command takes HOST:/PATH for a local path to write to."""

import pytest

from raftkv.cli import main
from raftkv.protocol.local_paths import check_backup_directory, check_local
from tests.cli.clusters import run

REMOTE = "vault:/backups/kv"
DAEMON = "--id 0 --listen 127.0.0.1:1 --peers 0=127.0.0.1:1"
COMMANDS = [
    f"controller {DAEMON} --data-dir {REMOTE}",
    f"controller {DAEMON} --data-dir d --audit-log {REMOTE}",
    f"node --listen 127.0.0.1:1 --join 127.0.0.1:1 --data-dir {REMOTE}",
    f"local up --data-dir {REMOTE}",
    f"secure {REMOTE} --hosts a",
    f"salvage . --to {REMOTE}",
    f"bench --chart {REMOTE}.png",
]
PROGRAMS = [
    f"raftkv-ctl backup {REMOTE}",
    f"raftkv-kv watch --state {REMOTE}",
    f"raftkv sim --seed 1 --history {REMOTE}",
]


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("line", COMMANDS)
def test_command_refuses_a_remote_path(line, tmp_path, capsys):
    assert main._run_click(line.split()) == 2
    assert f"'./{REMOTE}" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.long
@pytest.mark.parametrize("line", PROGRAMS)
def test_program_refuses_a_remote_path(line, tmp_path):
    ran = run(*line.split(), RAFTKV_CONTROLLERS="127.0.0.1:1")
    assert ran.code == 2 and f"'./{REMOTE}'" in ran.err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("path", ["me@vault:/kv", "[::1]:/kv", "10.0.0.1:/", "C:/backups"])
def test_remote_path_is_refused_unless_the_local_directory_exists(path, tmp_path):
    with pytest.raises(ValueError, match="another host"):
        check_local(path)
    (tmp_path / path.partition("/")[0]).mkdir()
    assert check_local(path) == path


@pytest.mark.parametrize("path", [f"./{REMOTE}", f"/{REMOTE}", "2026-12-31T10:00", "10:00/kv", "a/b:/c", "vault:"])
def test_other_names_with_a_colon_are_local(path):
    assert check_local(path) == path


@pytest.mark.parametrize(
    "path",
    [
        *("s3:backups/kv", "s3:20", "s3:", "b2:kv:a", "me@vault:kv", "vault:~/kv", "[::1]:kv", "10.0.0.1:9000/kv"),
        *(":s3:kv", "me@10.0.0.12:30days"),
    ],
)
def test_backup_refuses_other_tools_remote_places_unless_the_directory_exists(path, tmp_path, capsys):
    assert main._run_click(["salvage", ".", "--to", path]) == 2
    assert "looks like a remote place" in capsys.readouterr().err
    check_backup_directory(f"./{path}")
    (tmp_path / path.partition("/")[0]).mkdir()
    check_backup_directory(path)


@pytest.mark.parametrize(
    "path", ["2027-01-03T10:30", "kv@2027-01-03T10:30:00+01:00", "kv-9:05/a", "Jan 3: kv", "a/b:c"]
)
def test_backup_directory_may_be_named_after_a_time(path):
    check_backup_directory(path)


def test_leading_dot_makes_a_path_local(tmp_path):
    assert main._run_click(["secure", f"./{REMOTE}", "--hosts", "a"]) == 0
    assert (tmp_path / REMOTE / "ca.pem").exists()
