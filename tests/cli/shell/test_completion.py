"""What completion offers, from the command table and what the session knows; nothing is asked of anybody."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.cli.files.recognition import FORMATS
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.shell.completion import candidates
from raftkv.cli.shell.known import KEY_BYTES_MAX, KEYS_MAX, Known
from raftkv.client.admin.members import Member, Members
from raftkv.machines.shard_map import ShardMap

KV, CTL = command_table("raftkv-kv"), command_table("raftkv-ctl")
MAP = ShardMap(3, (1, 1, 2, 12), {1: ("g1:1",), 2: ("g2:1", "g2:2"), 12: ("g12:1",)})

SCAN_OPTIONS = [f"--{name}" for name in ("format", "null", "keys", "from", "to", "after", "reverse", "snapshot")]
SCAN_OPTIONS += ["--db", "--output", "--timeout"]


def known() -> Known:
    made = Known()
    made.shard_map = MAP
    made.members["1"] = Members((Member(1, 1, "g1:1"), Member(2, 65536, "g1:2")), 7, None, ((3, "g1:3"),))
    made.members["controller"] = Members((Member(0, 0, "c:1"),))
    made.note_keys([b"greeting", b"great day", b"User", b"b\xff", "日本語".encode(), "é à".encode()])
    made.note_txid("0a" * 16)
    return made


def texts(line: str, program: str = "kv", *, asked: bool = True) -> list[str]:
    return [found.text for found in candidates(KV if program == "kv" else CTL, known(), line, asked=asked)]


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("ge", ["get"]),
        ("GE", ["Get"]),
        ("Ge", ["Get"]),
        ("undo --prefix gree", ["greeting"]),
        ("changes --key=gree", ["greeting"]),
        ("undo k --to", ["--to-version"]),
        ("c", ["cas", "changes", "commit", "count", "cp"]),
        ("nothing", []),
        ("get gre", ['"great day"', "greeting"]),
        ("get us", []),
        ("get U", ["User"]),
        ('get "gr', ['"great day"', "greeting"]),
        ("get 'great ", ['"great day"']),
        ('get "b\\xf', ['"b\\xff"']),
        ("get 日", ["日本語"]),
        ("get é", ['"é à"']),
        ("put greeting ", []),
        ("lock greeting gree", ["greeting"]),
        ("scan --limit", ["--limit"]),
        ("scan --LIM", ["--limit"]),
        ("scan -", ["--limit", *SCAN_OPTIONS]),
        ("scan --limit 5 -", SCAN_OPTIONS),
        ("get k -o ", ["plain", "json", "table"]),
        ("get k -o J", ["json"]),
        ("get k --output=t", ["table"]),
        ("put k v ", ["--if-version", "--ttl", "--keep-ttl", "--file", "--db", "--output", "--timeout"]),
        ("import x --format ", list(FORMATS)),
        ("txn ", ["status", "resolve"]),
        ("txn status ", ["0a" * 16]),
        ("help c", ["cas", "changes", "commit", "count", "cp"]),
        ("# ge", []),
        ("get greeting | gr", []),
        ('get "\\q', []),
        ("put a 1\nget gree", ["greeting"]),
    ],
)
def test_candidates(line: str, offered: list[str]) -> None:
    assert texts(line) == offered


@pytest.mark.parametrize(
    ("line", "offered"),
    [
        ("leave ", ["1", "12", "2"]),
        ("leave 1", ["1", "12"]),
        ("leave 2,1", ["1", "12"]),
        ("leave 2 --", ["--no-wait", "--force", "--lost", "--salvaged", "--yes", "--output", "--timeout"]),
        ("move ", ["0", "1", "2", "3"]),
        ("move 3 ", ["1", "12", "2"]),
        ("plan ", ["Join", "Leave", "Balance"]),
        ("plan l", ["Leave"]),
        ("join ", []),
        ("replace ", ["1/1", "1/2", "controller/0"]),
        ("lead 1/2", ["1/2"]),
        ("remove C", ["controller/0"]),
        ("add ", ["1/3=g1:3"]),
    ],
)
def test_groups_and_shards(line: str, offered: list[str]) -> None:
    assert sorted(texts(line, "ctl")) == sorted(offered)


def test_what_is_offered_says_what_it_is() -> None:
    (found,) = candidates(CTL, known(), "leave 2")
    assert (found.start, found.text, found.meta) == (6, "2", "shards 2 at g2:1, g2:2")
    (found,) = candidates(CTL, known(), "leave 1,2")
    assert (found.start, found.text) == (8, "2")
    (found,) = candidates(CTL, known(), "move 3")
    assert found.meta == "owned by group 12"
    (found,) = candidates(KV, known(), "sca")
    assert found.meta == "print the keys that begin with PREFIX, with values"


def test_unasked_it_waits_for_a_beginning_and_is_silent_at_the_end() -> None:
    assert texts("", asked=False) == []
    assert texts("get ", asked=False) == []
    assert texts("get g", asked=False) == ['"great day"', "greeting"]
    assert texts("get", asked=False) == []
    assert texts("get greeting", asked=False) == []
    assert len(texts("", asked=True)) == len(KV.commands)


def test_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("pairs.tsv", "pairs.jsonl", ".hidden", "a b"):
        (tmp_path / name).write_text("")
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder" / "inside").write_text("")
    assert texts("import ") == ['"a b"', "folder/", "pairs.jsonl", "pairs.tsv"]
    assert texts("import pairs.t") == ["pairs.tsv"]
    assert texts("import folder/") == ["folder/inside"]
    assert texts("import /no/such/") == []
    (found,) = candidates(KV, known(), "put k @pairs.t")
    assert (found.start, found.text) == (6, "@pairs.tsv")
    assert texts("put k @@p") == []


def test_nodes_of_the_last_listing_are_offered() -> None:
    made = known()
    made.nodes = {"a:7000": "up", "b:7000": "dead"}
    assert [(found.text, found.meta) for found in candidates(CTL, made, "decommission b")] == [("b:7000", "dead")]


def test_every_kind_of_word_in_the_tables_is_known_to_completion() -> None:
    kinds = {argument.completes for table in (KV, CTL) for row in table.commands for argument in row.arguments}
    assert kinds - {""} == {
        "keys",
        "gids",
        "departed",
        "shards",
        "txids",
        "files",
        "commands",
        "places",
        "waiting",
        "nodes",
        "users",
        "permissions",
    }


def test_what_the_session_knows_is_bounded() -> None:
    made = Known()
    made.note_keys(b"k%d" % number for number in range(KEYS_MAX + 10))
    made.note_keys([b"k10", b"x" * (KEY_BYTES_MAX + 1), b""])
    made.note_keys([b"new"])
    assert len(made.keys(b"")) == KEYS_MAX
    kept = {*made.keys(b"")}
    assert kept >= {b"new", b"k10", b"k12"}
    assert not kept & {b"k9", b"k11", b""}  # met before all others


def test_keys_that_are_typed_are_known() -> None:
    made = Known()
    for line in ("put a v", "lock b c", "scan d", "help Put"):
        made.note_call(parse(KV, split_words(line.encode()), environment={}).call())
    assert made.keys(b"") == [b"a", b"b", b"c"]
