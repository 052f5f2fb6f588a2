"""`Import --prune` takes only a source whose end is known, and Import fails for one that says it lacks keys."""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import ExitCode
from tests.cli.kv.cluster_rig import cli  # noqa: F401

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("raftkv_cluster")]
# ruff: noqa: F811

PAIR = b'{"key": "a", "value": "1"}\n'
END = b'{"raftkv_export_end": 1}\n'
ETCD = b'{"header": {"cluster_id": 1}, "kvs": [{"key": "YQ==", "mod_revision": 2, "value": "MQ=="%b}]%b}'


@pytest.mark.parametrize(
    ("name", "data", "is_known"),
    [
        ("export", b'{"raftkv_export": 1}\n' + PAIR + END, True),
        ("a.json", b'{"a": 1}', True),
        ("a.json", b"[%b]" % PAIR, True),
        ("a.json", ETCD % (b"", b""), True),
        ("a.env", b"a=1\n", True),
        ("a.toml", b"a=1\n", True),
        ("a.yaml", b"a: 1\n", True),
        ("conf/a", b"1", True),
        ("export", b'{"raftkv_export": 1, "after": ""}\n' + PAIR + END, False),
        ("a.json", PAIR, False),
        ("a.tsv", b"a\t1\n", False),
        ("a.tsv.gz", gzip.compress(b"a\t1\n", mtime=0), False),
        ("a.txt", b"# raftkv text 1\na\t1\n", False),
        ("a.csv", b"a,1\n", False),
    ],
)
def test_pruning_needs_a_known_end(name: str, data: bytes, is_known: bool, cli, tmp_path: Path) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_bytes(data)
    cli("put p/old 0")
    command = f"import {tmp_path / name.partition('/')[0]} --prefix p/ --prune --yes"
    if not is_known:
        code, _, said = cli(command)
        assert (code, "--trust-end" in said, cli("scan p/")[1]) == (ExitCode.USAGE, True, "p/old\t0\n")
    assert (cli(command + ("" if is_known else " --trust-end"))[0], cli("scan p/")[1]) == (0, "p/a\t1\n")


def test_a_configuration_file_from_a_pipe_has_no_known_end(cli) -> None:
    read_end, write_end = os.pipe()
    os.write(write_end, b"a=1\n")
    os.close(write_end)
    code, _, said = cli(f"import /dev/fd/{read_end} --format env --prefix p/ --prune --yes")
    os.close(read_end)
    assert (code, "--trust-end" in said) == (ExitCode.USAGE, True)


@pytest.mark.parametrize(
    ("data", "code"),
    [(ETCD % (b"", b', "more": true'), ExitCode.UNHEALTHY), (ETCD % (b', "lease": 7', b""), ExitCode.REFUSED)],
)
def test_an_etcd_export_that_can_not_be_copied_exactly_fails(data: bytes, code: ExitCode, cli, tmp_path: Path) -> None:
    (path := tmp_path / "etcd.json").write_bytes(data)
    for command in (f"import {path}", f"import {path} --dry-run", f"import {path} --atomic", f"diff a --file {path}"):
        assert cli(command)[0] == code
    assert cli("scan a")[1] == ""
