"""Gives an earlier release the module paths and names that today's tests use.

Some test code runs under an earlier release's package, to record or compare what that release does. It is written with
today's names, like all other tests. `python -m tests.compatibility.renames MODULE [ARG…]` adds those names to the
imported release, and runs MODULE. Add a name here only if such code needs it.
"""

from __future__ import annotations

import runpy
import sys
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any

MOVED = {
    "raftkv.cli.tools.catalogue": "raftkv.cli.catalogue",
    "raftkv.cli.tools.local.state": "raftkv.cli.local.state",
    "raftkv.client.blocking.clients": "raftkv.client.sync",
    "raftkv.machines.controller.machine": "raftkv.machines.controller",
    "raftkv.machines.shardkv.machine": "raftkv.machines.kv",
    "raftkv.machines.versioned": "raftkv.machines.leveled",
    "raftkv.protocol.cluster_versions": "raftkv.protocol.levels",
    "raftkv.redis.table": "raftkv.daemons.redis.table",
}
"""Today's modules, and their paths up to release 0.6.0. Only `from MODULE import NAME` finds them."""


def add_current_names() -> None:
    """Add today's names to the imported release, unless it has them."""
    if find_spec("raftkv.protocol.cluster_versions"):
        return
    for current, former in MOVED.items():
        alias = sys.modules[current] = ModuleType(current)
        alias.__getattr__ = partial(_attribute_of, former)  # lazily, because the first releases lack some modules
    if find_spec("raftkv.machines.leveled"):
        machine = import_module("raftkv.machines.leveled").Leveled
        machine.cluster_version = property(lambda self: self.level)
        machine.set_cluster_version = lambda self, cluster_version: self.set_level(cluster_version)
    kinds = import_module("raftkv.raft.entry").EntryKind
    if hasattr(kinds, "HALT"):
        kinds.WRITE_BARRIER = kinds.HALT


def _attribute_of(module: str, name: str) -> Any:
    if name.startswith("__"):  # tools ask every module for its `__file__`, for example
        raise AttributeError(name)
    return getattr(import_module(module), name)


if __name__ == "__main__":
    add_current_names()
    runpy.run_module(sys.argv.pop(1), run_name="__main__", alter_sys=True)
