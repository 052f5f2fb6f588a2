"""Programs, data and backups of releases since 0.2.0 work with this one. test_exchange.py mixes their daemons."""

from __future__ import annotations

import os
import pkgutil
import re
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

import raftkv
from raftkv.protocol.levels import PRESENT
from tests.compatibility.logs import read_logs, replay
from tests.compatibility.new_calls import check_new_calls
from tests.compatibility.old_release import COMMITS, LEVELS, ROOT, old_command, old_environment, old_source, release_of
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until


def releases_since(first: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("version", [version for version in COMMITS if LEVELS[version] >= LEVELS[first]])


each_release = releases_since("0.2.0")

MAIN = "import runpy; runpy.run_module({!r}, run_name='__main__')"
IMPORT_PATHS = "for name, module in raftkv._MODULES.items(): print(f'raftkv.{module}:{name}')"
STATES = """
from tests.machines.streams import state_digest

print(*(state_digest(seed, level={level}) for seed in range(100, 115)), sep="\\n")
"""
CLIENT = """
import sys
from raftkv.client.sync import SyncRaftKV

keys = [b"spread%d" % number for number in range(20)]
with SyncRaftKV(sys.argv[1:], timeout_s=60) as kv:
    winner, loser = kv.transaction().begin(), kv.transaction().begin()
    for txn in (winner, loser):
        txn.get(keys[0])
        for key in keys:
            txn.put(key, txn.txid)
    for txn in (winner, loser):
        try:
            txn.commit()
        except Exception as error:
            print(type(error).__name__)
        print(kv.txn_status(txn.txid), kv.resolve_txn(txn.txid))
    print(all(kv.get(key).value == winner.txid for key in keys))
    kv.run_transaction(lambda txn: [txn.delete(key) for key in keys])
"""
"""Two conflicting transactions over all groups, and what their client learns of them."""


@cache
def printed(version: str | None, program: str) -> list[str]:
    """Return the lines that the program prints with the package of an earlier release, or with today's."""
    environment = old_environment(version) if version else dict(os.environ)
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, [environment.get("PYTHONPATH"), str(ROOT)]))
    command = [sys.executable, "-c", f"import raftkv\nprint(raftkv.__path__[0])\n{program}"]
    package, *lines = subprocess.check_output(command, env=environment, cwd=ROOT, text=True).splitlines()
    assert Path(package).parent == (old_source(version) if version else ROOT)
    return lines


def printed_by_both(version: str, program: str) -> tuple[list[str], list[str]]:
    return printed(version, program), printed(None, program)


@pytest.mark.xdist_group("interface")  # one process runs today's program once
@each_release
def test_every_function_argument_command_option_and_exit_code_is_still_there(version: str) -> None:
    old, new = printed_by_both(version, MAIN.format("tests.compatibility.interface"))
    assert len(old) > 1000
    assert set(old) - set(new) == set()


@releases_since("0.3.0")
def test_public_names_can_be_imported_from_the_modules_that_defined_them(version: str) -> None:
    paths = printed(version, IMPORT_PATHS)
    assert len(paths) > 80
    for path in paths:
        assert pkgutil.resolve_name(path) is getattr(raftkv, path.partition(":")[2]), path


@releases_since("0.4.0")
def test_its_log_entries_have_the_same_results_and_change_the_same_rows(version: str) -> None:
    logs = read_logs(version)
    assert len(logs) > 100
    for log in logs:
        for number, (found, expected) in enumerate(zip(replay(log), log.effects, strict=True), 1):
            assert found == expected, f"entry {number} of {log.origin}: {log.entries[number - 1]}"


@each_release
def test_streams_of_commands_leave_the_same_rows_at_its_level(version: str) -> None:
    old, new = printed_by_both(version, STATES.format(level=LEVELS[version]))
    assert old == new and len(set(old)) == 15


@pytest.mark.xdist_group("user stream")  # one process runs today's program once
@releases_since("0.3.0")
def test_changes_of_users_leave_the_same_rows(version: str) -> None:
    old, new = printed_by_both(version, MAIN.format("tests.compatibility.user_stream"))
    assert old == new and len(set(old)) == 5


