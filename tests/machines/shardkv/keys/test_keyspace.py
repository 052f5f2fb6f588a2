"""Only the keyspace writes value rows, so that it sees every change of a key. Whole shards are the exception.

A static check finds modules that could address a value row or advance a revision. A runtime check watches who writes
while every command that changes keys is applied.
"""

from __future__ import annotations

import ast
import inspect
import sys
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.machines.collections.operations import LIST_PUSH, encode_operations
from raftkv.machines.commands.keys import EXTEND, REMOVE, SET_TTL, STORE, ShardWrite
from raftkv.machines.rows import DATA_PREFIX, KIND_VALUE, Incarnation, prefix_end, shard_prefix
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.keys import clearing
from raftkv.machines.shardkv.keys.keyspace import Keyspace
from raftkv.machines.shardkv.keys.writes import Writes
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.txids import make_txid
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.storage.engine import Overlay
from tests import wire as op
from tests.machines import support
from tests.machines.support import ADDRESSES, Client, config_command, kv_replica, one_group

SOURCE = Path(raftkv.__file__).parent
ROW_NAMES = {"value_prefix", "KIND_VALUE", "VALUE_HEADER", "VALUE_HEADER_BYTES", "pack_value", "unpack_value"}
COUNTERS = {"revision", "last_delete_revision", "delete_traces"}
KIND_AT = len(shard_prefix(0, Incarnation(0, 0)))
WHOLE_SHARDS = {"migration.imports._write", "shards.leave"}


def names_in(source: str) -> set[str]:
    """Return the ROW_NAMES that a module mentions, and the COUNTERS that it assigns on a shard."""
    found = set()
    if not any(name in source for name in (*ROW_NAMES, *COUNTERS)):
        return found
    for node in ast.walk(ast.parse(source)):
        found |= {getattr(node, field, None) for field in ("id", "attr", "name")} & ROW_NAMES
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr in COUNTERS:
            found |= set() if ast.unparse(node.value) == "self" else {node.attr}
    return found


@pytest.mark.long
def test_only_the_keyspace_names_value_rows_or_advances_revisions() -> None:
    found = {str(path.relative_to(SOURCE)): names_in(path.read_text("utf-8")) for path in SOURCE.rglob("*.py")}
    del found["machines/shardkv/keys/keyspace.py"], found["machines/rows.py"]
    assert {module: names for module, names in found.items() if names} == {
        "machines/shardkv/shards.py": {"value_prefix", "KIND_VALUE"},  # defines the prefix
        "machines/shardkv/migration/imports.py": {"revision", "last_delete_revision"},  # arrive with the shard
        "machines/shardkv/changes/trails.py": {"KIND_VALUE"},  # records the names of value rows
        "machines/shardkv/changes/trail_reads.py": {"KIND_VALUE"},  # reads them for a continuous backup
        "sim/watch/oracle.py": {"value_prefix", "unpack_value"},  # only reads, to check watches independently
        "sim/salvage/images.py": {"value_prefix", "unpack_value"},  # likewise, for salvage
        "sim/queues/storage.py": {"value_prefix", "unpack_value"},  # likewise, for pages
        "sim/follower/oracle.py": {"value_prefix", "KIND_VALUE", "unpack_value"},  # likewise, for cuts
        "sim/follower/restores.py": {"KIND_VALUE", "unpack_value"},  # likewise, for their restores
    }


@pytest.mark.parametrize(
    "source", ["view.delete(shard.value_prefix + key)", "from rows import pack_value as pack", "shard.revision += 1"]
)
def test_the_static_check_finds_a_planted_write(source: str) -> None:
    assert names_in(source)


