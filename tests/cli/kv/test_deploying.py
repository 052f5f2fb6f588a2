"""`Import --atomic` and `--prune`, on a real cluster."""

import asyncio
import json
import os
import shutil
import time
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import OptionValues
from raftkv.cli.interpreter.session import Session, Settings
from raftkv.cli.kv.deploying import deploy
from raftkv.cli.kv.importing import IMPORT
from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.errors import Denied
from tests.cli.clusters import run
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.client.clients import blocking, other  # noqa: F401
from tests.waiting import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

BEFORE = {"app/same": "1", "app/db/host": "old", "app/stale": "x", "apple": "other"}
AFTER = {"app/same": "1", "app/db/host": "new", "app/added": "", "apple": "other"}
PRUNES = ["--atomic --prune --yes", "--prune --yes"]


@pytest.fixture
def stored(cli, blocking):
    blocking.put_many(BEFORE)
    for name, text in {"same": "1", "db/host": "new", "added": "", ".git/HEAD": "ref"}.items():
        Path("conf", name).parent.mkdir(parents=True, exist_ok=True)
        Path("conf", name).write_text(text)
    return lambda: {key.decode(): found.text for key, found in blocking.scan()}


@pytest.mark.parametrize("options", [*PRUNES, "--atomic --overwrite"])
def test_only_what_differs_is_written(cli, stored, blocking, options):
    prunes, same = "--prune" in options, blocking.get("app/same")
    code, out, _ = cli(f"import conf --prefix app/ {options.removesuffix('--yes')} --dry-run\n")
    assert (code, out) == (0, "+ added\t\n- db/host\told\n+ db/host\tnew\n" + "- stale\tx\n" * prunes)
    assert stored() == BEFORE
    code, out, _ = cli(f"import conf --prefix app/ {options} -o json")
    assert json.loads(out) == {"ok": True, "pairs": 3, "new": 1, "replaced": 1, "deleted": prunes, "unchanged": 1}
    assert stored() == (AFTER if prunes else BEFORE | AFTER) and blocking.get("app/same") == same
    versions = list(blocking.scan())
    assert cli(f"import conf --prefix app/ {options}")[:2] == (0, "OK\n")
    assert list(blocking.scan()) == versions
    assert cli("diff app/ --file conf")[0] == (0 if prunes else 9)


@pytest.mark.parametrize("options", PRUNES)
def test_ttls_and_collections_become_those_of_the_source(cli, blocking, other, options):
    expires_ms = round(time.time() * 1000) + 5_000_000
    records = [
        {"key": "lasting", "value": "1"},
        {"key": "expiring", "value": "dropped"},
        {"key": "expiring", "value": "1", "expires_unix_ms": expires_ms},
        {"key": "list", "type": "list", "length": 2, "offset": 0, "elements": ["a"]},
        {"key": "list", "type": "list", "length": 2, "offset": 1, "elements": ["b"]},
        {"key": "stream", "type": "stream", "elements": [["5-1", ["f", "v"]]], "last_id": "7-0"},
    ]
    Path("f.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    blocking.put_many({"app/lasting": "1", "app/expiring": "1"}, ttl_s=9_000)
    other.rpush("app/list", "b", "a")
    other.sadd("app/set", "m")
    assert cli(f"import f.jsonl --prefix app/ {options} --trust-end")[0] == 0
    assert other.ttl("app/lasting") == -1 and 4_000 < other.ttl("app/expiring") <= 5_100
    assert other.lrange("app/list", 0, -1) == [b"a", b"b"] and not other.exists("app/set")
    assert cli("diff app/ --file f.jsonl --keys")[1] in ("", "~ expiring\n")  # the latter after a stall


@pytest.mark.parametrize("options", PRUNES)
@pytest.mark.parametrize("source", ["empty", "empty.tsv", "missing", "late.jsonl", "large.jsonl", "conf"])
def test_an_empty_or_unreadable_source_changes_nothing(cli, stored, options, source):
    shutil.copytree("conf/.git", "empty/.git")
    Path("empty.tsv").touch()
    Path("late.jsonl").write_text('{"key": "k", "value": "%s"}\n' % ("v" * 900_000) * 4 + '{"key": "cut')
    Path("large.jsonl").write_text('{"key": "a", "value": "v"}\n{"key": "k", "value": "%s"}\n' % ("v" * 2_000_000))
    os.mkfifo("conf/fifo")
    code, out, err = cli(f"import {source} --prefix app/ {options} --trust-end")
    assert code in (1, 2) and not out, err
    assert stored() == BEFORE


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--prune --yes", "or --all"),
        ("--prune --yes --prefix ''\n", "an empty --prefix"),
        ("--prune --yes --prefix app/ --all", "either a --prefix"),
        ("--prune --yes --prefix app", "--bare-prefix"),
        ("--prune --yes --db 2\n", "or --all"),
        ("--all", "only with --prune"),
        ("--prune --yes --prefix app/ --from-line 2", "need the whole source"),
        ("--prune --prefix app/\n", "pass --yes to confirm"),
    ],
)
def test_pruning_needs_a_prefix_the_whole_source_and_a_confirmation(cli, stored, options, text):
    code, _, err = cli(f"import conf {options}")
    assert code == 2 and text in err and stored() == BEFORE


