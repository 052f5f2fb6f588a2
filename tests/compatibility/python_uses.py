"""The modules that define the oldest public names."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from typing import Any

PUBLIC: dict[str, tuple[str, ...]] = {
    "raftkv": ("__version__",),
    "raftkv.client.kv": ("RaftKV", "Value", "ExpiringValue"),
    "raftkv.client.sync": ("SyncRaftKV", "SyncControllers"),
    "raftkv.client.controllers": ("Controllers", "Status"),
    "raftkv.client.transactions": ("Transaction", "TxnPhase"),
    "raftkv.client.sync_transactions": ("SyncTransaction",),
    "raftkv.client.attempts": ("Attempts",),
    "raftkv.client.txn_status": ("TxnStatus",),
    "raftkv.machines.shard_map": ("ShardMap",),
    "raftkv.machines.slots": ("shard_of",),
    "raftkv.protocol.errors": (),
    "raftkv.protocol.tls": ("client_context", "BadTls"),
}
"""The names of each module that are for users; () stands for all of its classes. docs/using/python.md says the same."""


def public_names() -> Iterator[tuple[str, str, Any]]:
    """(module, name, what it is)."""
    for module_name, names in PUBLIC.items():
        module = import_module(module_name)
        for name in names or [n for n, found in vars(module).items() if is_class_of(found, module_name)]:
            yield module_name, name, getattr(module, name)


def is_class_of(found: Any, module: str) -> bool:
    return isinstance(found, type) and found.__module__ == module
