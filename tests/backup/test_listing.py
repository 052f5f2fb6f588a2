"""`backups` and `restore --at` on a directory, and the arguments that are refused before any request."""

import json
import sys

import pytest

from raftkv.backup.directory import Directory
from raftkv.backup.errors import BackupError
from raftkv.cli.interpreter.programs import main
from raftkv.protocol.timestamps import parse_timestamp
from tests.backup.fake_files import Files, add

MADE = "2027-01-15T08:00:00Z"
MADE_MS = 1_800_000_000_000


@pytest.fixture
def directory(tmp_path):
    directory = Directory(tmp_path)
    for name, shift_ms in (("a", 400), ("b", 300_000), ("c", 600_000)):
        files = Files(name)
        files.manifest = files.manifest._replace(made_ms=MADE_MS + shift_ms)
        add(directory, files)
    return directory


@pytest.mark.parametrize(
    ("text", "number"),
    [
        (MADE, 1),
        ("2027-01-15t08:00:00.400z", 1),
        ("2027-01-15T08:04:59.999999999Z", 1),
        ("2027-01-15 09:05:00+01:00", 2),
        ("2027-01-15T03:09:59-05:00", 2),
        ("9999-12-31T23:59:59Z", 3),
    ],
)
def test_the_newest_backup_by_a_time_is_selected(directory, text, number):
    assert directory.latest(parse_timestamp(text)).number == number


@pytest.mark.parametrize("text", ["2027-01-15T08:00:00.399Z", "0001-01-01T00:00:00+01:00"])
def test_a_time_before_the_oldest_backup_is_refused(directory, text):
    with pytest.raises(BackupError, match=f"the oldest is of {MADE}"):
        directory.latest(parse_timestamp(text))


def test_backups_prints_one_line_each_and_reports_a_damaged_manifest(directory, capfd):
    assert main("raftkv-ctl", ["backups", str(directory.path)]) == 0
    assert capfd.readouterr().out.splitlines()[0] == f"{MADE}       0.7 kB  {directory.path}/backup-000001.json"
    (directory.path / "backup-000002.json").write_text("{")
    assert main("raftkv-ctl", ["backups", str(directory.path), "-o", "json"]) == 1
    out, err = capfd.readouterr()
    assert [json.loads(line)["number"] for line in out.splitlines()] == [1, 3]
    assert "the list is incomplete" in err and "backup-000002.json" in err


@pytest.mark.parametrize("command", ["backup", "backups", "restore"])
@pytest.mark.parametrize(
    "url",
    [
        "s3://",
        "s3:///kv",
        "s3://key:hunter2@b/kv",
        "s3://b/kv?AWS_SECRET_ACCESS_KEY=hunter2",
        "s3://b//kv",
        "s3://b/../kv",
        "s3://b/\n",
        "https://key:hunter2@host/kv",
    ],
)
def test_an_invalid_url_is_refused_and_not_repeated(command, url, capfd):
    assert main("raftkv-ctl", ["--controllers", "127.0.0.1:1", command, url]) == 2
    err = capfd.readouterr().err
    assert "s3://BUCKET/PREFIX" in err and "hunter2" not in err


def test_the_missing_extra_is_named(monkeypatch, capfd):
    monkeypatch.setitem(sys.modules, "obstore", None)
    assert main("raftkv-ctl", ["backups", "s3://b/kv"]) == 1
    assert "install `raftkv[s3]`" in capfd.readouterr().err