@pytest.mark.parametrize("atomic", ["", "--atomic"])
def test_explicit_forms_prune_a_bare_prefix_or_all_keys(cli, stored, atomic):
    assert cli(f"import conf --prefix app --prune --yes --bare-prefix {atomic}")[0] == 0
    assert stored().keys() == {"appsame", "appdb/host", "appadded"}
    assert cli(f"import conf --all --prune --yes {atomic}")[0] == 0
    assert stored().keys() == {"same", "db/host", "added"}


@pytest.mark.parametrize("options", ["", "--dry-run"])
def test_an_atomic_import_stops_at_another_value(cli, stored, options):
    code, _, err = cli(f"import conf --prefix app/ --atomic {options}")
    assert (code, stored()) == (1, BEFORE) and "--overwrite" in err


def test_the_confirmation_of_pruning_names_the_values_to_replace(stored, blocking, raftkv_cluster):
    blocking.delete("app/stale")
    words, controllers = ("import", "conf", "--prefix", "app/", "--prune"), raftkv_cluster.controllers[0]
    ran = run("raftkv-kv", *words, RAFTKV_CONTROLLERS=controllers)
    assert ran.code == 2 and "other values for 1 key: [app/db/host]" in ran.err and stored()["app/db/host"] == "old"


@pytest.mark.parametrize("atomic", [False, True])
def test_unconfirmed_pruning_spares_a_value_written_after_its_preview(stored, raftkv_cluster, atomic):
    async def deploy_after_an_empty_preview():
        session = Session(Settings("raftkv-kv", tuple(raftkv_cluster.controllers), HANG_S))
        options = {"prefix": b"app/", "prune": True, "atomic": atomic, "yes": True, "spares_all": True}
        async with AsyncExitStack() as stack:
            stack.push_async_callback(session.close)
            await deploy(session, Call(IMPORT, (b"conf",), OptionValues(options)))

    with pytest.raises(LocalFailure, match="app/db/host: the key exists"):
        asyncio.run(deploy_after_an_empty_preview())
    assert stored().items() >= BEFORE.items()


def test_without_a_terminal_the_keys_to_prune_are_named_and_kept(stored, raftkv_cluster):
    words = ("import", "conf", "--prefix", "app/", "--prune")
    ran = run("raftkv-kv", *words, RAFTKV_CONTROLLERS=raftkv_cluster.controllers[0])
    assert ran.code == 2 and "lacks 1 key with the prefix app/: [app/stale]" in ran.err and stored() == BEFORE


def test_a_key_created_during_an_atomic_import_is_pruned_too(cli, stored, other, monkeypatch):
    commit, pending = Transaction._commit, {"app/late": "x", "app/same": "changed"}

    async def write_then_commit(self):
        if pending:
            other.set(*pending.popitem())
        await commit(self)

    monkeypatch.setattr(Transaction, "_commit", write_then_commit)
    assert cli("import conf --prefix app/ --atomic --prune --yes")[0] == 0
    assert stored() == AFTER and not pending


