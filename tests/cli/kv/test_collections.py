"""`raftkv-kv` on collections that a Redis client has stored, on a real cluster."""

import asyncio
import json
import time
from contextlib import aclosing
from math import inf
from pathlib import Path

import pytest

from raftkv.cli.files import pair_file
from raftkv.cli.files.json_pairs import EXPIRES
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.options import NO_OPTIONS
from raftkv.cli.interpreter.session import Session, Settings
from raftkv.cli.kv import exporting, show
from raftkv.client import collections
from raftkv.client.collections import Collections
from raftkv.client.txn.transaction import Transaction
from raftkv.protocol.errors import TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.cli.clusters import run
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.client.clients import other  # noqa: F401
from tests.waiting import HANG_S

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811


@pytest.fixture
def small(other):
    other.rpush("list", "a\tb", b"\xff", "\x1b[31m")
    other.hset("hash", "né", "v")
    other.sadd("set", "m")
    other.zadd("zset", {"low": -inf, "one": 1, "tenth": 0.1})
    other.xadd("stream", {"f": "v", "g": "w"}, id="5-1")
    other.set("text", "hello")


def test_string_commands_point_to_show(cli, small, raftkv_cluster):
    for line in ("get list", "get text list", "append list x", "incr list", "cas list a b", "cas list a b --keep-ttl"):
        code, _, error = cli(line)
        assert code == 1
        assert "holds a list, not a string; `Show KEY` prints" in error
    assert "key 'list' holds" in cli("get text list")[2]
    for words in (("get", "list"), ("incr", "list")):  # the fast path
        ran = run("raftkv-kv", *words, RAFTKV_CONTROLLERS=",".join(raftkv_cluster.controllers))
        assert (ran.code, ran.out, "`Show KEY`" in ran.err) == (1, b"", True)


def test_generic_key_commands_work_on_collections(cli, small, other, raftkv_cluster):
    assert cli("exists list text nope")[:2] == (4, "2\n")
    assert cli("ttl list")[:2] == (0, "-\n")
    assert cli("expire list 1h")[0] == cli("put list x --keep-ttl")[0] == 0
    assert (other.get("list"), other.ttl("list") > 0) == (b"x", True)
    other.expire("set", 1000)
    script = b"begin\nexists hash\nexpire hash 1h\nttl hash\npersist set\ndelete zset\ncommit\n"
    ran = run("raftkv-kv", stdin=script, RAFTKV_CONTROLLERS=",".join(raftkv_cluster.controllers))
    assert (ran.code, ran.out.splitlines()[1:]) == (0, [b"1", b"OK", b"3600", b"OK", b"OK", b"OK"])
    assert (other.ttl("hash") > 0, other.hlen("hash"), other.ttl("set"), other.exists("zset")) == (True, 1, -1, 0)
    assert cli("count s")[1] == "2\n"
    assert cli("delete --prefix s --yes -o json")[1] == '{"ok": true, "deleted": 2}\n'


def test_scan_skips_collections_unless_it_lists_only_keys(cli, small):
    code, out, error = cli("scan")
    assert (code, out, "skipped 5 collections" in error) == (0, "text\thello\n", True)
    assert "skipped 4 collections" in cli("scan --limit 1")[2]
    assert cli("scan --keys --limit 3") == (0, "hash\nlist\nset\n", "")


