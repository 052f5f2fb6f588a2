"""All coordinators lose their disks while transactions are in progress, and are declared lost."""

from __future__ import annotations

import pytest

from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import RegisterCoordinators
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Aborted, BadRequest
from raftkv.protocol.replies.transactions import State
from raftkv.sim.invariants import GroupInvariants
from raftkv.storage.memory import MemoryBacking
from tests.daemons.coordinator.losses import OTHERS_GID, give_up, prepare
from tests.daemons.coordinator.old_data import write_logged_commit
from tests.daemons.coordinator.rig import TxnClient, TxnRig, check_outcome, kill
from tests.wire import TXN_DECIDE


def bootstrap_again(rig: TxnRig) -> None:
    """Restart the daemons with empty disks, so that they bootstrap the group again."""
    group = rig.coordinators
    for process in group.processes:
        process.media.replace(None)
        process.backing = MemoryBacking(process.world.rng(f"{process.host}/new engine"))
        process.start()
    processes = {process.options.replica: process for process in group.processes}
    rig.cluster._invariants[group] = GroupInvariants(group.name, processes, rig._probes)
    rig.wait_until(lambda: bool(rig.controllers_machine().coordinators), "they are registered again")


@pytest.mark.long
@pytest.mark.parametrize("is_committed", [True, False])
def test_in_doubt_transactions_are_resolved_from_their_shards(is_committed: bool) -> None:
    """The transaction is a logged commit of old data, so the lost log had its decision."""
    with TxnRig() as rig:
        client = TxnClient(rig)
        one, two = rig.keys()
        txid, parts = write_logged_commit(rig, client, "partly committed" if is_committed else "prepared")
        kill(rig.coordinators)
        for process in rig.coordinators.processes:
            rig.lose_segments_of(process)
        rig.sleep(5.0)
        assert rig.locks_left(), "no coordinator can decide it"
        assert give_up(client) == (1 if is_committed else 2), "each group counts its own"
        bootstrap_again(rig)
        rig.wait_clean()
        assert client.do(client.values([one, two])) == ([b"new"] * 2 if is_committed else [None, None])
        shards = [shard_of(key, rig.shards) for key in (one, two)]
        assert client.do(client.resolve(txid, shards)) is (State.COMMITTED if is_committed else State.ABORTED)
        again = client.do(client.commit(txid, parts))
        assert again is State.COMMITTED if is_committed else isinstance(again, Aborted)
        rig.sleep(1.0)
        parts = rig.part({one: b"3", two: b"4"})
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED, "the groups accept the successors"
        rig.wait_clean()


@pytest.mark.long
@pytest.mark.parametrize("is_retried", [False, True])
def test_an_acknowledged_commit_survives_although_no_shard_got_the_decision(is_retried: bool) -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        keys = rig.keys()
        txid, parts = client.txid(), rig.part(dict.fromkeys(keys, b"new"))
        rig.arm(rig.coordinators, "coordinator answered", lambda process: 1e6)
        assert client.do(client.commit(txid, parts)) is State.COMMITTED
        kill(rig.coordinators)
        rig.sleep(1.0)
        assert give_up(client) == 2, "both groups hold their votes"
        bootstrap_again(rig)
        if is_retried:
            assert client.do(client.commit(txid, parts)) is State.COMMITTED
        assert check_outcome(rig, client, txid, keys, State.COMMITTED) is State.COMMITTED
        assert client.do(client.resolve(txid, [part[0] for part in parts])) is State.COMMITTED
        assert client.do(client.commit(client.txid(), parts)) is State.COMMITTED, "the groups accept the successors"


@pytest.mark.long
def test_live_coordinators_cannot_be_declared_lost() -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        kill(rig.coordinators)
        rig.coordinators.processes[2].start()
        rig.sleep(1.0)
        with pytest.raises(BadRequest, match=r"coordinator group 1 responds at .*, so its disks are not all lost"):
            give_up(client)


@pytest.mark.long
@pytest.mark.parametrize("is_committed", [True, False])
def test_other_coordinators_resolve_the_transactions_of_lost_ones(is_committed: bool) -> None:
    with TxnRig() as rig:
        client = TxnClient(rig)
        register = RegisterCoordinators(*NO_SESSION, OTHERS_GID, ["nowhere:1"])
        client.do(client.clerk.controllers._change("registration", register))
        txid, parts = prepare(rig, client)
        if is_committed:
            shard = parts[0][0]
            client.do(client.txn(rig.group_of_shard(shard).gid, [TXN_DECIDE, txid, True, [shard]]))
        rig.sleep(10.0)
        assert rig.locks_left()
        give_up(client, OTHERS_GID)
        rig.wait_clean()
        assert client.do(client.values(rig.keys())) == ([b"new"] * 2 if is_committed else [None] * 2)


@pytest.mark.long
def test_a_transaction_of_live_coordinators_is_left_to_them() -> None:
    """Another group of coordinators has prepared it, and may be about to commit it."""
    with TxnRig() as rig:
        client = TxnClient(rig)
        txid, parts = prepare(rig, client)
        kill(rig.coordinators)
        give_up(client)
        bootstrap_again(rig)
        task = client.clerk.spawn(client.resolve(txid, [part[0] for part in parts]))
        rig.sleep(5.0)
        assert not task.done
        for shard, _, _ in parts:
            client.do(client.txn(rig.group_of_shard(shard).gid, [TXN_DECIDE, txid, True, [shard]]))
        rig.finish(task, 10.0)
        assert task.result is State.COMMITTED
