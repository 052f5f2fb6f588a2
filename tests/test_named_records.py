"""The write, read and transaction paths unpack their records, or index them with named constants."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1] / "raftkv"
PATHS = (
    "cli/quick",
    *(f"client/{name}" for name in ("batches", "kv", "rpc/*", "txn/*", "values", "writes")),
    *("client/blocking/shortcut", "client/blocking/transactions", "client/ranges/scan"),
    *(f"protocol/{name}" for name in ("errors", "frames", "messages", "raft_codec", "replies/transactions")),
    *(f"protocol/transport/{name}" for name in ("channel", "connection", "peer_link")),
    *(f"daemons/server/{name}" for name in ("access/checks", "client_connection", "relay")),
    *(f"daemons/{name}/**/*" for name in ("coordinator", "replica", "shardkv")),
    "redis/execution/**/*",
    *(f"machines/{name}" for name in ("coordinator", "machine", "records", "results", "sessions")),
    "machines/shardkv/**/*",
    *("raft/*", "storage/engine", "storage/wal/log"),
)
RECORD = re.compile(r"\b(answer|body|fields|frame|item|message|operation|pair|part|record|reply|result|row)$")
SEQUENCE = re.compile(r"\b(args|self.request|history)$")
"""Redis arguments and the membership history may be indexed anywhere; other sequences only at their ends."""


def literal_index(node: ast.AST) -> int | None:
    if isinstance(node, ast.Subscript) and re.fullmatch(r"-?\d+", index := ast.unparse(node.slice)):
        return int(index)
    return None


def bare_indexes(source: str) -> list[str]:
    """Return the expressions that look like a record with a number as its index."""
    found = []
    for node in ast.walk(ast.parse(source)):
        index = literal_index(node)
        if index is None or SEQUENCE.search(indexed := ast.unparse(node.value)):
            continue
        if index not in (0, -1) or RECORD.search(indexed) or literal_index(node.value) is not None:
            found.append(ast.unparse(node))
    return found


@pytest.mark.parametrize("expression", ["writing[3]", "result[0]", "self.frame[-1]", "pending[0][0]"])
def test_a_bare_index_is_found(expression: str) -> None:
    assert bare_indexes(f"{expression}, keys[0], entries[-1], result[CODE], args[2]") == [expression]


@pytest.mark.parametrize("pattern", PATHS)
def test_no_record_is_indexed_by_a_bare_number(pattern: str) -> None:
    found = {path.name: bare_indexes(path.read_text(encoding="utf-8")) for path in ROOT.glob(f"{pattern}.py")}
    assert found
    assert {name: expressions for name, expressions in found.items() if expressions} == {}
