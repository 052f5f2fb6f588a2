"""The architecture, checked on the source: layer order, purity, no stray tasks, no print outside cli/."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent / "raftkv"

LAYERS = (
    "raft",
    "protocol",
    "storage",
    "machines",
    "client",
    "http",
    "daemons",
    "redis",
    "node",
    "backup",
    "salvage",
    "sim",
    "bench",
    "cli",
    "kubernetes",
    "testing",
)
"""Lowest first: a layer imports from itself and from those before it only."""

NOT_IMPORTED_BY = {
    "client": {"storage"},  # a client is no server: it must stay quick to import
    "http": {"storage", "machines", "client"},  # only the public SDK, through the names in `raftkv`
    "daemons": {"client", "http"},
    "redis": {"http"},
    "node": {"client", "http", "redis"},
    "backup": {"daemons", "redis", "node"},
    "bench": {"storage", "daemons", "redis", "node", "sim"},
}

SANS_IO = ("raft", "machines")
FORBIDDEN_SANS_IO = {
    "asyncio", "socket", "selectors", "ssl", "threading", "multiprocessing", "concurrent", "subprocess",
    "os", "io", "pathlib", "tempfile", "shutil", "time", "datetime", "logging", "secrets", "uvloop", "rocksdict",
}  # fmt: skip
THREAD_MAKERS = {
    "Thread",
    "ThreadPoolExecutor",
    "Timer",
    "run_in_executor",
    "to_thread",
    "start_new_thread",
    "NativeThread",
}
THREADS_ALLOWED = {
    "storage/disk.py",
    "storage/rocks/engine.py",
    "storage/rocks/writeback.py",
    "protocol/transport/lookup.py",
    "protocol/runtime/native_thread.py",
    "daemons/process/log_writer.py",
    "client/rpc/direct.py",
    "client/rpc/hedging.py",
    "client/blocking/runner.py",
    "backup/continuous/shelves.py",
    "backup/raw_listing.py",
    "backup/sparse.py",
    "cli/ctl/backups/files.py",
    "kubernetes/labeler.py",
}


def modules() -> list[Path]:
    return sorted(ROOT.rglob("*.py"))


def layer_of(path: Path) -> str | None:
    """The layer that a module is in; None for raftkv/__init__.py and __main__.py."""
    relative = path.relative_to(ROOT)
    return relative.parts[0] if len(relative.parts) > 1 else None


def imported(tree: ast.AST) -> Iterator[tuple[str, int]]:
    """Every module name that the code imports, with the line."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"relative import in line {node.lineno}"
            assert node.module is not None
            yield node.module, node.lineno
            yield from ((f"{node.module}.{alias.name}", node.lineno) for alias in node.names)


def findings(path: Path) -> Iterator[str]:
    """What is wrong with one module."""
    name = path.relative_to(ROOT).as_posix()
    layer = layer_of(path)
    tree = ast.parse(path.read_text(encoding="utf-8"))
    if not ast.get_docstring(tree):
        yield f"{name}: no module docstring"
    if layer is not None:
        assert layer in LAYERS, f"{name}: a layer that this test and docs/ARCHITECTURE.md don't know"
        yield from wrong_imports(name, layer, tree)
    yield from (f"{name}:{line}: a set of tasks has no reproducible order; use a dict" for line in task_set_loops(tree))
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            call = called(node.value)
            if call in ("create_task", "ensure_future"):
                yield f"{name}:{node.lineno}: nobody keeps the task of this {call}"
        if isinstance(node, ast.Call) and called(node) == "print" and layer != "cli":
            yield f"{name}:{node.lineno}: print outside cli/"
        if isinstance(node, ast.Call) and called(node) in ("SSLContext", "create_default_context"):
            yield f"{name}:{node.lineno}: only protocol/security/tls_policy.py creates TLS contexts"
        if isinstance(node, ast.Call) and called(node) in THREAD_MAKERS and name not in THREADS_ALLOWED:
            yield f"{name}:{node.lineno}: threads are for {', '.join(sorted(THREADS_ALLOWED))}"


