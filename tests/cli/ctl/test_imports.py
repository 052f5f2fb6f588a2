"""What `raftkv-ctl` imports: the help loads every command's module, and a one-shot command only its own."""

import subprocess
import sys

import pytest

from raftkv.cli.ctl.index import INDEX
from tests.nobody import NOBODY
from tests.waiting import HANG_S

pytestmark = pytest.mark.long

COMMAND_MODULES = {f"raftkv.cli.ctl.{path.rpartition('.')[0]}" for path, _ in INDEX}
TERMINAL = ("rich", "prompt_toolkit", "click")
SERVER = ("rocksdict", "lupa", "xxhash", "sortedcontainers", "raftkv.storage", "raftkv.daemons", "raftkv.node")
STATE_MACHINES = tuple(
    f"raftkv.machines.{name}" for name in ("machine", "controller.machine", "coordinator", "shardkv")
)
OPTIONAL = ("botocore", "obstore", "cryptography", "yaml", "dotenv")


def modules_after(*arguments: str) -> set[str]:
    code = (
        f"import sys; from raftkv.cli.interpreter.programs import main; main('raftkv-ctl', {list(arguments)}); "
        "print(); print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S, check=True)
    return set(done.stdout.splitlines()[-1].split())


def test_help_imports_nothing_heavy() -> None:
    modules = modules_after("--help")
    assert modules >= COMMAND_MODULES
    assert modules.isdisjoint((*TERMINAL, *SERVER, *STATE_MACHINES, *OPTIONAL))


def test_query_imports_no_other_command() -> None:
    modules = modules_after("--controllers", NOBODY, "--timeout", "0.2", "query")
    own = {name.removeprefix("raftkv.cli.ctl.") for name in modules if name.startswith("raftkv.cli.ctl.")}
    assert own == {"index", "query", "arguments"}
