"""What was written against release 0.1.0 works: a program, a script and Redis commands that leave nothing of it out.

RAFTKV_TEST_RELEASE=0.1.0 has all of it run by the old release itself, and with RAFTKV_REWRITE=1 its output becomes what
is expected.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.clusters import BIN, LocalCluster
from tests.compatibility import command_uses, redis_uses
from tests.compatibility.data import claimed
from tests.compatibility.make_uses import FOLDER, MAKERS, listed
from tests.compatibility.old_release import ROOT, VERSION, old_environment
from tests.compatibility.transcripts import CLIENTS, is_same
from tests.nobody import NOBODY
from tests.protocol.certificates import Authority, Files, needs_openssl
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp

RECORDER = Path(__file__).parent / "recorded_command.py"
IS_OLD = os.environ.get("RAFTKV_TEST_RELEASE") == VERSION

pytestmark = pytest.mark.xdist_group("old clients")  # groups start first, and the script takes minutes


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """All that the tests start belongs to the release that is tested."""
    if IS_OLD:
        for name in ("PYTHONPATH", "PYTHONSAFEPATH"):
            monkeypatch.setenv(name, old_environment()[name])
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), str(ROOT)]))


@pytest.fixture
def certificate(tmp_path: Path) -> Files:
    return Authority(tmp_path / "tls").issue("client")


def test_the_lists_are_those_of_the_old_release(tmp_path: Path) -> None:
    stored = {name: (FOLDER / f"{name}.txt").read_text() for name in MAKERS}
    subprocess.run([sys.executable, "-m", "tests.compatibility.make_uses", str(tmp_path)], cwd=ROOT, check=True)
    assert {name: (tmp_path / f"{name}.txt").read_text() for name in MAKERS} == stored


@needs_openssl
def test_a_program_that_uses_all_of_the_sdk(tmp_path: Path, certificate: Files) -> None:
    shape = ("--groups", "2", "--replicas", "1", "--coordinators", "1", "--shards", "4")
    cluster = LocalCluster(tmp_path / "cluster", shape)
    cluster.up()
    try:
        program = [str(CLIENTS / "program.py"), cluster.controllers, *certificate]
        recorded = [sys.executable, "-m", "tests.compatibility.python_uses", str(tmp_path / "used"), *program]
        assert subprocess.run(recorded, stdout=subprocess.PIPE, check=True).stdout == b"all is well\n"
    finally:
        cluster.down("--wipe")
    assert missing("python", set((tmp_path / "used").read_text().splitlines())) == []


@pytest.mark.timeout(1800)  # some 170 programs, one after the other
@needs_openssl
def test_a_script_that_uses_all_of_the_command_line(tmp_path: Path, certificate: Files) -> None:
    log, folder = tmp_path / "log", tmp_path / "work"
    folder.mkdir()
    with claimed("script"), socket.create_server(("127.0.0.1", 0)) as silent:
        variables = {
            **{name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")},
            "PATH": os.pathsep.join([str(recorded_programs(tmp_path / "bin", log)), os.environ["PATH"]]),
            **dict(zip(("CERT", "KEY", "CA"), certificate, strict=True)),
            "NOBODY": NOBODY,
            "SILENT": f"127.0.0.1:{silent.getsockname()[1]}",
        }
        try:
            script = ["bash", str(CLIENTS / "script.sh")]
            done = subprocess.run(script, cwd=folder, env=variables, stdout=subprocess.PIPE, text=True, check=False)
        finally:
            LocalCluster(folder / "cluster", ()).down("--wipe")
    print((folder / "errors").read_text())
    check_output("script.out", done.stdout)
    runs: list[command_uses.Ran] = [json.loads(line) for line in log.read_text().splitlines()]
    assert missing("commands", {use for ran in runs for use in command_uses.uses_of(ran)}) == []


def recorded_programs(folder: Path, log: Path) -> Path:
    """A folder with the programs, which note how they are used."""
    folder.mkdir()
    for name in command_uses.PROGRAMS:
        program = folder / name
        program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS "{RECORDER}" "{log}" "{BIN / name}" "$@"\n')
        program.chmod(0o755)
    return folder


@pytest.fixture(params=["plain", "cluster"])
def redis(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Resp]:
    shape = Cluster(tmp_path, groups=1, replicas=1, controllers=1, coordinators=1, redis=request.param)
    with running(shape) as cluster, Resp(cluster.leader(1).redis_port) as redis:
        yield redis


CORRECTED = {"~ COMMAND DOCS get": ("ReplyError", "list"), "> CONFIG GET databases": ("16", "1")}
"""Replies that would be wrong as the old release gave them: (today's, its). Its COMMAND DOCS knew no command."""


def test_all_redis_commands(redis: Resp, request: pytest.FixtureRequest) -> None:
    lines = (CLIENTS / "redis.txt").read_text().splitlines()
    commands = [line for line in lines if line[:2] in ("> ", "~ ")]
    shown = []
    for command in commands:
        reply = redis.ask(*command[2:].split())
        text = type(reply).__name__ if command[0] == "~" else repr(reply)
        shown += [command, text.replace(*CORRECTED[command]) if command in CORRECTED else text]
    check_output(f"redis-{request.node.callspec.params['redis']}.out", "".join(f"{line}\n" for line in shown))
    assert missing("redis", redis_uses.uses_of(command[2:] for command in commands)) == []


# ---- what is expected


def missing(name: str, used: set[str]) -> list[str]:
    """What users of the old release may use, and these have not."""
    return sorted(listed(name) - used)


def check_output(name: str, output: str) -> None:
    """It is the old release's, line by line; JSON objects may have more members."""
    path = CLIENTS / name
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
