"""Explicit locks of `SyncRaftKV` last as long as their transaction, whatever the program does between two calls."""

from __future__ import annotations

import gc
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftkv.client.sync import SyncRaftKV
from raftkv.machines.group.locks import LOCK_MS
from raftkv.protocol.errors import Locked
from tests.system.cluster import Cluster
from tests.system.test_blocking_locks import is_idle
from tests.waiting import HANG_S, wait_until

LONGER_S = LOCK_MS / 1000 + 2


@pytest.mark.long
def test_a_program_may_think_for_as_long_as_it_wants(shared_cluster: Cluster) -> None:
    with shared_cluster.client() as kv, shared_cluster.client(timeout_s=3) as other:
        kv.put(b"job", b"0")

        def body(txn: object) -> None:
            found = txn.get(b"job", for_update=True)  # type: ignore[attr-defined]
            time.sleep(LONGER_S)
            with pytest.raises(Locked):
                other.put(b"job", b"other")
            txn.put(b"job", found.value + b"1")  # type: ignore[attr-defined]

        kv.run_transaction(body)
        assert kv.get(b"job").value == b"01"  # type: ignore[union-attr]
        wait_until(lambda: is_idle(kv))
        kv.put(b"job", b"free")


def test_a_transaction_that_nobody_can_end_lets_go(shared_cluster: Cluster) -> None:
    with shared_cluster.client() as kv, shared_cluster.client() as other:
        txn = kv.transaction().begin()
        txn.lock(b"forgotten")
        assert not is_idle(kv)
        del txn
        gc.collect()  # the traceback of a retried request may refer to it
        wait_until(lambda: is_idle(kv))
        other.put(b"forgotten", b"1")  # once the group has heard nothing for a while


def test_a_closed_client_has_no_thread(shared_cluster: Cluster) -> None:
    kv = SyncRaftKV(shared_cluster.controller_addresses)
    txn = kv.transaction().begin()
    txn.lock(b"closed")
    kv.close()
    wait_until(lambda: is_idle(kv))


def test_a_program_ends_with_a_lock_in_hand(shared_cluster: Cluster, tmp_path: Path) -> None:
    program = f"""
from raftkv.client.sync import SyncRaftKV
kv = SyncRaftKV({list(shared_cluster.controller_addresses)!r})
txn = kv.transaction().begin()
txn.lock(b"in hand")
print("locked")
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "locked\n", "")
