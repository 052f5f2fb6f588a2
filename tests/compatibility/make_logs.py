"""`python -m tests.compatibility.make_logs VERSION` writes data/logs-VERSION.xz, for release 0.4.0 or later.

It checks the release out, runs its own tests of the state machines, and collects the entries that they apply. Of these
logs it keeps each that reaches a line of the machines, or a command at a cluster version, that no smaller one reaches.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import msgpack
import pytest

import raftkv
from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.versioned import UnknownCommand
from raftkv.raft.entry import Entry
from tests.compatibility.logs import Log, path_of, replay, write_logs
from tests.compatibility.old_release import COMMITS, ROOT, old_module_command

TESTS = ["tests/machines", "tests/backup/test_collections.py"]
RANDOM_TESTS = "world or test_levels or test_cluster_versions or malformed or test_determinism"
SELECTION = ["-m", "not (release or hypothesis)", "-k", f"not ({RANDOM_TESTS})"]
"""Without the random tests, whose logs are large."""
ENTRIES_MAX = 300
BYTES_MAX = 100_000


def collect() -> list[Log]:
    logs: dict[object, Log] = {}

    def record(kind: type, role: str) -> None:
        apply = kind.apply

        def recording(machine, view, entry, commands=None):
            origin = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
            log = logs.setdefault(machine, Log(origin, role, getattr(machine, "gid", 0), [], []))
            if len(log.entries) < ENTRIES_MAX:
                log.entries.append((machine.cluster_version, bytes(entry.encoded)))
            return apply(machine, view, entry, commands)

        patch.setattr(kind, "apply", recording)

    with pytest.MonkeyPatch.context() as patch:
        record(KvMachine, "shardkv")
        record(ShardMapMachine, "controller")
        record(CoordinatorMachine, "coordinator")
        assert pytest.main([*TESTS, *SELECTION]) == 0
    return list(logs.values())


def size_bytes(log: Log) -> int:
    return sum(len(encoded) for _, encoded in log.entries)


def replay_traced(log: Log) -> set[tuple]:
    """Fill in the log's effects, and return what it covers."""
    covered = set()

    def trace(frame, event, argument):
        if "/raftkv/machines/" in frame.f_code.co_filename:
            covered.add((frame.f_code.co_filename, frame.f_lineno))
            return trace

    sys.settrace(trace)
    try:
        log.effects.extend(replay(log))
    except UnknownCommand:
        return set()
    finally:
        sys.settrace(None)
    for cluster_version, encoded in log.entries:
        with suppress(ValueError, TypeError):  # the data is not an array
            commands = msgpack.unpackb(Entry.decode(encoded).data)
            covered |= {
                (log.role, cluster_version, repr(command[:1])) for command in commands if isinstance(command, list)
            }
    return covered


def record_in_checkout(path: Path) -> None:
    assert Path(raftkv.__file__).is_relative_to(Path.cwd())
    kept, covered = [], set()
    distinct = {(log.role, log.gid, *log.entries): log for log in collect() if size_bytes(log) <= BYTES_MAX}
    for log in sorted(distinct.values(), key=size_bytes):
        if new := replay_traced(log) - covered:
            kept.append(log)
            covered |= new
    write_logs(path, kept)
    print(f"kept {len(kept)} of {len(distinct)} logs, with {sum(len(log.entries) for log in kept)} entries")


def record_release(version: str) -> None:
    with tempfile.TemporaryDirectory() as checkout:
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", COMMITS[version]])
        subprocess.run(["tar", "-xC", checkout], input=archive, check=True)
        for name in ("logs.py", "make_logs.py", "old_release.py", "archives.py", "renames.py"):
            shutil.copy(Path(__file__).with_name(name), Path(checkout, "tests", "compatibility"))
        command = old_module_command("tests.compatibility.make_logs", "--record", str(path_of(version)))
        subprocess.run(command, cwd=checkout, env={**os.environ, "PYTHONPATH": checkout}, check=True)


if __name__ == "__main__":
    if sys.argv[1] == "--record":
        record_in_checkout(Path(sys.argv[2]))
    else:
        record_release(sys.argv[1])
