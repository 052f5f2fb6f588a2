"""Cp, Mv, Tree and Diff, and conditions in a transaction, on a real cluster."""

import json
import random
from pathlib import Path

import pytest

from raftkv.cli.kv import tree
from tests.cli.clusters import run
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.client.clients import blocking, other  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

PROD = {"prod/db/host": "db1", "prod/db/port": "5432", "prod/name": "shop"}


@pytest.fixture
def stored(blocking):
    blocking.put_many(PROD)
    return lambda: {key.decode(): found.text for key, found in blocking.scan()}


def under(prefix):
    return {key.replace("prod/", prefix): value for key, value in PROD.items()}


@pytest.mark.parametrize("option", ["", "--batches"])
def test_a_prefix_is_previewed_copied_and_moved(cli, stored, option):
    code, out, err = cli(f"mv -r prod/ x/ --dry-run {option}")
    assert (code, out) == (0, "".join(f"{key}\t{target}\n" for key, target in zip(PROD, under("x/"), strict=True)))
    assert "3 keys; nothing was written" in err and stored() == PROD
    assert cli(f"cp --recursive prod/ x/ {option}") == (0, "OK\n", "")
    assert cli(f"mv -r x/ y/ -o json {option}") == (0, '{"ok": true, "moved": 3}\n', "")
    assert stored() == PROD | under("y/")


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        (
            "mv prod/name prod/db/host",
            1,
            "prod/db/host exists; --overwrite replaces it; nothing was written",
        ),
        ("cp prod/name prod/db/host --dry-run", 1, "exists"),
        ("mv -r prod/name prod/db/port --batches", 1, "exists; --overwrite replaces it; nothing was written"),
        ("mv -r '' x/", 2, "FROM is empty"),
        ("mv prod/name ''", 2, "TO is empty"),
        ("mv prod/name prod/name --overwrite", 2, "the same key"),
        ("mv -r prod/ prod/old/", 2, "overlap"),
        ("cp -r prod/db/ prod/ --overwrite", 2, "overlap"),
        ("mv prod/name x --batches", 2, "only with --recursive"),
        ("begin\nmv -r prod/ x/ --batches\ncommit", 2, "not allowed inside a transaction"),
        ("mv prod/ x/", 4, "use --recursive"),
        ("mv -r 'prod/*' x", 4, "not a glob pattern"),
        ("mv -r prod/ x", 2, "prod/KEY would become xKEY; add the separator, or --bare-prefix"),
        ("mv prod/name x/", 2, "prod/name would become x/; name both keys in full"),
        ("mv -r prod/ x --bare-prefix --dry-run", 0, "3 keys; nothing was written"),
        ("diff prod/", 2, "either with OTHER"),
        ("diff prod/ x/ --file f", 2, "either with OTHER"),
        ("diff prod/ x/ --format csv", 2, "--format only with --file"),
        ("diff prod/ --file missing", 2, "No such file"),
        ("diff typo/ tpyo/", 4, "neither side has a key"),
    ],
)
def test_a_mistake_is_named_and_writes_nothing(cli, stored, line, code, text):
    ran = cli(line)
    assert ran[0] == code and text in ran[2], ran
    assert stored() == PROD


def test_a_prefix_without_its_separator_does_not_take_another_tree(cli, stored, blocking):
    assert cli("cp -r prod x")[0] == 0
    blocking.put("produce", "1")
    code, _, err = cli("mv -r prod y")
    assert code == 2 and "also covers produce" in err and stored() == PROD | under("x/") | {"produce": "1"}
    assert cli("mv -r prod y --bare-prefix")[0] == 0 and stored() == under("x/") | under("y/") | {"yuce": "1"}


def test_more_than_5000_keys_need_batches(cli, blocking):
    blocking.put_many({f"a/{number}": "" for number in range(5_001)})
    for options in ("", "--overwrite", "--dry-run"):
        code, _, err = cli(f"mv -r a/ b/ {options}")
        assert code == 1 and "--batches takes any number" in err
    blocking.delete("a/0")
    assert cli("mv -r a/ b/ -o json")[1] == '{"ok": true, "moved": 5000}\n'


