"""`restore --key` writes exactly the named keys, and `restore --dry-run` lists changes without making them."""

from __future__ import annotations

import asyncio
import gzip
import json

import pytest

from raftkv.cli.exit_codes import UsageError
from tests.cli.secured import command
from tests.system.backup_commands import KEPT
from tests.system.resp import Resp
from tests.waiting import HANG_S

SAVED = {b"db/host": b"old", b"db/host_ro": b"old", b"db/port": b"1", b"db/\xff x": b"old"}


@pytest.fixture(scope="module")
def redis(shared_cluster):
    with Resp(shared_cluster.leader(1).redis_port) as resp:
        yield resp


@pytest.fixture(scope="module")
def ctl(shared_cluster):
    return lambda line: asyncio.run(command(f"{line} --timeout {HANG_S}", {}, shared_cluster.controller_addresses))


@pytest.fixture(scope="module")
def backup(ctl, redis, tmp_path_factory):
    folder = tmp_path_factory.mktemp("backups")
    for key, value in SAVED.items():
        redis.ask("SET", key, value)
    redis.ask("RPUSH", "db/list", "a", "b")
    assert ctl(f"backup {folder}").code == 0
    return folder


@pytest.fixture
def restore(ctl, redis, backup):
    """Runs a restore after two keys were changed, one was kept, and two were deleted."""
    redis.ask("FLUSHALL")
    redis.ask("MSET", "db/host", "new", "db/host_ro", "new", "db/port", "1")
    return lambda options: ctl(f"restore {backup} {options}")


def test_only_the_named_keys_are_restored(restore, redis):
    assert restore("--key db/host --key db/list --key db/host --overwrite").out.startswith("OK 2 keys as of")
    assert restore("--key db/host_ro --into copy").out.startswith("OK 1 key as of")
    assert redis.ask("MGET", "db/host", "db/host_ro", "copy") == [b"old", b"new", b"old"]
    assert (redis.ask("LRANGE", "db/list", "0", "-1"), redis.ask("DBSIZE")) == ([b"a", b"b"], 5)
    assert restore("--key db/host --check").out.startswith("OK 1 key (")


def test_prefixes_are_repeated_stripped_or_left_out(restore, redis):
    assert restore("--only db/host_ --only db/l --only db/h --overwrite").out.startswith("OK 3 keys as of")
    assert restore("--only db/ --strip-prefix").out.startswith("OK 5 keys as of")
    assert restore("--all --into old/").out.startswith("OK 5 keys as of")
    assert redis.ask("MGET", "db/host", "host", "old/db/host") == [b"old"] * 3


def test_db_confines_a_restore_to_one_database(ctl, redis, tmp_path):
    def in_database(number, *request):
        redis.ask("SELECT", str(number))
        return redis.ask(*request)

    for number in (2, 0):
        in_database(number, "MSET", "a/1", str(number), "b/1", str(number))
    assert ctl(f"backup {tmp_path}").code == 0
    redis.ask("FLUSHALL")
    for options in ("--only a/", "--only a/ --strip-prefix", "--key b/1 --into c", "--all --into old/"):
        assert ctl(f"restore {tmp_path} --db 2 {options}").code == 0
    assert sorted(in_database(2, "KEYS", "*")) == [b"1", b"a/1", b"c", b"old/a/1", b"old/b/1"]
    assert in_database(0, "DBSIZE") == 0


@pytest.mark.parametrize(
    ("options", "code", "complaint"),
    [
        ("--key db/host --key db/hos --overwrite", 4, "has no key db/hos; nothing was changed"),
        ("--key '' --overwrite", 4, 'has no key ""'),
        ("--only nope --dry-run", 4, "begins with nope"),
        ("--dry-run", 1, "the cluster is not empty"),
        ("--key db/host --only db/", 2, "either --only PREFIX or --key KEY"),
        ("--key db/host --key db/port --into x", 2, "--into renames one --key"),
        ("--only db/ --only nope --overwrite", 4, "begins with nope"),
        ("--only db/h --only db/p --into x", 2, "--into renames one"),
        ("--all --only db/", 2, "or --all"),
        ("--all --strip-prefix", 2, "exactly one --only"),
        ("--db 2", 1, "the cluster is not empty"),
        ("--all --db 0", 2, "also covers other databases"),
        ("--key db/host --users", 2, "--users is for a full restore"),
        ("--check --dry-run", 2, "either --check"),
        ("--cancel --dry-run", 2, "--cancel can't be combined"),
    ],
)
def test_refusal_writes_nothing(restore, redis, options, code, complaint):
    ran = restore(options)
    assert (ran.code, ran.out) == (code, "") and complaint in ran.err
    assert (redis.ask("GET", "db/host"), redis.ask("DBSIZE")) == (b"new", 3)


@pytest.mark.parametrize(
    ("options", "form"),
    [
        ("--key db/host --into ''", "--strip-prefix"),
        ("--only db/ --into ''", "--strip-prefix"),
        ("--only db/ --only '' --overwrite", "--all"),
        (r"--only '\xffredis-db2:'", "--all --db 2"),
    ],
)
def test_a_likely_mistake_names_the_explicit_form(ctl, options, form):
    with pytest.raises(UsageError, match=f"write {form}"):
        ctl(f"restore /nonexistent {options}")


def test_a_dry_run_lists_what_the_restore_then_does(restore, redis):
    assert restore("--only db/ --overwrite --dry-run").out.splitlines()[:-1] == [
        "overwrite  string  db/host",
        "overwrite  string  db/host_ro",
        "create     list    db/list",
        "rewrite    string  db/port",
        'create     string  "db/\\xff x"',
    ]
    *changes, totals = map(json.loads, restore("--only db/ --dry-run -o json").out.splitlines())
    assert changes == [
        {"action": "create", "type": "list", "key": "db/list"},
        {"action": "create", "type": "string", "key": {"b64": "ZGIv/yB4"}},
    ]
    assert (redis.ask("GET", "db/host"), redis.ask("DBSIZE")) == (b"new", 3)
    done = json.loads(restore("--only db/ -o json").out)
    assert totals == {**done, "dry_run": True, "summary": f"would restore {done['summary']}"}


def test_a_dry_run_of_a_whole_older_backup_leaves_the_cluster_open(ctl, redis, tmp_path):
    redis.ask("FLUSHALL")
    (tmp_path / "old.tar").write_bytes(gzip.decompress(KEPT.read_bytes()))
    *changes, totals = map(json.loads, ctl(f"restore {tmp_path}/old.tar --dry-run -o json").out.splitlines())
    assert len(changes) == totals["keys"] == 5_000 and totals["expired"] == 1 and redis.ask("DBSIZE") == 0
    assert ctl(f"restore {tmp_path}/old.tar --key '{changes[0]['key']}'").out.startswith("OK 1 key as of")