def typed(cluster: Cluster, *words: str, release: str | None = None, stdin: bytes = b"") -> bytes:
    """Run a command of an earlier `release`, or of this one, and return its output.

    `upgrade` and `auth on` first probe every daemon for a fixed time. They are repeated if a busy machine exceeds it.
    """
    environment = old_environment(release) if release else dict(os.environ)
    environment["RAFTKV_CONTROLLERS"] = ",".join(cluster.controller_addresses)
    command = old_command(*words, "--timeout", "60")

    def attempt() -> subprocess.CompletedProcess[bytes] | None:
        ran = subprocess.run(command, env=environment, input=stdin, capture_output=True, check=False)
        assert not ran.returncode or re.search(b"is silent|can't check the cluster key", ran.stderr), ran.stderr
        return None if ran.returncode else ran

    return wait_until(attempt).stdout


def check_clients_of_all_releases(controllers: Sequence[str]) -> None:
    for release in COMMITS:
        client = [sys.executable, "-c", CLIENT, *controllers]
        said = subprocess.check_output(client, env=old_environment(release), text=True)
        assert said.splitlines() == ["committed committed", "Conflict", "aborted aborted", "True"], release


def switch(cluster: Cluster, before: str | None, after: str | None, ends: Sequence[str]) -> None:
    """End each daemon in the given way, and start it with another release. None stands for this one."""
    for process, end in zip(cluster.processes, ends, strict=True):
        assert release_of(process.pid) == before
        getattr(process, end)()
        process.start(environment=old_environment(after) if after else None)
        process.wait_ready()
        assert release_of(process.pid) == after


@each_release
def test_its_data_backups_and_exports_open_and_its_clients_work(version: str, tmp_path: Path) -> None:
    script = b'put a 1\nput "b\\tc" "\\x00\\xff"\nput e ""\nbegin\nput t1 x\nput t2 y\nput t3 z\ncommit\ndelete t2\n'
    backups, export = str(tmp_path / "backups"), tmp_path / "export"
    first = Cluster(tmp_path / "first", groups=2, replicas=1, controllers=1, coordinators=1)
    with running(first, environment=old_environment(version)):
        check_new_calls(first, level=LEVELS[version])
        assert first.kv("get", "absent").code == 4
        assert not any("malformed" in process.log() for process in first.processes), "a one-shot hello was refused"
        typed(first, "kv", release=version, stdin=script)
        pairs = typed(first, "kv", "scan", release=version)
        assert len(pairs.splitlines()) == 5
        typed(first, "ctl", "backup", backups, release=version)
        export.write_bytes(typed(first, "kv", "export", "--format", "jsonl", release=version))
        switch(first, version, None, ("terminate", "kill") * 2)
        assert typed(first, "kv", "scan") == pairs
        typed(first, "kv", release=version, stdin=script)
        assert typed(first, "kv", "scan", release=version) == pairs
        typed(first, "ctl", "backup", backups, "--keep", "2")
        check_new_calls(first, level=LEVELS[version])
        switch(first, None, version, ("kill", "terminate") * 2)
        assert typed(first, "kv", "scan", release=version) == pairs
        switch(first, version, None, ("kill", "terminate") * 2)
        assert {process.status()["level"] for process in first.processes} == {LEVELS[version]}
        typed(first, "ctl", "upgrade")
        reports = [process.status() for process in first.processes]
        assert {(report["level"], report.get("level_waits_for")) for report in reports} == {(PRESENT.highest, None)}
        check_clients_of_all_releases(first.controller_addresses)
        assert typed(first, "kv", "scan", release=version) == pairs
    oldest = min(Path(backups).glob("backup-*.json"))
    with running(Cluster(tmp_path / "second", replicas=1, controllers=1)) as second:
        typed(second, "ctl", "restore", str(oldest))
        assert typed(second, "kv", "scan") == pairs
        typed(second, "kv", "delete", "a", "e")
        typed(second, "kv", "import", str(export))
        assert typed(second, "kv", "scan") == pairs
