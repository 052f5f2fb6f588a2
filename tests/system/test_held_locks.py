"""Explicit locks of `SyncRaftKV` last as long as their transaction, whatever the program does between two calls."""

from __future__ import annotations

import asyncio
import gc
import os
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.machines.shardkv.transactions.locks import LOCK_MS
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Locked
from raftkv.protocol.frames import encode_body
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.transport.channel import Channel
from tests.client.threads import is_idle
from tests.system.cluster import Cluster
from tests.waiting import HANG_S, wait_until
from tests.wire import PUT

LONGER_S = LOCK_MS / 1000 + 2


def put_once(cluster: Cluster, key: bytes) -> None:
    """Send one attempt of a put. The SDK would retry until its timeout, and a slow last reply would hide `Locked`."""
    with cluster.admin() as admin:
        shard_map = admin.query()
    shard = shard_of(key, shard_map.shards)
    leader = cluster.leader(shard_map.owner(shard))
    now_ms = leader.status()["map_time_ms"]
    command = encode_body([PUT, shard, os.urandom(ID_BYTES), 1, 1, now_ms, key, b"other", None])

    async def put() -> None:
        with closing(await Channel.open(leader.address, Hello.of_client(), timeout_s=HANG_S)) as channel:
            await channel.request(Verb.WRITE, [shard_map.num, command], timeout_s=HANG_S)

    asyncio.run(put())


@pytest.mark.long
def test_a_program_may_think_for_as_long_as_it_wants(shared_cluster: Cluster) -> None:
    with shared_cluster.client() as kv:
        kv.put(b"job", b"0")

        def body(txn: object) -> None:
            found = txn.get(b"job", for_update=True)  # type: ignore[attr-defined]
            time.sleep(LONGER_S)
            with pytest.raises(Locked):
                put_once(shared_cluster, b"job")
            txn.put(b"job", found.value + b"1")  # type: ignore[attr-defined]

        kv.run_transaction(body)
        assert kv.get(b"job").value == b"01"  # type: ignore[union-attr]
        wait_until(lambda: is_idle(kv))
        put_once(shared_cluster, b"job")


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
from raftkv.client.blocking.clients import SyncRaftKV
kv = SyncRaftKV({list(shared_cluster.controller_addresses)!r})
txn = kv.transaction().begin()
txn.lock(b"in hand")
print("locked")
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=HANG_S, check=False)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "locked\n", "")
