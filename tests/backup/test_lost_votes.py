"""Group 2 of a simulated cluster is lost with its votes, which are salvaged from one of its disks."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress

import pytest

from raftkv.backup import lost_votes
from raftkv.backup.contents import Contents
from raftkv.backup.outcomes import ask_outcomes
from raftkv.backup.requests import BackupClient
from raftkv.cli.ctl.endangered_transactions import find_endangered
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.machines.shardkv.transactions.participants import NO
from raftkv.machines.slots import shard_of
from raftkv.protocol.replies.transactions import State
from raftkv.salvage.copies import Workspace
from raftkv.salvage.findings import examine
from raftkv.salvage.sources import Source
from raftkv.sim.salvage.images import Image
from raftkv.storage.memory import MemoryEngine
from tests.daemons.coordinator.rig import TxnClient, TxnRig
from tests.wire import TXN_DECIDE

pytestmark = pytest.mark.long
SEEDS = range(int(os.environ.get("SALVAGE_SEEDS", "0")) + 1)
COMMITTED, ABORTED = [b"new"] * 3, [None] * 3


class Interrupted(BackupClient):
    """Stops once the first shard has committed."""

    async def state_after(self, command):
        state = await super().state_after(command)
        if isinstance(command, TxnDecide):
            raise InterruptedError
        return state


def recover(seed=0, *, refuses=0, is_applied=False, is_moving=False, runs=(BackupClient,)):
    """Return a transaction's value in each of three groups after the recovery. Group `refuses` has voted no."""
    with TxnRig(seed, groups=3, servers=1) as rig:
        client, keys = TxnClient(rig), rig.keys(3)
        admin, txid, shards = client.clerk.controllers, client.txid(), [shard_of(key, rig.shards) for key in keys]
        rig.arm(rig.coordinators, "coordinator answered", lambda process: 1e6)
        rig.arm(rig.group_of_key(keys[refuses - 1]), "group got prepare", lambda process: 0.2)  # the others vote first
        parts = rig.part(dict.fromkeys(keys, b"new"), {keys[refuses - 1]: 99} if refuses else {})
        assert (client.do(client.commit(txid, parts)) is State.COMMITTED) == (not refuses)
        rig.sleep(0.5)
        if is_applied:
            client.do(client.txn(2, [TXN_DECIDE, txid, True, [shards[1]]]))
        [survivor] = rig.group_of_key(keys[1]).processes
        survivor.kill()
        if is_moving:
            client.do(admin.move(shards[0], 2))
        if not refuses:  # the next leader collects the live votes, and waits for the lost one
            rig.leader(rig.coordinators).kill()
            rig.sleep(8.0)

        async def operate():
            forecast, image = await admin.foresee_loss([2]), Image(survivor, asyncio.get_running_loop(), rig.rng, 0)

            def engine(directory):
                return MemoryEngine(image.disk, directory)

            workspace = Workspace(image.disk, "work", engine, engine)
            async with examine([Source(image.disk, image.path)], workspace, forecast.shards) as findings:
                contents = findings.contents
                for kind in runs:
                    async with kind(rig.cluster.controllers, rng=client.rng) as backups:
                        waiting = (await find_endangered(backups, forecast)).voters
                        with suppress(InterruptedError, lost_votes.BackupError):
                            await lost_votes.commit_approved(backups, lost_votes.approved(contents, forecast, waiting))
                await admin.give_up_lost(forecast)
                if refuses:
                    rig.scheduler.after(0, rig.coordinators.leader().kill)
                await asyncio.sleep(8.0)
                await ask_outcomes(client.clerk.kv, contents, forecast.shards, 0)
                for _, pair in contents.pairs():
                    await client.clerk.kv.put(pair.key, pair.value)
            return await client.values(keys)

        return client.do(operate())


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "case",
    [{}, {"is_applied": True}, {"is_moving": True}, {"runs": [Interrupted]}, {"runs": [Interrupted, BackupClient]}],
    ids=["voted", "applied", "moving", "interrupted", "repeated"],
)
def test_acknowledged_commit_survives(seed, case):
    assert recover(seed, **case) == COMMITTED


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("gid", [2, 3])
def test_refused_transaction_stays_aborted(seed, gid):
    assert recover(seed, refuses=gid) == ABORTED


# ---- ablations


def test_commit_is_undone_without_the_salvaged_votes():
    assert recover(runs=()) == ABORTED


def test_ignoring_the_lost_vote_tears_a_transaction(monkeypatch):
    monkeypatch.setattr(Contents, "has_voted", lambda *_: True)
    assert recover(refuses=2) == [b"new", None, b"new"]


def test_ignoring_a_live_refusal_tears_a_transaction(monkeypatch):
    monkeypatch.setattr(lost_votes, "YES", NO)
    assert recover(refuses=3) == [b"new", b"new", None]


def test_without_a_second_probe_an_interrupted_run_tears_a_transaction(monkeypatch):
    monkeypatch.setattr(Ballot, "_has_met_loss", property(lambda _: True, lambda *_: None), raising=False)
    assert recover(runs=[Interrupted]) == [b"new", b"new", None]
