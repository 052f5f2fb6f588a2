"""Programs, data and backups of releases since 0.2.0 work with this one. test_exchange.py mixes their daemons."""

from __future__ import annotations

import os
import pkgutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

import raftkv
from raftkv.protocol.levels import PRESENT
from tests.compatibility.logs import read_logs, replay
from tests.compatibility.new_calls import check_new_calls
from tests.compatibility.old_release import LEVELS, ROOT, old_environment, old_source
from tests.compatibility.releases import (
    check_clients_of_all_releases,
    each_release,
    releases_since,
    switch,
    typed,
)
from tests.system.cluster import Cluster, running

MAIN = "import runpy; runpy.run_module({!r}, run_name='__main__')"
IMPORT_PATHS = "for name, module in raftkv._MODULES.items(): print(f'raftkv.{module}:{name}')"
STATES = """
from tests.machines.streams import state_digest

print(*(state_digest(seed, level={level}) for seed in range(100, 115)), sep="\\n")
"""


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
