"""A program and a script that follow the baseline's manual work with this release.

With RAFTKV_TEST_RELEASE=0.6.0 the baseline itself runs them, and RAFTKV_REWRITE=1 then records the script's output.
test_scripts_on_nodes.py covers further features, and mixes the clients and daemons of both releases.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.clusters import BIN, LocalCluster, clean_environment
from tests.compatibility.data import claimed
from tests.compatibility.old_release import VERSION, old_environment
from tests.compatibility.transcripts import CLIENTS, is_same
from tests.nobody import NOBODY
from tests.protocol.certificates import Authority, Files, needs_openssl

IS_OLD = os.environ.get("RAFTKV_TEST_RELEASE") == VERSION

pytestmark = pytest.mark.xdist_group("programs")  # groups start first, and the script takes minutes


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """All that the tests start belongs to the release that is tested."""
    if IS_OLD:
        for name in ("PYTHONPATH", "PYTHONSAFEPATH"):
            monkeypatch.setenv(name, old_environment()[name])


@pytest.fixture
def certificate(tmp_path: Path) -> Files:
    return Authority(tmp_path / "tls").issue("client")


@needs_openssl
def test_program_passes_its_assertions(tmp_path: Path, certificate: Files) -> None:
    shape = ("--groups", "2", "--replicas", "1", "--coordinators", "1", "--shards", "4")
    cluster = LocalCluster(tmp_path / "cluster", shape)
    cluster.up()
    try:
        program = [sys.executable, str(CLIENTS / "program.py"), cluster.controllers, *certificate]
        assert subprocess.check_output(program) == b"all is well\n"
    finally:
        cluster.down("--wipe")


@pytest.mark.timeout(1800)  # some 170 programs, one after the other
@needs_openssl
def test_script_prints_the_same(tmp_path: Path, certificate: Files) -> None:
    with claimed("script"), socket.create_server(("127.0.0.1", 0)) as silent:
        variables = clean_environment(
            PATH=os.pathsep.join([str(BIN), os.environ["PATH"]]),
            NOBODY=NOBODY,
            SILENT=f"127.0.0.1:{silent.getsockname()[1]}",
            **dict(zip(("CERT", "KEY", "CA"), certificate, strict=True)),
        )
        try:
            script = ["bash", str(CLIENTS / "script.sh")]
            done = subprocess.run(script, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, text=True, check=False)
        finally:
            LocalCluster(tmp_path / "cluster", ()).down("--wipe")
    print((tmp_path / "errors").read_text())
    check_output(CLIENTS / "script.out", done.stdout)


def check_output(path: Path, output: str) -> None:
    """It is the baseline's, line by line; JSON objects may have more members."""
    if IS_OLD and os.environ.get("RAFTKV_REWRITE"):
        path.write_text(output)
    expected, found = path.read_text().splitlines(), output.splitlines()
    for position, line in enumerate(expected):
        same = found[position : position + 1]
        assert same and is_same(line, same[0]), "\n".join([*expected[:position][-3:], f"not {line}", f"but {same}"])
    assert len(found) == len(expected)


@pytest.mark.parametrize(
    ("expected", "found", "same"),
    [
        ("OK", "OK", True),
        ("OK", "Ok", False),
        ('{"a": [{"b": 1}]}', '{"a": [{"b": 1, "new": 2}], "new": 3}', True),
        ('{"a": [{"b": 1}]}', '{"a": [{"b": 2}]}', False),
        ('{"a": [{"b": 1}]}', '{"a": []}', False),
        ('{"a": 1}', '{"b": 1}', False),
    ],
)
def test_only_members_may_be_added(expected: str, found: str, same: bool) -> None:
    assert is_same(expected, found) is same
