"""Programs, data and backups of releases since 0.2.0 work with this one. test_exchange.py mixes their daemons."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.protocol.levels import PRESENT
from tests.compatibility.new_calls import check_new_calls
from tests.compatibility.old_release import COMMITS, LEVELS, ROOT, old_command, old_environment
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

each_release = pytest.mark.parametrize("version", [version for version in COMMITS if LEVELS[version]])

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


def printed_by_both(version: str, *arguments: str) -> tuple[list[str], list[str]]:
    """Return the lines that `python ARGUMENTS` prints with the old package, and with today's."""
    environment = old_environment(version)
    environment["PYTHONPATH"] += os.pathsep + str(ROOT)
    old, new = (
        subprocess.check_output([sys.executable, *arguments], env=each, cwd=ROOT, text=True).splitlines()
        for each in (environment, None)
    )
    return old, new


@each_release
def test_every_function_argument_command_option_and_exit_code_is_still_there(version: str) -> None:
    old, new = printed_by_both(version, "-m", "tests.compatibility.interface")
    assert len(old) > 1000
    assert set(old) - set(new) == set()


@each_release
def test_streams_of_commands_leave_the_same_rows_at_its_level(version: str) -> None:
    old, new = printed_by_both(version, "-c", STATES.format(level=LEVELS[version]))
    assert old == new and len(set(old)) == 15


def test_changes_of_users_leave_the_same_rows() -> None:
    old, new = printed_by_both("0.3.0", "-m", "tests.compatibility.user_stream")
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
        for process, end in zip(first.processes, ("terminate", "kill") * 2, strict=True):
            getattr(process, end)()
            process.start()
            process.wait_ready()
        assert typed(first, "kv", "scan") == pairs
        typed(first, "kv", release=version, stdin=script)
        assert typed(first, "kv", "scan", release=version) == pairs
        typed(first, "ctl", "backup", backups, "--keep", "2")
        check_new_calls(first, level=LEVELS[version])
        assert {process.status()["level"] for process in first.processes} == {LEVELS[version]}
        typed(first, "ctl", "upgrade")
        reports = [process.status() for process in first.processes]
        assert {(report["level"], report.get("level_waits_for")) for report in reports} == {(PRESENT.highest, None)}
        for release in COMMITS:
            client = [sys.executable, "-c", CLIENT, *first.controller_addresses]
            said = subprocess.check_output(client, env=old_environment(release), text=True)
            assert said.splitlines() == ["committed committed", "Conflict", "aborted aborted", "True"], release
        assert typed(first, "kv", "scan", release=version) == pairs
    oldest = min(Path(backups).glob("backup-*.json"))
    with running(Cluster(tmp_path / "second", replicas=1, controllers=1)) as second:
        typed(second, "ctl", "restore", str(oldest))
        assert typed(second, "kv", "scan") == pairs
        typed(second, "kv", "delete", "a", "e")
        typed(second, "kv", "import", str(export))
        assert typed(second, "kv", "scan") == pairs
