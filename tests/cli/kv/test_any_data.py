"""Whatever a source yields equals its import, reaches every export or is skipped, and is escaped on a terminal."""

import json
import re
import time
from pathlib import Path

import pexpect
import pytest

from tests.cli.clusters import BIN
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.waiting import HANG_S

SKIPPING = "--skip-collections --drop-ttls --skip-refused"
PLAIN = {"A": "=1+1", "Z": "é\nline"}
UNUSUAL = ["", "..", "a", "a/b", "d/" + "long" * 99, "d/short", "nul\0", "PS1", ".raftkv-export-x", "=1+1", "\u202e"]


def write(name, *records):
    Path(name).write_text("".join(json.dumps(record) + "\n" for record in records))


def collection(kind, *parts):
    length, offset = sum(map(len, parts)), 0
    for part in parts:
        yield {"key": kind, "type": kind, "length": length, "offset": offset, "elements": part}
        offset += len(part)


@pytest.fixture
def source(cli):  # noqa: F811
    write(
        "in.jsonl",
        *({"key": key, "value": value} for key, value in {**PLAIN, **dict.fromkeys(UNUSUAL, "v")}.items()),
        {"key": "BINARY", "value": {"b64": "AP8="}},
        {"key": {"b64": "/g=="}, "value": "v"},
        {"key": "TTL", "value": "v", "expires_unix_ms": int(time.time() + 9_000) * 1000},
        {"key": "FAR", "value": "v", "expires_unix_ms": 10**18 - 1},
        *collection("zset", [["a", -0.0], ["b", "inf"], ["c", "-inf"], ["d", 1], ["d", 2]], [["b", 5e-324]]),
        *collection("hash", [["f", "1"], ["f", "2"], ["g", ""]], [["f", "3"]]),
        *collection("set", ["a", "a"], ["b", "a"]),
        *collection("list", ["a", "a"], ["b"]),
        *collection("stream", [["1-1", ["f", "1", "f", "2"]]], [["2-0", ["f", "3"]]]),
        {"key": "empty", "type": "stream", "elements": []},
    )


@pytest.mark.parametrize("options", ["", "--atomic", "--prune --all --yes --trust-end"])
def test_nothing_differs_after_an_import(cli, source, options):  # noqa: F811
    assert cli(f"import in.jsonl {options}")[0] == 0
    assert cli("diff '' --file in.jsonl")[:2] == (0, "")
    assert "0 new, 0 replaced" in cli("import in.jsonl")[2]
    assert cli("show hash")[1].splitlines()[1:] == ["f\t3", "g\t"]


def test_every_export_takes_or_skips_every_key(cli, source):  # noqa: F811
    assert cli("import in.jsonl")[0] == cli("put --db 2 other v")[0] == 0
    strings = len(PLAIN) + len(UNUSUAL) + 5
    for form, refused in {"jsonl": 0, "text": 0, "tsv": 0, "env": 13, "directory": 6}.items():
        is_directory = form == "directory"
        code, out, said = cli(f"export {'--directory' if is_directory else '--format'} {form} {SKIPPING}")
        assert (code, said.count("; skipped"), "skipped 6 collections" in said) == (0, refused, True), said
        if not is_directory:
            Path(form).write_text(out)
        code, _, said = cli(f"import {form} {'' if is_directory else f'--format {form}'} --overwrite --prefix to/")
        assert code == 0 and f"{strings - refused} pairs stored" in said, said
        differences = map(json.loads, cli("diff '' to/ -o json")[1].splitlines())
        assert [each["key"] for each in differences if each["change"] != "removed"] == ["FAR", "TTL"], form
        assert cli("delete --prefix to/ --yes")[0] == 0


@pytest.mark.release
def test_no_command_sends_control_characters_to_a_terminal(cli):  # noqa: F811
    text = "x\x1b]0;title\x07\x9b\u202e"
    write("in.jsonl", {"key": f"t/{text}", "value": text}, {"key": "e/A", "value": text})
    write("hash.jsonl", {"key": "h", "type": "hash", "elements": [[text, text]]})
    assert cli("import in.jsonl")[0] == cli("import hash.jsonl")[0] == 0
    commands = ["get e/A", f"get t/{text}", f"get {text}", "get e/A t/", "scan t/", "scan t/ --keys --null", "ls t/"]
    commands += ["tree t/", "show h", "diff t/ e/", "import in.jsonl --dry-run", f"import {text}", f"ttl t/{text}"]
    commands = [f"{command} -o {output}" for command in commands for output in ("plain", "json", "table")]
    commands += ["export", "export e/ --format env", *(f"export t/ --format {f}" for f in ("jsonl", "text", "tsv"))]
    for command in commands:
        program = pexpect.spawn(str(BIN / "raftkv-kv"), command.split(), timeout=HANG_S)
        shown = re.sub(r"\x1b\[[0-9;]*m|[\t\r\n\0]", "", program.read().decode())
        program.close()
        assert shown and shown.isprintable() and "unknown option" not in shown, (command, shown)


def test_an_atomic_import_is_limited_by_its_changes(cli):  # noqa: F811
    large = [{"key": f"k{number}", "value": "v" * 1_000_000} for number in range(14)]
    write("in.jsonl", *large, "never read")
    assert "the transaction is larger" in cli("import in.jsonl --atomic")[2]
    write("in.jsonl", *large)
    assert cli("import in.jsonl")[0] == 0
    write("in.jsonl", *large, {"key": "new", "value": "v"})
    assert "1 new, 0 replaced, 0 deleted, 14 unchanged" in cli("import in.jsonl --atomic")[2]
