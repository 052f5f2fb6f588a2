"""Programs, data and backups of release 0.2.0 (level 1) work with today's. test_exchange.py mixes their daemons."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from raftkv.protocol.levels import PRESENT
from tests.compatibility.new_calls import check_new_calls
from tests.compatibility.old_release import COMMITS, ROOT, old_command, old_environment
from tests.system.cluster import Cluster, running

VERSION = "0.2.0"
INTERFACE = """
from raftkv.cli import catalogue, exit_codes
from raftkv.daemons.redis.table import SPECS
from tests.compatibility import command_uses, python_uses

rows = [row for program in catalogue.programs() for row in program.all()]
print(*python_uses.all_uses(), *(use for row in rows for use in command_uses._uses_of_row(row)), sep="\\n")
print(*(f"exit {code.name} {code.value}" for code in exit_codes.ExitCode), *(spec.name for spec in SPECS), sep="\\n")
"""
STATES = """
from tests.machines.streams import state_digest

print(*(state_digest(seed, level=1) for seed in range(100, 115)), sep="\\n")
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


def printed_by_both(program: str) -> tuple[list[str], list[str]]:
    """Return the lines that a program prints with the old package, and with today's."""
    environment = old_environment(VERSION)
    environment["PYTHONPATH"] += os.pathsep + str(ROOT)
    old, new = (
        subprocess.check_output([sys.executable, "-c", program], env=each, cwd=ROOT, text=True).splitlines()
        for each in (environment, None)
    )
    return old, new


def test_every_function_argument_command_option_and_exit_code_is_still_there() -> None:
    old, new = printed_by_both(INTERFACE)
    assert len(old) > 1000
    assert set(old) - set(new) == set()


def test_streams_of_commands_leave_the_same_rows_at_level_1() -> None:
    old, new = printed_by_both(STATES)
    assert old == new and len(set(old)) == 15


def typed(cluster: Cluster, *words: str, is_old: bool, stdin: bytes = b"") -> bytes:
    environment = old_environment(VERSION) if is_old else dict(os.environ)
    environment["RAFTKV_CONTROLLERS"] = ",".join(cluster.controller_addresses)
    return subprocess.check_output(old_command(*words, "--timeout", "60"), env=environment, input=stdin)


def test_its_data_backups_and_exports_open_and_its_clients_work(tmp_path: Path) -> None:
    script = b'put a 1\nput "b\\tc" "\\x00\\xff"\nput e ""\nbegin\nput t1 x\nput t2 y\nput t3 z\ncommit\ndelete t2\n'
    backups, export = str(tmp_path / "backups"), tmp_path / "export"
    first = Cluster(tmp_path / "first", groups=2, replicas=1, controllers=1, coordinators=1)
    with running(first, environment=old_environment(VERSION)):
        check_new_calls(first, level=1)
        typed(first, "kv", is_old=True, stdin=script)
        pairs = typed(first, "kv", "scan", is_old=True)
        assert len(pairs.splitlines()) == 5
        typed(first, "ctl", "backup", backups, is_old=True)
        export.write_bytes(typed(first, "kv", "export", "--format", "jsonl", is_old=True))
        for process, end in zip(first.processes, ("terminate", "kill") * 2, strict=True):
            getattr(process, end)()
            process.start()
            process.wait_ready()
        assert typed(first, "kv", "scan", is_old=False) == pairs
        typed(first, "kv", is_old=True, stdin=script)
        assert typed(first, "kv", "scan", is_old=True) == pairs
        typed(first, "ctl", "backup", backups, "--keep", "2", is_old=False)
        check_new_calls(first, level=1)
        assert {process.status()["level"] for process in first.processes} == {1}
        typed(first, "ctl", "upgrade", is_old=False)
        reports = [process.status() for process in first.processes]
        assert {(report["level"], report.get("level_waits_for")) for report in reports} == {(PRESENT.highest, None)}
        for version in COMMITS:
            client = [sys.executable, "-c", CLIENT, *first.controller_addresses]
            said = subprocess.check_output(client, env=old_environment(version), text=True)
            assert said.splitlines() == ["committed committed", "Conflict", "aborted aborted", "True"], version
        assert typed(first, "kv", "scan", is_old=True) == pairs
    oldest = min(Path(backups).glob("backup-*.json"))
    with running(Cluster(tmp_path / "second", replicas=1, controllers=1)) as second:
        typed(second, "ctl", "restore", str(oldest), is_old=False)
        assert typed(second, "kv", "scan", is_old=False) == pairs
        typed(second, "kv", "delete", "a", "e", is_old=False)
        typed(second, "kv", "import", str(export), is_old=False)
        assert typed(second, "kv", "scan", is_old=False) == pairs