def test_show_prints_every_type(cli, small):
    shown = {
        "list": "list\t3\t-\n0\ta\\tb\n1\t\\xff\n2\t\\x1b[31m\n",
        "list -o table": "list, 3 elements, no TTL\n   0  a\\tb\n   1  \\xff\n   2  \\x1b[31m\n",
        "hash -o table": f"hash, 1 element, no TTL\n{'né':<26}v\n",
        "set": "set\t1\t-\nm\n",
        "zset": "zset\t3\t-\nlow\t-inf\ntenth\t0.1\none\t1\n",
        "zset --limit 0": "zset\t3\t-\n",
        "stream": "stream\t1\t-\n5-1\tf\tv\tg\tw\n",
        "text -o table": "string, 5 bytes, no TTL\nhello\n",
    }
    assert {line: cli(f"show {line}") for line in shown} == {line: (0, out, "") for line, out in shown.items()}
    _, out, error = cli("show zset --limit 1 -o json")
    summary, element = map(json.loads, out.splitlines())
    assert summary == {"key": "zset", "type": "zset", "length": 3, "ttl_s": None, "version": summary["version"]}
    assert element == {"member": "low", "score": "-inf"}
    assert "showing 1 of 3 elements" in error
    assert cli("show nope -o json") == (4, '{"key": "nope", "type": null}\n', "")


@pytest.mark.parametrize("form", ["tsv", "text"])
def test_tsv_and_text_exports_fail_on_collections_unless_they_are_skipped(cli, small, form):
    code, _, error = cli(f"export --format {form}")
    assert (code, f"key hash holds a hash, which {form} can't store" in error) == (1, True)
    code, out, error = cli(f"export --format {form} --skip-collections")
    assert (code, out.endswith("text\thello\n"), error) == (0, True, "raftkv-kv: Export: skipped 5 collections\n")


def test_export_and_import_round_trip_every_type(cli, small, other):
    names = [b"%d\xff" % number for number in range(1_100)]
    other.rpush("big list", *names)
    other.sadd("big set", *names)
    other.hset("big hash", mapping=dict.fromkeys(names, "v") | {bytes(VALUE_BYTES_MAX): bytes(VALUE_BYTES_MAX)})
    other.zadd("big zset", {name: at / 7 for at, name in enumerate(names)} | {"top": inf})
    other.xdel("empty stream", other.xadd("empty stream", {"f": "v"}, id="7-7"))
    other.xdel("stream", other.xadd("stream", {"f": "v"}, id="9-0"))
    other.expire("big list", 10_000)

    def state():
        return [
            [other.lrange(key, 0, -1) for key in ("list", "big list")],
            [other.hgetall(key) for key in ("hash", "big hash")],
            [other.smembers(key) for key in ("set", "big set")],
            [other.zrange(key, 0, -1, withscores=True) for key in ("zset", "big zset")],
            [other.xrange(key) for key in ("stream", "empty stream")],
            {key: (other.type(key), other.ttl(key) > 0) for key in other.keys()},  # noqa: SIM118
        ]

    before = state()
    code, out, _ = cli("export --format jsonl")
    Path("all").write_text(out)
    assert code == 0
    assert '{"key": "text", "value": "hello"}\n' in out
    assert cli("show list --all")[1].count("\n") == 4
    other.flushall()
    other.set("list", "another type", ex=10_000)
    runs = [("--overwrite", "10 new, 1 replaced"), ("--overwrite", "0 new, 11 replaced"), ("", "11 unchanged")]
    for options, summary in runs:
        assert summary in cli(f"import all {options}")[2]
        assert state() == before
    assert [other.xadd("stream", {"f": "v"}, id="9-*"), other.xadd("empty stream", {"f": "v"}, id="7-*")] == [
        b"9-1",
        b"7-8",
    ]


def test_the_later_line_of_a_key_wins(cli, other):
    lines = ['"type": "list", "elements": ["a"]', '"value": "text"']
    Path("file").write_text(
        "".join(f'{{"key": "{key}", {rest}}}\n' for key, order in (("a", 1), ("b", -1)) for rest in lines[::order])
    )
    assert cli("import file")[0] == 0
    assert (other.get("a"), other.lrange("b", 0, -1)) == (b"text", [b"a"])


