"""Several coordinator groups: when a new one may register, and what the failure of one affects."""

from __future__ import annotations

import pytest

from raftkv.client.txn_status import TxnStatus
from raftkv.machines.txids import txid_ms
from raftkv.protocol.errors import RaftKVError, Timeout
from raftkv.protocol.levels import PRESENT, VOTES_LEVEL
from raftkv.protocol.replies.transactions import State
from raftkv.sim.cluster import Group
from tests.daemons.coordinator.rig import LOGGED_LEVEL, TxnClient, TxnRig

pytestmark = pytest.mark.long


class LateGroupRig(TxnRig):
    """The daemons of the `second` coordinator group haven't been started."""

    def __init__(self, level: int = PRESENT.highest) -> None:
        super().__init__(level=level, coordinator_groups=2)

    def _start(self, join: bool) -> None:
        cluster = self.cluster
        self.second = cluster.groups.pop()
        cluster.daemons = [process for process in cluster.daemons if process not in self.second.processes]
        super()._start(join)

    def start_second(self) -> None:
        self.cluster.groups.append(self.second)
        self.cluster.daemons += self.second.processes
        self.start_dead_of(self.second)

    def start_dead_of(self, group: Group) -> None:
        for process in group.processes:
            if not process.running:
                process.start()

    @property
    def registered(self) -> list[int]:
        return list(self.controllers_machine().coordinators)

    def wait_registered(self) -> None:
        self.wait_until(lambda: self.registered == [1, 2], "both groups have registered")

    def obstacle(self) -> str:
        """Return why the second group still hasn't registered after a while."""
        self.sleep(15.0)
        assert self.registered == [1]
        return self.second.leader().daemon.role.leader.follower.registration.waits_for

    def upgrade(self) -> None:
        for process in self.cluster.daemons:
            process.kill()
            process.release = PRESENT
            process.start()
        self.sleep(3.0)
        admin = self.clerk()
        admin.do(admin.controllers.raise_level(PRESENT.highest))


def kill(group: Group) -> None:
    for process in group.processes:
        process.kill()


def test_a_new_group_waits_until_all_shards_can_vote() -> None:
    with LateGroupRig() as rig:
        kill(rig.cluster.serving_groups[1])
        rig.start_second()
        assert "it needs cluster version 2 first, but not all shards are served" in rig.obstacle()
        rig.start_dead()
        rig.wait_registered()
        assert rig.level_of(rig.second) >= VOTES_LEVEL


def test_a_second_group_waits_for_the_upgrade() -> None:
    with LateGroupRig(LOGGED_LEVEL) as rig:
        rig.start_second()
        assert rig.obstacle() == "a second coordinator group needs cluster version 2; run `raftkv-ctl upgrade`"
        rig.upgrade()
        rig.wait_registered()


def test_a_new_group_waits_for_one_that_lags_in_an_upgrade() -> None:
    with LateGroupRig(LOGGED_LEVEL) as rig:
        lagging = rig.coordinators.processes[0]
        rig.cluster.daemons.remove(lagging)  # it keeps its release, and so holds its group back
        rig.start_second()
        rig.upgrade()
        assert "coordinator group 1 must confirm that it has cluster version 2" in rig.obstacle()
        assert rig.level_of(rig.second) == PRESENT.highest
        rig.cluster.daemons.append(lagging)
        rig.upgrade()
        rig.wait_registered()


def test_a_new_group_waits_for_a_commit_from_before_the_upgrade() -> None:
    with LateGroupRig(LOGGED_LEVEL) as rig:
        client, is_stalled = TxnClient(rig), True
        keys = rig.keys()
        for process in rig.coordinators.processes:
            process.failpoints.arm("coordinator answered", lambda: 1e6 if is_stalled else 0.0)
        assert client.do(client.commit(client.txid(), rig.part(dict.fromkeys(keys, b"new")))) is State.COMMITTED
        rig.start_second()
        rig.upgrade()
        assert "no earlier transaction open" in rig.obstacle()
        assert rig.level_of(rig.coordinators) == PRESENT.highest
        is_stalled = False
        kill(rig.coordinators)
        rig.start_dead()
        rig.wait_registered()
        assert client.do(client.values(keys)) == [b"new", b"new"]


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
