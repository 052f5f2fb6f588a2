"""In every format, a preview finds the keys that an import would refuse, errors name them, and they can be skipped."""

import base64
import gzip
import io
import json
import tarfile
from pathlib import Path

import pytest

from raftkv.cli.files.records import ENTRY_STRINGS_MAX, Part, Record
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.protocol.errors import TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from tests.cli.fakes import Shell
from tests.cli.kv.cluster_rig import cli  # noqa: F401
from tests.cli.kv.transfer_rig import run, stored
from tests.client.clients import other  # noqa: F401

# ruff: noqa: F811

HUGE = "x" * (VALUE_BYTES_MAX + 1)
FITTING = {"a": "1", "c": "y" * VALUE_BYTES_MAX, "z": "2"}
PAIRS = dict(sorted({**FITTING, "bundle": HUGE, "dump": HUGE}.items()))


def b64(text):
    return base64.b64encode(text.encode()).decode()


def etcd(pairs):
    kvs = [{"key": b64(k), "create_revision": 2, "mod_revision": 2, "value": b64(v)} for k, v in pairs.items()]
    return json.dumps({"header": {"cluster_id": 1}, "kvs": kvs, "count": len(kvs)})


def lines(template):
    return "".join(template.format(*pair) for pair in PAIRS.items())


TEXTS = {
    "tsv": lambda: lines("{}\t{}\n"),
    "scan": lambda: lines("{}\t{}\n"),
    "csv": lambda: "key,value\n" + lines("{},{}\n"),
    "json": lambda: json.dumps(PAIRS),
    "jsonl": lambda: lines('{{"key": "{}", "value": "{}"}}\n'),
    "etcd": lambda: etcd(PAIRS),
    "consul": lambda: json.dumps([{"key": k, "flags": 0, "value": b64(v)} for k, v in PAIRS.items()]),
    "env": lambda: lines("{}={}\n"),
    "toml": lambda: lines('{} = "{}"\n'),
    "yaml": lambda: lines("{}: {}\n"),
}
READ_WHOLE = ("env", "toml", "yaml", "directory")


@pytest.mark.long
@pytest.mark.parametrize("form", [*TEXTS, "directory"])
def test_oversized_values_are_previewed_named_and_skipped(form, tmp_path, capsys):
    source, shell, code = [tmp_path / "source"], Shell(), 2 if form in READ_WHOLE else 1
    if form == "directory":
        source[0].mkdir()
        for key, value in PAIRS.items():
            (source[0] / key).write_text(value)
    else:
        source[0].write_text(TEXTS[form]())
        source += ["--format", form]

    assert (run(shell, "import", *source, "--dry-run"), stored(shell)) == (code, {})
    said = capsys.readouterr().err
    assert "key bundle: the" in said and "key dump: the" in said and "2 keys would be refused" in said

    assert run(shell, "import", *source) == code
    said = capsys.readouterr().err
    assert "key bundle: the" in said and "--skip-refused" in said and "start again" not in said
    assert stored(shell) == ({} if form in READ_WHOLE else {b"a": b"1"})

    for options in (["--dry-run"], []):
        assert run(shell, "import", *source, "--skip-refused", *options) == 0
        said = capsys.readouterr().err
        assert said.count("; skipped\n") == 2 and "3 pairs" in said and "2 skipped (refused)" in said
    assert stored(shell) == {key.encode(): value.encode() for key, value in FITTING.items()}


def test_a_key_that_the_prefix_makes_too_long_is_previewed(tmp_path, capsys):
    (path := tmp_path / "pairs").write_text("k" * KEY_BYTES_MAX + "\tv\n")
    assert run(Shell(), "import", path, "--dry-run") == 0
    assert run(Shell(), "import", path, "--dry-run", "--prefix", "p") == 1
    assert "the key is larger than 8,192 bytes (it has 8,193)" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("is_first", [True, False])
def test_an_etcd_value_beyond_the_line_limit_is_named_and_skipped(is_first, tmp_path, capsys):
    pairs = {"a": "1", "bundle": "x" * 20_000_000, "z": "2"}
    (path := tmp_path / "etcd.json").write_text(etcd({"bundle": "", **pairs} if is_first else pairs))
    assert run(shell := Shell(), "import", path, "--skip-refused") == 0
    assert "key bundle: the value is larger" in capsys.readouterr().err
    assert stored(shell) == {b"a": b"1", b"z": b"2"}


