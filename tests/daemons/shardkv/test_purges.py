"""Expired keys are purged on time in an idle group: a real replica in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

from raftkv.daemons.shardkv import purges
from raftkv.daemons.shardkv.purges import Purges
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.raft.entry import EntryKind
from tests.daemons.rig import CLIENT, Rig
from tests.virtual import run_virtual
from tests.wire import PUT, PUT_EXPIRING


async def start_leader() -> tuple[Rig, KvMachine, Purges]:
    rig = await (await Rig().start()).lead()
    machine = rig.replica.machine
    assert isinstance(machine, KvMachine)
    watched = Purges(rig.replica, machine)
    rig.replica.listener.applied = watched.applied
    return rig, machine, watched


def expiring(rig: Rig, seq: int, key: bytes, ttl_ms: int) -> None:
    rig.submit_raw([PUT_EXPIRING, 0, CLIENT, seq, seq, 1 << 50, key, b"v", None, ttl_ms, 0], seq)


def test_an_expired_key_is_purged_without_other_writes() -> None:
    async def scenario() -> None:
        rig, machine, _ = await start_leader()
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        expiring(rig, 1, b"k", 100)
        await rig.until(lambda: rig.answers)
        assert machine.reads.get(rig.store.engine, 0, b"k").value == b"v"
        await rig.until(lambda: machine.reads.get(rig.store.engine, 0, b"k").value is None)
        assert 0.1 <= loop.time() - began_s < 0.1 + purges.GAP_S
        await rig.until(lambda: machine.keyspace.expiry.next_due() is None)
        last = rig.replica.raft.last_index
        await asyncio.sleep(0.1)
        assert rig.replica.raft.last_index == last, "nothing expires any more, and nothing is logged"

    run_virtual(scenario())


def test_a_thousand_keys_share_a_few_entries() -> None:
    async def scenario() -> None:
        rig, machine, _ = await start_leader()
        for seq in range(1, 1_001):
            expiring(rig, seq, b"%d" % seq, 20 + seq % 50)
        await rig.until(lambda: len(rig.answers) == 1_000)
        last = rig.replica.raft.last_index
        await rig.until(lambda: machine.keyspace.expiry.next_due() is None)
        assert rig.replica.raft.last_index - last <= 12
        assert not any(key[15:16] in (b"k", b"e") for key, _ in rig.store.engine.scan(b"s", b"t"))

    run_virtual(scenario())


def test_the_leader_logs_ticks_while_a_key_has_an_expiry(monkeypatch: Any) -> None:
    monkeypatch.setattr(purges, "TICK_S", 0.02)

    async def scenario() -> None:
        rig, _, watched = await start_leader()
        expiring(rig, 1, b"k", 60_000)
        await rig.until(lambda: rig.answers)
        last = rig.replica.raft.last_index
        await rig.until(lambda: rig.replica.raft.last_index >= last + 3)
        assert rig.replica.raft.state.log.entry_at(last + 2).kind == EntryKind.TICK
        watched.close()
        last = rig.replica.raft.last_index
        await asyncio.sleep(0.06)
        assert rig.replica.raft.last_index == last
        rig.submit_raw([PUT, 0, CLIENT, 2, 2, 1 << 50, b"k", b"v", None], 2)
        await rig.until(lambda: len(rig.answers) == 2)

    run_virtual(scenario())