def test_two_trees_are_swapped_in_one_transaction(cli, stored, blocking):
    blocking.put("next/name", "new")
    script = "begin\nmv -r prod/ t/ --dry-run\nmv -r prod/ t/\nmv -r next/ prod/\nmv -r t/ next/\n"
    assert cli(script + "abort\n")[0] == 0 and stored() == PROD | {"next/name": "new"}
    assert cli(script + "commit\n")[0] == 0 and stored() == under("next/") | {"prod/name": "new"}


@pytest.mark.parametrize("keep_going", [False, True])
@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        ("cas prod/name shop new", True),
        ("cas prod/name other new", False),
        ("cas absent '' new", False),
        ("cas first 1 new", True),
        ("cas first 2 new", False),
        ("put prod/name new --if-version {version}", True),
        ("put prod/name new --if-version {version} --keep-ttl", True),
        ("put prod/name new --if-version 0", False),
        ("put absent new --if-version 0", True),
        ("put absent new --if-version 1", False),
        ("put first new --if-version 0", False),
        ("delete prod/name --if-version {version}", True),
        ("delete prod/name --if-version 999999999", False),
    ],
)
def test_a_condition_decides_the_whole_transaction(cli, stored, blocking, condition, holds, keep_going):
    line = condition.format(version=blocking.get("prod/name").version)
    code, _, err = cli(f"begin\nput first 1\n{line}\nput last 1\ncommit\n", keep_going=keep_going)
    assert code == (0 if holds else 1), err
    if holds:
        assert stored().get(line.split()[1]) == (None if "delete" in line else "new") and "last" in stored()
    else:
        assert "line 3" in err and "nothing was written" in err and stored() == PROD


def test_a_condition_that_stops_holding_fails_the_commit(cli, stored, other, monkeypatch):
    from raftkv.client.txn.transaction import Transaction

    commit = Transaction._commit
    monkeypatch.setattr(Transaction, "_commit", lambda self: other.set("lock", "theirs") and commit(self))
    assert cli("begin\nput lock mine --if-version 0\ndelete prod/name\ncommit\n")[0] == 7
    assert stored() == PROD | {"lock": "theirs"}


def test_max_ttl_gives_a_counter_without_one_a_ttl(cli, blocking):
    blocking.put("hits", "5")
    assert cli("incr hits --max-ttl 2h") == (0, "6\n", "")
    assert 3_600 < blocking.get("hits").ttl_s <= 7_200


def test_tree_draws_the_keys(cli, stored, blocking):
    blocking.put_many({"prod/": "", "prod/u:1": "", "prod/\x1b[1m": "", "produce": ""})
    assert (
        cli("tree prod/")[1]
        == "prod/\n├── \\x1b[1m\n├── db/\n│   ├── host\n│   └── port\n├── name\n└── u:\n    └── 1\n"
    )
    assert cli("tree prod --depth 1")[1] == ".\n├── prod/\n└── produce\n"
    assert cli("tree prod/u --delimiter /")[1] == "prod/\n└── u:1\n"
    assert cli("tree nothing") == (0, "", "")
    names = [json.loads(line) for line in cli("tree prod/d -o json")[1].splitlines()]
    assert names[1:3] == [
        {"name": "prod/db/", "is_prefix": True, "depth": 1},
        {"name": "prod/db/host", "is_prefix": False, "depth": 2},
    ]


def drawn(keys, depth, indent=""):
    names = sorted({key.partition("/")[0] + key.partition("/")[1] for key in keys if key})
    for name in names:
        yield indent + ("└── " if name == names[-1] else "├── ") + name
        if name.endswith("/") and depth != 1:
            below = [key.removeprefix(name) for key in keys if key.startswith(name)]
            yield from drawn(below, depth - 1, indent + ("    " if name == names[-1] else "│   "))