def test_a_line_too_large_for_one_write_is_split(cli, other, monkeypatch):
    operate, commit = Collections.operate, Transaction._commit

    async def at_most_two(self, key, operations):
        if len(operations[-1]) > 4:
            raise TooLarge("the work", 2)
        return await operate(self, key, operations)

    async def commit_at_most_two(self):
        if len(self._values[b"k"].chunks[0]) > 2:
            raise TooLarge("the work", 2)
        await commit(self)

    monkeypatch.setattr(Collections, "operate", at_most_two)
    monkeypatch.setattr(Transaction, "_commit", commit_at_most_two)
    other.rpush("k", "old")
    Path("file").write_text('{"key": "k", "type": "list", "elements": ["a", "b", "c", "d", "e"]}\n')
    assert cli("import file --overwrite")[0] == 0
    assert other.lrange("k", 0, -1) == [b"a", b"b", b"c", b"d", b"e"]


def test_a_truncated_import_is_resumed_without_duplicates(cli, other, monkeypatch):
    monkeypatch.setattr(pair_file, "FIRST_PART_BYTES", 100)
    other.set("a", "1")
    other.rpush("jobs", *range(2_500))
    lines = cli("export --format jsonl")[1].splitlines(keepends=True)
    other.flushall()
    Path("file").write_text("".join(lines[:3]))
    code, _, error = cli("import file")
    assert (code, "incomplete, with 2000 of 2500" in error, error.endswith("--from-line 2\n")) == (2, True, True)
    assert not other.exists("jobs")
    Path("file").write_text("".join(lines))
    assert cli("import file --from-line 2")[0] == 0
    assert other.lrange("jobs", 0, -1) == [b"%d" % number for number in range(2_500)]


def test_a_changing_collection_is_read_atomically_or_fails_with_a_conflict(cli, other, monkeypatch):
    query = Collections.query

    async def disturbed(self, key, operations):
        other.lmove("jobs", "jobs")
        return await query(self, key, operations)

    monkeypatch.setattr(Collections, "query", disturbed)
    monkeypatch.setattr(exporting, "PAUSE_S", 0)
    other.set("a", "1")
    other.rpush("jobs", *range(1_200))
    code, out, _ = cli("export --format jsonl --no-snapshot")
    elements = [element for line in out.splitlines()[1:] for element in json.loads(line)["elements"]]
    assert (code, elements) == (0, [each.decode() for each in other.lrange("jobs", 0, -1)])

    for module in (collections, exporting, show):
        monkeypatch.setattr(module, "AT_ONCE_ELEMENTS", 1_100)
    code, out, error = cli("export --format jsonl --no-snapshot")
    assert (code, out) == (7, '{"key": "a", "value": "1"}\n')
    assert "changed during each of 5 attempts" in error
    assert "--after a " in error
    assert cli("export")[0] == 0
    assert cli("show jobs --all")[0] == 7
    assert cli("show jobs")[0] == 0


def test_an_oversized_key_is_refused_before_any_request(cli, small, other):
    for line in ("show {}", "ttl {}", "exists text {}", "put {} v --keep-ttl", "delete text" + " k" * 200 + " {}"):
        code, _, error = cli(line.format("k" * (KEY_BYTES_MAX + 1)))
        assert code == 1 and "the key is larger than the limit" in error, line
    assert other.exists("text")


def test_a_slow_consumer_does_not_extend_exported_ttls(raftkv_cluster, other, monkeypatch):
    for number in range(exporting.KEYS_IN_FLIGHT):
        other.set(number, "v", ex=1_000)
    other.pipeline().rpush("list", "v").expire("list", 1_000).execute()
    lines, began_s = [], time.time()
    monkeypatch.setattr(time, "time", lambda: began_s + 3_600 * len(lines))

    async def export():
        session = Session(Settings("raftkv-kv", tuple(raftkv_cluster.controllers), HANG_S))
        call = Call(exporting.EXPORT, (), NO_OPTIONS.with_value(exporting.FORMAT, "jsonl"))
        async with aclosing((await exporting.export(session, call)).lines) as exported:
            async for line in exported:
                lines.append(json.loads(line))
        await session.close()

    asyncio.run(export())
    assert len(lines) == exporting.KEYS_IN_FLIGHT + 1
    assert max(line[EXPIRES] / 1000 for line in lines) < began_s + 1_001
