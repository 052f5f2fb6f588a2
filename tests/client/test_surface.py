"""The public API: the blocking and the asyncio classes are in step, and `raftkv` exports its names lazily."""

import ast
import inspect
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import raftkv
from raftkv.protocol import errors

ASYNCIO_ONLY = {
    "RaftKV": "attempts clear_shard retries scan_shard scan_shards shard_count trace unsettled_writes",
    "Controllers": "held_shards moved_away raise_level transfer unsettled_writes wait_beyond",
    "Snapshot": "",
    "Transaction": "age forget has_read heartbeat keys writes",
}
"""Low-level methods for the daemons and the command line. Any other one needs a blocking twin."""
OTHER_CALLS = {"campaign", "close", "keep", "lock", "observe", "resolve_txn", "txn_status", "watch"}
OTHER_CALLS |= {"ping", "with_timeout"}
DATA_CALLS = sorted({name for name in vars(raftkv.SyncRaftKV) if not name.startswith("_")} - OTHER_CALLS)


def members(kind):
    """Return the public methods of a class and its bases, and the getters of their properties, by name."""
    return {name: getattr(found, "fget", found) for name, found in inspect.getmembers(kind) if not name.startswith("_")}


def signature(function):
    """Return the signature as text, without what has to differ between a blocking function and its asyncio twin."""
    text = str(inspect.signature(function)).replace("Sync", "").replace("Awaitable[T]", "T")
    return re.sub(r"AsyncGenerator\[(.*), None\]", r"Generator[\1, None, None]", text)


@pytest.mark.parametrize("name", ASYNCIO_ONLY)
def test_blocking_and_asyncio_classes_are_in_step(name):
    asynchronous, blocking = members(getattr(raftkv, name)), members(getattr(raftkv, f"Sync{name}"))
    assert asynchronous.keys() - blocking.keys() == set(ASYNCIO_ONLY[name].split())
    assert blocking.keys() <= asynchronous.keys()
    for method, function in blocking.items():
        assert signature(function) == signature(asynchronous[method]), method
        assert not inspect.iscoroutinefunction(function), method
        assert function.__doc__, method
        if method != "close":  # only the blocking one concerns other threads
            assert function.__doc__ == asynchronous[method].__doc__, method


def test_the_manual_names_the_methods_that_only_the_asyncio_client_has():
    page = (Path(__file__).parents[2] / "docs/using/python.md").read_text()
    listed = page.partition("low-level")[2].partition(".\n")[0]
    assert sorted(re.findall(r"`(\w+)`", listed)) == ASYNCIO_ONLY["RaftKV"].split()


@pytest.mark.parametrize("method", ["get", "get_many", "scan", "count"])
def test_snapshots_have_the_clients_signatures(method):
    kinds = (raftkv.RaftKV, raftkv.Snapshot, raftkv.SyncSnapshot)
    assert len({signature(getattr(kind, method)) for kind in kinds}) == 1


@pytest.mark.parametrize("name", ["Watch", "KeptKey", "Lock"])
def test_blocking_and_asyncio_context_managers_are_in_step(name):
    kv = raftkv.RaftKV(["127.0.0.1:1"])
    made = {"Watch": kv.watch(), "KeptKey": kv.keep("k", "v"), "Lock": kv.lock("k")}[name]
    twin = getattr(raftkv, f"Sync{name}")(made, None)
    assert {each for each in dir(made) if each[0] != "_"} == {each for each in dir(twin) if each[0] != "_"}


def test_clients_are_made_with_the_same_arguments():
    assert signature(raftkv.SyncRaftKV) == signature(raftkv.RaftKV)
    assert signature(raftkv.SyncControllers) == signature(raftkv.Controllers)
    assert signature(raftkv.connect) == signature(raftkv.connect_async)


NOT_ATOMIC = {
    "changes",
    "count",
    "delete_prefix",
    "ls",
    "put_many",
    "retain",
    "retention",
    "scan",
}


@pytest.mark.parametrize("name", DATA_CALLS)
def test_data_call_says_whether_it_is_atomic(name):
    text = " ".join(getattr(raftkv.SyncRaftKV, name).__doc__.lower().split())
    is_atomic = name not in NOT_ATOMIC
    assert "atomic" in text
    assert ("not atomic" not in text) is is_atomic


def test_stub_and_package_export_the_same_objects():
    stub = ast.parse(Path(raftkv.__file__).with_suffix(".pyi").read_text())
    imports = [(node.module, alias) for node in stub.body if isinstance(node, ast.ImportFrom) for alias in node.names]
    assert sorted(alias.asname for _, alias in imports) == sorted([*raftkv.__all__, "testing"])
    for module, alias in imports:
        assert getattr(raftkv, alias.asname) is getattr(import_module(module), alias.name)


def test_every_error_is_exported():
    kinds = [found for found in vars(errors).values() if isinstance(found, type) and issubclass(found, Exception)]
    for kind in kinds:
        assert getattr(raftkv, kind.__name__) is kind
    assert set(raftkv.__all__) <= set(dir(raftkv))
    with pytest.raises(AttributeError, match="module 'raftkv' has no attribute 'conect'"):
        raftkv.conect()


def test_importing_the_package_imports_nothing_else():
    program = "import sys; before = {*sys.modules}; import raftkv; print(*{*sys.modules} - before)"
    root = Path(raftkv.__file__).parents[1]
    assert subprocess.check_output([sys.executable, "-S", "-c", program], cwd=root) == b"raftkv\n"