def test_nothing_is_pruned_until_all_writes_have_succeeded(cli, stored, monkeypatch):
    commit = Transaction._commit

    async def refuse_one(self):
        if b"app/db/host" in self._writes:
            raise Denied("no")
        await commit(self)

    monkeypatch.setattr(Transaction, "_commit", refuse_one)
    code, _, err = cli("import conf --prefix app/ --prune --yes")
    assert code == 1 and "run the same command again" in err and "app/stale" in stored()


def test_too_large_an_atomic_import_is_refused(cli, blocking):
    Path("f.tsv").write_text("".join(f"{number}\tv\n" for number in range(10_001)))
    code, _, err = cli("import f.tsv --format tsv --atomic")
    assert code == 1 and "without --atomic, any number of keys can be written; nothing was stored" in err
    assert blocking.count() == 0


@pytest.mark.parametrize("options", PRUNES)
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("a=1,2\nb=3,4\n", "--format env can read this text"),
        ("a: 1,2\nb: 3,4\n", "--format yaml can read this text"),
        ("a: 1\n", "--format yaml can read this text"),
        ("app/same\t1\n", "already begins with app/: add --strip-prefix app/"),
    ],
)
def test_doubtful_source_prunes_nothing(cli, stored, options, text, cause):
    Path("source").write_text(text)
    code, _, err = cli(f"import source --prefix app/ {options} --trust-end")
    assert (code, stored()) == (2, BEFORE) and cause in err


def test_remains_of_a_killed_export_prune_nothing(cli, stored):
    Path("conf/.raftkv-export-x").mkdir()
    code, _, err = cli("import conf --prefix app/ --prune --yes")
    assert (code, stored()) == (2, BEFORE) and "export that didn't finish" in err


def test_prefix_is_rolled_back_to_its_export_or_copied(cli, stored):
    Path("saved").write_text(cli("export app/")[1])
    assert cli("import conf --prefix app/ --prune --yes")[0] == 0
    assert cli("import saved --strip-prefix app/ --prefix app/ --atomic --prune --yes")[0] == 0
    code, _, err = cli("import saved --strip-prefix app/s --prefix x/ --atomic")
    assert (code, stored()) == (2, BEFORE) and "line 2: the key app/db/host lacks the --strip-prefix" in err
    assert cli("import saved --strip-prefix app/ --prefix copy/")[0] == cli("diff app/ copy/")[0] == 0
    assert cli("import saved --strip-prefix '' --prefix app/ --prune --yes\n")[0] == 2 and stored()["app/same"] == "1"
    assert cli("import saved --strip-prefix app/ --prefix app/app/ --prune --yes")[0] == 0
    assert stored()["app/app/same"] == "1"


@pytest.mark.long
def test_advice_for_a_huge_collection_works(cli, blocking):
    element = "x" * 1_000_000
    records = [{"key": "l", "type": "list", "length": 9, "offset": at, "elements": [element]} for at in range(9)]
    Path("f.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    for options in PRUNES:
        code, _, err = cli(f"import f.jsonl --prefix h/ {options} --trust-end")
        assert code == 1 and "first import it without --atomic and --prune" in err
    assert cli("import f.jsonl --prefix h/")[0] == cli(f"import f.jsonl --prefix h/ {PRUNES[0]} --trust-end")[0] == 0


@pytest.mark.parametrize(
    ("line", "key", "needed"),
    [("cp ab a", "ab", "read"), ("cp ab a", "a", "write"), ("cp -r a/ b/", "a/", "read"),
     ("cp -r a/ b/", "b/1", "write"), ("mv a b", "a", "write")],
)  # fmt: skip
def test_denied_copy_names_the_permission_that_it_needs(cli, blocking, monkeypatch, line, key, needed):
    async def deny(*_):
        raise Denied(f"user 'u' has no read permission on '{key}'")

    monkeypatch.setattr(Transaction, "read_ahead", deny)
    assert f"no {needed} permission on '{key}'" in cli(line + "\n")[2]
