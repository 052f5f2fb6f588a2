"""Import and the keys that exist already: it stops at other values, skips equal ones, and resumes."""

import json
from pathlib import Path

import pytest

from raftkv.cli.kv import incoming
from raftkv.client import batches
from raftkv.client.collections import Collections
from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.errors import Busy
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.client.clients import blocking, other  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

ELEMENTS = {
    "list": ["a", "b", "a"],
    "set": ["a", "b", "c"],
    "hash": [["a", "1"], ["b", ""], ["c", "3"]],
    "zset": [["a", -1], ["b", -0.0], ["c", "inf"]],
    "stream": [["1-1", ["f", "v"]], ["2-1", ["f", "v"]], ["3-1", ["f", "v"]]],
}


def write(*records):
    Path("f.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))


def in_parts(kind, elements, size=1):
    head = {"key": "k", "type": kind, "length": len(elements)}
    return [head | {"offset": at, "elements": elements[at : at + size]} for at in range(0, len(elements), size)]


@pytest.mark.parametrize(
    ("command", "difference"),
    [
        ("SET k 2", "another value"),
        ("SET k 1 EX 9000", "the same value, but with a TTL"),
        ("RPUSH k 1", "another value"),
    ],
)
def test_another_value_stops_the_import_unless_it_overwrites(cli, blocking, other, command, difference):
    other.execute_command(*command.split())
    before = list(blocking.scan(keys_only=True))
    write({"key": "k", "value": "1"})
    for options in ("", "--dry-run"):
        code, _, err = cli(f"import f.jsonl {options}")
        assert (code, list(blocking.scan(keys_only=True))) == (1, before) and "--overwrite" in err
        assert f"line 1: key k: the key exists with {difference}" in err
    assert cli("import f.jsonl --overwrite --dry-run")[0] == 0 and list(blocking.scan(keys_only=True)) == before
    assert cli("import f.jsonl --overwrite")[0] == 0 and (other.get("k"), other.ttl("k")) == (b"1", -1)


def test_a_database_is_exported_imported_and_pruned(cli, blocking):
    write({"key": "a", "value": "1"}, {"key": "b", "value": "2"})
    blocking.put("a", "of database 0")
    assert cli("import f.jsonl --db 2\n")[0] == cli("put c 3 --db 2\n")[0] == 0
    assert cli("import f.jsonl --db 2 --prune --all --yes --trust-end\n")[0] == 0
    assert cli("export --db 2 --after a --format tsv\n")[1] == "\\xffredis-db2:b\t2\n"
    assert blocking.count() == 3


def test_equal_keys_are_not_written_again(cli, blocking):
    write({"key": "a", "value": "1"}, {"key": "b", "value": "2"})
    version = blocking.put("a", "1")
    assert cli("import f.jsonl --dry-run")[0] == 0 and blocking.get("b") is None
    counts = json.loads(cli("import f.jsonl -o json")[1])
    assert counts == {"ok": True, "pairs": 2, "lines": 2, "new": 1, "replaced": 0, "unchanged": 1}
    assert blocking.get("a").version == version


@pytest.mark.parametrize(("later_s", "code"), [(0, 0), (3_600, 1)])
def test_expiry_times_are_compared_and_not_ttls(cli, blocking, later_s, code):
    blocking.put("k", "1", ttl_s=9_000)
    expiry = json.loads(cli("export --format jsonl")[1])["expires_unix_ms"]
    write({"key": "k", "value": "1", "expires_unix_ms": expiry + 1_000 * later_s})
    ran = cli("import f.jsonl")
    assert ran[0] == code and ("s earlier" in ran[2]) == bool(code)


@pytest.mark.parametrize("keys", [1, batches.BATCH_PAIRS])
@pytest.mark.parametrize("fields", [{"value": "ours"}, {"type": "set", "elements": ["ours"]}])
def test_a_key_created_just_before_the_commit_is_not_replaced(cli, other, monkeypatch, keys, fields):
    commit = Transaction._commit
    monkeypatch.setattr(Transaction, "_commit", lambda txn: [other.setnx("{t}000", "theirs"), commit(txn)][1])
    write(*({"key": f"{{t}}{number:03d}"} | fields for number in range(keys)))
    assert cli("import f.jsonl")[0] == 1 and other.get("{t}000") == b"theirs"


@pytest.mark.parametrize("batch_pairs", [1, 2, 256])
@pytest.mark.parametrize("stored", [None, "1", "2", "3", "foreign"])
def test_the_last_duplicate_wins_over_any_value_that_the_source_has(cli, other, monkeypatch, batch_pairs, stored):
    monkeypatch.setattr(batches, "BATCH_PAIRS", batch_pairs)
    write(*({"key": "k", "value": value} for value in "123"))
    if stored:
        other.set("k", stored)
    code, value = (1, b"foreign") if stored == "foreign" else (0, b"3")
    assert (cli("import f.jsonl --dry-run")[0], cli("import f.jsonl")[0], other.get("k")) == (code, code, value)


@pytest.mark.long
def test_distant_duplicates_are_found_on_disk_and_by_reading_ahead(cli, other, monkeypatch):
    monkeypatch.setattr(incoming, "SPOOLED_BYTES_MAX", 64)
    monkeypatch.setattr(incoming, "INDEXED_BYTES", 64)
    between = [{"key": f"{{k}}{number}", "value": "v" * 400_000} for number in range(60)]
    write({"key": "k", "type": "set", "elements": ["first"]}, *between, {"key": "k", "value": "last"})
    for _ in range(2):
        assert cli("import f.jsonl")[0] == 0 and other.get("k") == b"last"
    monkeypatch.setattr(incoming, "AHEAD_BYTES_MAX", 0)
    assert cli("import f.jsonl")[0] == 1 and other.get("k") == b"last"


@pytest.mark.parametrize("kind", ELEMENTS)
def test_an_import_resumes_in_the_middle_of_a_collection(cli, monkeypatch, kind):
    async def refuse(*_):
        raise Busy("stopped")

    write(*in_parts(kind, ELEMENTS[kind]))
    with monkeypatch.context() as patched:
        patched.setattr(Collections, "operate", refuse)
        assert cli("import f.jsonl")[0] == 1 and cli("show k")[1].startswith(f"{kind}\t1\t")
    assert "1 replaced" in cli("import f.jsonl")[2] and cli("show k")[1].startswith(f"{kind}\t3\t")
    assert "1 unchanged" in cli("import f.jsonl")[2]


@pytest.mark.parametrize("size", [1, 2, 3])
@pytest.mark.parametrize(
    ("kind", "command"),
    [
        ("list", "LPOP k"),
        ("list", "RPUSH k c"),
        ("list", "LSET k 0 b"),
        ("set", "SREM k a"),
        ("hash", "HSET k c 4"),
        ("zset", "ZADD k -2 a"),
        ("stream", "XDEL k 3-1"),
        ("stream", "EXPIRE k 9000"),
    ],
)
def test_a_changed_collection_stops_the_import(cli, other, kind, command, size):
    write(*in_parts(kind, ELEMENTS[kind], size))
    assert cli("import f.jsonl")[0] == 0
    other.execute_command(*command.split())
    before = cli("show k -o json")[1].splitlines()[1:]
    assert cli("import f.jsonl")[0] == 1 and cli("show k -o json")[1].splitlines()[1:] == before


def test_a_shortened_collection_is_not_taken_for_an_unfinished_one(cli, other):
    write(*in_parts("list", list("abcd"), 2))
    assert cli("import f.jsonl")[0] == 0 and other.rpop("k") == b"d"
    assert cli("import f.jsonl")[0] == 1 and other.llen("k") == 3


def test_repeated_members_do_not_make_a_collection_differ(cli):
    write(*in_parts("hash", [["a", "1"], ["b", "1"], ["a", "2"]], 2))
    assert "1 new" in cli("import f.jsonl")[2] and "1 unchanged" in cli("import f.jsonl")[2]