def value_row_writers(patch: pytest.MonkeyPatch) -> set[str]:
    """Apply every command that changes keys, and return "module.function" of all that wrote a value row.

    A write by a private method of the keyspace counts for the public one that called it.
    """
    writers: set[str] = set()

    def note(start: bytes, end: bytes) -> None:
        values = start[:KIND_AT] + KIND_VALUE
        if start.startswith(DATA_PREFIX) and start < prefix_end(values) and values < end:
            frame: Any = sys._getframe(2)
            while frame.f_globals["__name__"] == Keyspace.__module__ and frame.f_code.co_name.startswith("_"):
                frame = frame.f_back
            module = frame.f_globals["__name__"].removeprefix("raftkv.machines.shardkv.")
            writers.add(f"{module}.{frame.f_code.co_name}")

    class Recording(Overlay):
        def put(self, key: bytes, value: bytes) -> None:
            note(key, key + b"\x00")
            super().put(key, value)

        def delete(self, key: bytes) -> None:
            note(key, key + b"\x00")
            super().delete(key)

        def delete_range(self, start: bytes, end: bytes) -> None:
            note(start, end)
            super().delete_range(start, end)

    patch.setattr(support, "Overlay", Recording)
    patch.setattr(clearing, "FEW_KEYS_MAX", 1)
    replica, client = kv_replica(config=one_group(shards=1)), Client(1, shards=1, timestamp_ms=10)
    replica.machine.set_cluster_version(PRESENT.highest)
    applied = set()

    def run(*commands: list[Any]) -> None:
        for command in commands:
            assert replica.run_one(command)[0] == 0, command
            applied.add(type(replica.decode(command)))

    for restore, is_complete in ((1, False), (2, True)):
        run([op.RESTORE_CLOSE, restore, 1, 5], [op.RESTORE_FILL, restore, [[b"r", b"v", 0], [b"s", b"v", 50]]])
        run([op.RESTORE_ROWS, restore, 1, 5, 1, [[b"u", b"v", 0, 0]], [], []])
        run([op.RESTORE_CLEAR, restore, 2, 0, b"u", None, 1, [0]], [op.RESTORE_OPEN, restore, is_complete])
    run(
        client.command(op.SET_TRAIL, bytes(16), 9_999),
        client.command(op.TRIM_TRAIL, bytes(16), 1),
        client.command(op.RETAIN, b"a", 1_000, False),
        client.command(op.PUT, b"a", b"1", None),
        client.command(op.APPEND, b"a", b"2"),
        client.command(op.APPEND_IF, b"a", b"3", None),
        client.command(op.INCR, b"a", 1),
        client.command(op.INCR_EXPIRING, b"a", 0, 50),
        client.command(op.INCR_CAPPED, b"a", 0, 0, 50),
        client.command(op.OVERWRITE, b"a", b"124", None, None),
        client.command(op.CAS, b"a", b"124", b"x"),
        client.command(op.EXPIRE_IF, b"a", None, 50),
        client.command(op.DELETE, b"a"),
        client.command(op.PUT_EXPIRING, b"b", b"v", None, 50, 0),
        [op.SET, 0, b"c", b"v", 0, 0],
        [op.WRITE_RUN, [[0, b"d", None, action, b"v", 50, 0] for action in (STORE, EXTEND, SET_TTL, REMOVE)]],
        client.command(op.OPERATE, b"list", encode_operations([[LIST_PUSH, 0, b"v"]])),
    )
    run(client.command(op.DELETE_IF, b"c", replica.machine.reads.get(replica.engine, 0, b"c").version))
    one, two, three = (make_txid(10, bytes([number]) * 8) for number in range(3))
    parts = [[0, [], [[b"t1", b"v"], [b"t2", [b"v", 900, 0]], [b"r", None]]]]
    run([op.TXN_COMMIT, one, parts])
    run([op.TXN_PREPARE, two, 7, 1, parts], [op.TXN_DECIDE, two, True, [0]])
    run([op.TXN_VOTE, three, 7, 1, [0], parts], [op.TXN_DECIDE, three, True, [0]])
    replica.tick(100)
    run([op.PURGE, 0, 10], [op.SET, 0, b"few", b"v", 0, 0])
    run(*([op.SET, 0, b"m%d" % number, b"v", 0, 0] for number in range(100)))
    run(client.command(op.DELETE_SLICE, b"m", b"", None, 100, shard=0))
    run(client.command(op.CLEAR, b"few", b"", shard=0), client.command(op.CLEAR, b"t", b"", shard=0))

    groups = dict.fromkeys((1, 2), tuple(ADDRESSES))
    run(config_command(ShardMap(2, (2,), groups)), [op.EXPORT_LIST, 0, 2, 2, 1])
    run([op.EXPORT_ASK, 0, 2, 2, 1, replica.index, replica.index], [op.EXPORT_RELEASE, 0, 2, 2])
    run(config_command(ShardMap(3, (1,), groups)), [op.IMPORT_START, 0, 3, 1, 2, 7])
    run([op.IMPORT_CHUNK, 0, 3, 1, 7, 0, [[b"ka", bytes(9) + b"v"]], None, 7])
    assert applied >= KvMachine(1).writes.handlers.keys(), "a new write command needs a line in this workload"
    return writers


interpreted = pytest.mark.skipif(not inspect.isfunction(Keyspace.put), reason="compiled code has no stack frames")


@interpreted
def test_only_the_keyspace_writes_value_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    changes = (
        "put",
        "delete_rows",
        "set_ttl",
        "put_collection",
        "remove",
        "delete",
        "commit",
        "purge",
        "clear",
        "fill",
        "refill",
        "cancel_restore",
    )
    assert value_row_writers(monkeypatch) == {f"keys.keyspace.{change}" for change in changes} | WHOLE_SHARDS


@interpreted
@pytest.mark.parametrize("method", ["put", "delete", "delete_range"])
def test_the_runtime_check_finds_a_planted_write(monkeypatch: pytest.MonkeyPatch, method: str) -> None:
    execute = Writes.execute

    def planted(self: Writes, view: Overlay, shard: Any, command: ShardWrite) -> Any:
        row_key = shard.prefix + b"kz"
        arguments = {"put": [bytes(9)], "delete": [], "delete_range": [prefix_end(row_key)]}
        getattr(view, method)(row_key, *arguments[method])
        return execute(self, view, shard, command)

    monkeypatch.setattr(Writes, "execute", planted)
    assert f"{__name__}.planted" in value_row_writers(monkeypatch)