def task_set_loops(tree: ast.AST) -> Iterator[int]:
    """Yield the lines that loop over a set of tasks. Its order depends on memory addresses, which no seed controls."""
    sets = {
        ast.unparse(node.target)
        for node in ast.walk(tree)
        if isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation).startswith("set[asyncio.")
    }
    if sets:
        yield from (
            node.lineno for node in ast.walk(tree) if isinstance(node, ast.For) and ast.unparse(node.iter) in sets
        )


def wrong_imports(name: str, layer: str, tree: ast.AST) -> Iterator[str]:
    """Imports that point upwards, or that the layer must not have."""
    for module, line in imported(tree):
        parts = module.split(".")
        if parts[0] == "raftkv" and len(parts) > 1 and parts[1] in LAYERS:
            if LAYERS.index(parts[1]) > LAYERS.index(layer) or parts[1] in NOT_IMPORTED_BY.get(layer, ()):
                yield f"{name}:{line}: {layer} imports {parts[1]}"
        elif layer in SANS_IO and parts[0] in FORBIDDEN_SANS_IO:
            yield f"{name}:{line}: {layer} is sans-I/O and imports {parts[0]}"


def called(node: ast.Call) -> str:
    """The last name of what is called."""
    function = node.func
    if isinstance(function, ast.Attribute):
        return function.attr
    return function.id if isinstance(function, ast.Name) else ""


@pytest.mark.long
def test_the_source_keeps_to_the_architecture() -> None:
    problems = [problem for path in modules() for problem in findings(path)]
    assert problems == []


def imports_of_tests(code: str) -> list[str]:
    """Return the modules `test_*` that the code imports, also in a program that it has as a string."""
    statements = re.findall(r"\b(?:from +[\w.]+ +import +(?:\([^)]*\)|.*)|import +[\w.]+|import_module\(.*)", code)
    return [name for statement in statements for name in re.findall(r"\btest_\w+", statement)]


def test_no_file_imports_a_test_module() -> None:
    """What test files share belongs in a support module beside them."""
    paths = [*ROOT.parent.glob("tests/**/*.py"), *ROOT.parent.glob("bench/**/*.py"), *ROOT.parent.glob("scripts/*")]
    found = {str(path): imports_of_tests(path.read_text(encoding="utf-8")) for path in paths if path.is_file()}
    assert {path: names for path, names in found.items() if names} == {}


@pytest.mark.parametrize(
    "code", ["from a.{} import b", "from a import (\n b,\n {},\n)", "import a.{}", "import_module('{}')"]
)
def test_import_of_a_test_module_is_found(code: str) -> None:
    assert imports_of_tests(code.format("test_x")) == ["test_x"]


@pytest.mark.parametrize(
    ("name", "code", "finding"),
    [
        ("raft/x.py", "import asyncio", "raft is sans-I/O and imports asyncio"),
        ("machines/x.py", "from time import monotonic", "machines is sans-I/O and imports time"),
        ("raft/x.py", "from raftkv.storage import wal", "raft imports storage"),
        ("client/x.py", "from raftkv.daemons.replica.replica import Replica", "client imports daemons"),
        ("daemons/x.py", "from raftkv.redis.gateway import Gateway", "daemons imports redis"),
        ("daemons/x.py", "from raftkv.node.node import NodeDaemon", "daemons imports node"),
        ("client/x.py", "import raftkv.storage.wal.log", "client imports storage"),
        ("daemons/x.py", "import asyncio\nasyncio.create_task(f())", "nobody keeps the task of this create_task"),
        ("daemons/x.py", "loop.create_task(f())", "nobody keeps the task of this create_task"),
        ("client/x.py", "tasks: set[asyncio.Task]\nfor task in tasks: task.cancel()", "no reproducible order"),
        ("daemons/x.py", "print('x')", "print outside cli/"),
        ("daemons/x.py", "threading.Thread(target=f)", "threads are for "),
        ("daemons/x.py", "await asyncio.to_thread(f)", "threads are for "),
    ],
)
def test_this_test_finds_what_it_looks_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, code: str, finding: str
) -> None:
    monkeypatch.setattr(f"{__name__}.ROOT", tmp_path)
    path = tmp_path / name
    path.parent.mkdir()
    path.write_text(code)
    assert [problem for problem in findings(path) if finding in problem]