@pytest.mark.parametrize(
    "fields",
    [
        [b"f", b"x" * VALUE_BYTES_MAX],
        [b"f", b"x" * (VALUE_BYTES_MAX + 1)],
        [b"x" * 1_022, b"x" * VALUE_BYTES_MAX],
        [b"x" * 1_023, b"x" * VALUE_BYTES_MAX],
        [b"ab"] * ENTRY_STRINGS_MAX,
        [b"ab"] * 140_000,
    ],
    ids=lambda fields: f"{len(fields)}-{sum(map(len, fields))}",
)
def test_the_preview_refuses_the_stream_entries_that_a_group_does(fields):
    part = Part(op.STREAM, 1, 0, [[b"\1" * 16, fields]])
    try:
        is_refused = not op.decode_operations(op.encode_operations(operations_adding(part.kind, part.chunk)))
    except TooLarge:
        is_refused = True
    assert bool(Record(b"k", b"", 1, 1, sum(map(len, fields)) + len(fields), 0, part=part).oversize()) == is_refused


@pytest.mark.cluster
@pytest.mark.xdist_group("raftkv_cluster")
@pytest.mark.parametrize("options", ["", "--atomic"])
def test_a_collection_that_is_refused_midway_is_not_left_incomplete(options, cli, other):
    parts = [{"key": "jobs", "type": "list", "length": 3, "offset": n, "elements": [e]} for n, e in enumerate("a.b")]
    parts[1]["elements"] = [HUGE]
    Path("f").write_text("".join(json.dumps(line) + "\n" for line in [*parts, {"key": "k", "value": "v"}]))
    code, _, said = cli(f"import f --dry-run {options}")
    assert (code, "line 2: key jobs: an element is larger" in said, "1 key would be" in said) == (2, True, True)
    code, _, said = cli(f"import f {options}")
    assert (code, other.keys(), "--from-line" in said) == (2, [], False)
    code, _, said = cli(f"import f --skip-refused {options}")
    assert (code, other.keys()) == (0, [b"k"])
    assert "1 pair" in said and "1 new, 0 replaced" in said and "1 skipped (refused)" in said
    assert cli('diff "" --file f --skip-refused')[0] == 0


def test_skipped_keys_are_never_pruned(tmp_path, capsys):
    (path := tmp_path / "pairs").write_text("k\tv\n")
    assert run(Shell(), "import", path, "--prefix", "p/", "--prune", "--yes", "--skip-refused") == 2
    assert "--prune would delete the skipped keys" in capsys.readouterr().err


def consul_snapshot():
    meta, archive = b'{"Version":1,"ID":"2-13-1"}\n', io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", format=tarfile.USTAR_FORMAT) as tar:
        info = tarfile.TarInfo("meta.json")
        info.size = len(meta)
        tar.addfile(info, io.BytesIO(meta))
    return archive.getvalue()


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
@pytest.mark.parametrize(
    ("content", "advice"),
    [
        (b"REDIS0010\xfa\x09redis-ver\x067.0.15\xff" + bytes(8), "a Redis dump"),
        (b"REDIS0006\xfe\x00\x00\x01k\x01v\xff", "a Redis dump"),
        (b"VALKEY080\xfa\x0avalkey-ver\x059.1.0\xff", "a Redis dump"),
        (b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n*3\r\n$3\r\nset\r\n$1\r\nk\r\n$1\r\nv\r\n", "append-only log"),
        (b"file appendonly.aof.1.base.rdb seq 1 type b\n", "append-only log"),
        (bytes(8) + b"\4" + bytes(7) + b"\xed\xda\x0c\xed\2" + bytes(8000), "an etcd snapshot"),
        (consul_snapshot(), "a Consul snapshot"),
    ],
    ids=lambda value: value if type(value) is str else "",
)
def test_the_files_of_other_stores_are_recognised(content, advice, compress, tmp_path, capsys):
    (path := tmp_path / "file").write_bytes(compress(content))
    assert run(Shell(), "import", path) == 2
    said = capsys.readouterr().err
    assert advice in said and "`raftkv manual moving-in`" in said and "--encoding" not in said


def test_a_key_that_begins_like_a_dump_is_imported(tmp_path):
    (path := tmp_path / "file").write_text("REDIS0010\té\n")
    assert run(shell := Shell(), "import", path) == 0
    assert stored(shell) == {b"REDIS0010": "é".encode()}
