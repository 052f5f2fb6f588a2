"""Several coordinator groups: when a new one may register, and what the failure of one affects."""

from __future__ import annotations

import pytest

from raftkv.client.txn.status import TxnStatus
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import RaftKVError, Timeout
from tests.daemons.coordinator.rig import LateGroupRig, kill

pytestmark = pytest.mark.long


def test_a_new_group_registers_although_a_shard_group_is_down() -> None:
    with LateGroupRig() as rig:
        kill(rig.cluster.serving_groups[1])
        rig.start_second()
        rig.wait_registered()
        rig.start_dead()


def test_the_other_groups_work_while_one_is_down_and_all_work_once_it_is_declared_lost() -> None:
    with LateGroupRig() as rig:
        rig.start_second()
        rig.wait_registered()
        clerk, keys = rig.clerk(timeout_s=2.0), rig.keys()

        async def commit() -> tuple[bytes, bool]:
            txn = await clerk.kv.transaction().begin()
            for key in keys:
                await txn.put(key, b"v")
            try:
                await txn.commit()
            except RaftKVError:
                return txn.txid, False
            return txn.txid, True

        async def snapshot() -> None:
            async with clerk.kv.snapshot():
                pass

        clerk.do(snapshot())
        kill(rig.second)
        outcomes = dict(clerk.do(commit()) for _ in range(10))
        assert all(outcomes.values()) and {txid[-1] % 2 for txid in outcomes} == {0, 1}
        assert {clerk.do(clerk.kv.txn_status(txid)) for txid in outcomes} == {TxnStatus.COMMITTED}
        unused = max(outcomes)[:-2] + b"\0\1"
        with pytest.raises(Timeout, match="coordinator group 2"):
            clerk.do(clerk.kv.txn_status(unused))
        assert clerk.do(clerk.kv.resolve_txn(unused)) is TxnStatus.ABORTED
        clerk.do(snapshot())

        clerk.do(clerk.controllers.give_up_lost(clerk.do(clerk.controllers.foresee_loss([2], role="coordinator"))))
        rig.cluster.groups.remove(rig.second)
        rig.sleep(2.0)  # for the leader's next poll
        clerk.do(snapshot())
        txid = clerk.do(clerk.kv.transaction().begin()).txid
        assert txid_ms(txid) <= rig.controllers_machine().losses(0).coordinators[2], "the client's time is stale"
        outcomes = [clerk.do(commit()) for _ in range(10)]
        assert all(is_committed for _, is_committed in outcomes)
