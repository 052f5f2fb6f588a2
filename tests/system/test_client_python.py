"""A client that is installed on Python 3.15, without the server packages, works against this Python's daemons.

`make test-install` runs these tests: they need that interpreter, and a package index.
"""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pexpect
import pytest

from tests.cli.clusters import Ran, clean_environment, run
from tests.compiled import FILES
from tests.waiting import HANG_S

ROOT = Path(__file__).parents[2]
PYTHON = os.environ.get("RAFTKV_TEST_CLIENT_PYTHON", "")
ADVICE = "raftkv doesn't install on Python 3.15; run it from an installation of raftkv on Python 3.11 to 3.14"

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(not PYTHON, reason="`make test-install` runs this")]

PROGRAM = """
import asyncio, os, raftkv, warnings

warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # a thread may still be exiting at the fork

def blocking(kv):
    with kv.watch("sync/") as watch, kv.lock("lock", ttl_s=600) as held:
        with kv.transaction() as txn:
            txn.guard(held)
            for number in range(20):
                txn.put(f"sync/{number}", "blocking")
        changes = next(event for event in watch if isinstance(event, raftkv.Changes))
    print(changes.changes[0].value.decode(), len(list(kv.scan("sync/"))), flush=True)

async def asynchronous():
    async with raftkv.connect_async() as kv, kv.watch("async/") as watch, kv.lock("lock", ttl_s=600) as held:
        async with kv.transaction() as txn:
            txn.guard(held)
            for number in range(20):
                await txn.put(f"async/{number}", "asyncio")
        async for event in watch:
            if isinstance(event, raftkv.Changes):
                print(event.changes[0].value.decode(), len([pair async for pair in kv.scan("async/")]))
                return

for name in raftkv.__all__:
    getattr(raftkv, name)
with raftkv.connect() as kv:
    blocking(kv)
    if not (child := os.fork()):  # the child abandons the parent's event loop
        print(len(list(kv.scan("sync/"))), flush=True)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
asyncio.run(asynchronous())
"""


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` directory after a plain `pip install` of the source. No dependency may need a compiler."""
    source, venv = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("venv")
    shutil.copytree(ROOT / "raftkv", source / "raftkv", ignore=shutil.ignore_patterns("__pycache__"))
    for name in FILES:
        shutil.copy(ROOT / name, source)
    subprocess.run([PYTHON, "-m", "venv", venv], check=True)
    install = [venv / "bin/pip", "install", "--quiet", "--only-binary=:all:", source, "pytest"]
    subprocess.run(install, env=clean_environment(), check=True)
    return venv / "bin"


@pytest.fixture
def client(programs: Path, controllers: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A function that runs a program of that installation in an empty directory, which is also its data directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)

    def client(command: str, *more: str, stdin: bytes = b"") -> Ran:
        program, *arguments = command.split()
        variables = {"RAFTKV_DATA_DIR": f"{tmp_path}/data", "TMPDIR": str(tmp_path), "RAFTKV_TIMEOUT": str(HANG_S)}
        return run(str(programs / program), *arguments, *more, stdin=stdin, RAFTKV_CONTROLLERS=controllers, **variables)

    return client


@pytest.fixture
def controllers(shared_cluster) -> str:
    return ",".join(shared_cluster.controller_addresses)


def test_nothing_is_compiled(programs: Path) -> None:
    [package] = programs.parent.glob("lib/*/site-packages/raftkv")
    assert not list(package.rglob("*.so"))


def test_both_sdk_clients_work(client) -> None:
    ran = client("python -W error::DeprecationWarning -c", PROGRAM)
    assert ran == Ran(0, b"blocking 20\n20\nasyncio 20\n", "")


def test_client_commands_work(client, tmp_path: Path) -> None:
    def output(command: str, stdin: bytes = b"") -> bytes:
        ran = client(command, stdin=stdin)
        assert ran.code == 0, ran.err
        return ran.out

    output("raftkv-kv put cli/a 1")
    assert output("raftkv-kv get cli/a") == b"1\n"
    output("raftkv-kv", b"begin\nput cli/a 2\nput cli/b 3\ncommit\n")
    output("raftkv-kv import -", output("raftkv-kv export cli/").replace(b"cli/", b"copy/"))
    assert output("raftkv-kv get copy/b") == b"3\n"
    assert output("raftkv-kv lock job --ttl 600 -- echo locked") == b"locked\n"
    assert json.loads(output("raftkv-ctl query -o json"))["groups"]
    (tmp_path / "backup.tar").write_bytes(output("raftkv-ctl backup -"))
    assert run("raftkv-ctl", "restore", "backup.tar", "--check", "--only", "copy/").out.startswith(b"OK 2 keys")


def test_the_shell_works_in_a_terminal(programs: Path, controllers: str, tmp_path: Path) -> None:
    variables = clean_environment(RAFTKV_CONTROLLERS=controllers, XDG_STATE_HOME=str(tmp_path), TERM="xterm")
    with pexpect.spawn(str(programs / "raftkv-kv"), ["--timeout", str(HANG_S)], env=variables, timeout=HANG_S) as shell:
        shell.expect("raftkv-kv")
        shell.send("put shell 123000\r")
        shell.expect("OK")
        shell.expect("raftkv-kv")
        shell.send("incr shell 456\r")
        shell.expect("123456")


@pytest.mark.parametrize("command", ["completion bash", "sim --help", "node -h", "help local up"])
def test_help_and_completion_work(client, command: str) -> None:
    """Completion imports every command."""
    ran = client(f"raftkv {command}")
    assert (ran.code, ran.err) == (0, "") and ran.out


@pytest.mark.parametrize(
    ("command", "code"),
    [
        *((f"raftkv {daemon}", 78) for daemon in ("node", "controller", "shardkv", "coordinator")),
        *((f"raftkv local {action}", 1) for action in ("up", "add 1/3", "start 1/0")),
        *((f"raftkv {command}", 1) for command in ("demo", "sim", "salvage . --to backup")),
        *((f"raftkv-ctl {command} backup", 1) for command in ("backup", "restore")),
    ],
)
def test_a_command_that_needs_rocksdict_says_why_it_cannot_run(client, tmp_path: Path, command: str, code: int) -> None:
    ran = client(command)
    [line] = ran.err.splitlines()
    assert (ran.code, ran.out) == (code, b"") and "needs rocksdict" in line and ADVICE in line
    assert not list(tmp_path.iterdir())


def test_only_tests_that_need_a_test_cluster_fail(client, tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(
        "import pytest, raftkv.testing\n"
        "def test_fixture(raftkv_cluster): pass\n"
        "def test_function():\n"
        f"    with pytest.raises(raftkv.testing.ClusterError, match={ADVICE!r}), raftkv.testing.cluster(): pass\n"
    )
    report = client("pytest -W error").out.decode()
    assert "1 passed, 1 error" in report and ADVICE in report and "plugin.py" not in report