@pytest.mark.parametrize("depth", [1, 2, 9])
def test_tree_is_the_same_for_any_page_size(cli, blocking, monkeypatch, depth):
    rng = random.Random(depth)
    keys = {"".join(rng.choices("ab/.", k=rng.randint(1, 5))) for _ in range(60)}
    blocking.put_many(dict.fromkeys(keys, ""))
    for page in (1, 3, 1_000):
        monkeypatch.setattr(tree, "PAGE_KEYS", page)
        monkeypatch.setattr(tree, "SHORT_PAGE_KEYS", page // 2 + 1)
        assert cli(f"tree --depth {depth}")[1].splitlines() == [".", *drawn(keys, depth)]


def test_diff_reports_each_kind_of_difference(cli, stored, blocking):
    blocking.put_many(under("staging/"))
    assert cli("diff prod/ staging/") == (0, "", "")
    blocking.put_many({"staging/db/host": "db\t2", "staging/new": b"\xff"})
    blocking.delete("staging/name")
    lines = "- db/host\tdb1\n+ db/host\tdb\\x092\n- name\tshop\n+ new\t\\xff\n"
    assert cli("diff prod/ staging/") == (9, lines, "")
    blocking.expire("prod/db/port", 5_000)
    assert cli("diff prod/ staging/ --keys")[:2] == (9, "~ db/host\n~ db/port\n- name\n+ new\n")
    new = {"type": "string", "value": {"b64": "/w=="}, "ttl_s": None}
    last = cli("diff prod/ staging/ -o json")[1].splitlines()[-1]
    assert json.loads(last) == {"key": "new", "change": "added", "old": None, "new": new}
    code, _, err = cli("diff prod/ staging/\nput never 1\n")
    assert code == 9 and "line 1: Diff prod/: the two sides differ" in err and blocking.get("never") is None


def test_diff_compares_the_elements_of_collections(cli, other):
    for prefix, order in (("a/", 1), ("b/", -1)):
        other.sadd(f"{prefix}set", *range(1_500)[::order])
        other.rpush(f"{prefix}list", *"xy"[::order])
        other.hset(f"{prefix}hash", mapping=dict(zip("fg", "12"[::order], strict=True)))
        other.zadd(f"{prefix}zset", {"m": 0.1})
        other.xadd(f"{prefix}stream", {"f": "v"}, id="1-1")
    other.sadd("a/type", "m")
    other.rpush("b/type", "m")
    assert cli("diff a/ b/ --keys")[:2] == (9, "~ hash\n~ list\n~ type\n")
    for key in ("a/set", "b/set"):
        other.expireat(key, 4_000_000_000)
    Path("a.jsonl").write_text(cli("export a/ --format jsonl")[1])
    assert "add --strip-prefix a/" in cli("diff a/ --file a.jsonl")[2]
    assert cli("diff a/ --file a.jsonl --strip-prefix a/")[:2] == (0, "")
    assert cli("diff b/ --file a.jsonl --strip-prefix a/ --keys")[:2] == (9, "~ hash\n~ list\n~ type\n")


def test_diff_sees_one_snapshot(cli, blocking, other, monkeypatch):
    from raftkv.client.ranges.comparing import Side

    scanned = Side.scanned
    monkeypatch.setattr(Side, "scanned", lambda *side: other.set("a/late", "x") and scanned(*side))
    blocking.put_many({"a/1": "1", "b/1": "1"})
    assert cli("diff a/ b/") == (0, "", "")
    assert blocking.get("a/late")


def test_diff_names_the_context_that_fails(raftkv_cluster, tmp_path):
    (tmp_path / "config.toml").write_text('[contexts.down]\ncontrollers = "127.0.0.1:1"\ntimeout = 0.2\n')
    settings = {"RAFTKV_CONFIG": str(tmp_path / "config.toml"), "RAFTKV_CONTROLLERS": raftkv_cluster.controllers[0]}
    ran = run("raftkv-kv", "diff", "a/", "--other-context", "down", **settings)
    assert ran.code == 3 and "Diff a/: context down: " in ran.err
