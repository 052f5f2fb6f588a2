"""Import's --record and --prefix, and its reports of blank and duplicate keys."""

from __future__ import annotations

import pytest

from raftkv.cli.files import remarks
from tests.cli.fakes import Shell
from tests.cli.kv.transfer_rig import run, stored


@pytest.fixture
def load(tmp_path, capsys):
    def load(data: bytes, options: str = "") -> tuple[int, dict[str, str], str]:
        shell, file = Shell(), tmp_path / "file"
        file.write_bytes(data)
        code = run(shell, "import", file, *options.split())
        pairs = {key.decode(): value.decode() for key, value in stored(shell).items()}
        return code, pairs, shell.out.getvalue().decode() + capsys.readouterr().err

    return load


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ('name,id,zip\n"Zoë, ""Z""\nx",7,007\n', '{"name": "Zoë, \\"Z\\"\\nx", "id": "7", "zip": "007"}'),
        ("\ufeffUsers;;;\r\n;;;\r\nID;a;b;\r\n7;x;;\r\n", '{"ID": "7", "a": "x", "b": ""}'),
        (",id,a\n0,7,x\n", '{"1": "0", "id": "7", "a": "x"}'),
        ("id,a,b\n7,x\n", '{"id": "7", "a": "x"}'),
        ('{"id": 7, "n": 1.10, "a": [null]}\n', '{"id": 7, "n": 1.10, "a": [null]}'),
        ('[{"id":{"$oid":"7"}}]', '{"id":{"$oid":"7"}}'),
    ],
)
def test_whole_record_is_stored_as_json(load, text: str, value: str) -> None:
    assert load(text.encode(), "--key id --record --prefix u:")[:2] == (0, {"u:7": value})


@pytest.mark.parametrize(
    ("data", "options", "error"),
    [
        (b"id,a\n1,x\n", "", "needs --key"),
        (b"id,a\n1,x\n", "--key id --value a", "not both"),
        (b"1,x\n2,y\n", "--key 1", "needs column names"),
        (b"id,a,a\n1,x,y\n", "--key id", "line 1: 2 columns are named a"),
        (b"id,a\n1,x\n2,y,z\n", "--key id", "line 3: the row has 3 fields"),
        (b"id,a\n1,\xff\n", "--key id --encoding raw", "line 2: --record needs text"),
    ],
)
def test_record_that_would_lose_data_is_refused(load, data: bytes, options: str, error: str) -> None:
    code, pairs, said = load(data, f"--record {options}")
    assert (code, pairs) == (2, {}) and error in said


@pytest.mark.parametrize("data", [b"a\t1\n", b"key,value\na,1\n", b'{"a": 1}', b'[{"key": "a", "value": "1"}]'])
def test_prefix_applies_to_any_format(load, data: bytes) -> None:
    assert load(data, "--prefix p/")[:2] == (0, {"p/a": "1"})
    assert load(data, "--prefix p/ --dry-run")[2].startswith("p/a\t1\n")


@pytest.mark.parametrize(
    "data", [b"id,v\n,a\n ,b\n1,c\n", b'{"id": 1, "v": "c"}\n{"id": "", "v": "a"}\n{"id": " ", "v": "b"}\n']
)
def test_blank_ids_are_skipped_and_reported(load, data: bytes) -> None:
    code, pairs, said = load(data, "--key id --value v --prefix u:")
    assert (code, pairs) == (0, {"u:1": "c"})
    assert "lines 2-3: skipped: the key is blank" in said and "2 skipped (blank key)" in said


def test_empty_key_of_an_export_is_stored_with_a_warning(load) -> None:
    _, pairs, said = load(b"\tx\na\ty\n")
    assert pairs == {"": "x", "a": "y"} and "line 1: the key is blank" in said


def test_duplicates_are_reported_within_the_window(load, monkeypatch) -> None:
    monkeypatch.setattr(remarks, "REMEMBERED_KEYS", 2)
    _, pairs, said = load(b"".join(b"%c\t%d\n" % (key, line) for line, key in enumerate(b"abcdbefga", 1)))
    assert pairs["b"] == "5" and ": line 5: duplicate key" in said


def test_a_key_does_not_get_the_prefixes_of_two_databases(tmp_path, capsys) -> None:
    shell, file, database = Shell(), tmp_path / "file", "\udcffredis-db{}:".format
    file.write_bytes(b"\\xffredis-db2:k\tv\n")
    words = "import", file, "--format", "tsv", "--prefix", database(3)
    assert (run(shell, *words), stored(shell)) == (2, {})
    assert "belongs to another Redis database" in capsys.readouterr().err
    assert (run(shell, *words, "--strip-prefix", database(2)), stored(shell)) == (0, {b"\xffredis-db3:k": b"v"})
