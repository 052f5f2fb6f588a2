"""The cluster version at which a new cluster begins."""

import pytest

from raftkv.protocol.cluster_versions import PRESENT
from tests.acceptance.kv_rig import Rig


class RigWithSilentController(Rig):
    """One controller is cut off as soon as the others have formed the group, as if its name did not resolve yet."""

    def _start(self, join: bool) -> None:
        *others, silent = self.cluster.daemons
        for process in self.cluster.daemons:
            process.start()
        self.wait_until(lambda: all(other.daemon and other.daemon.replica for other in others), "a formed group")
        assert self.leader_now() is None
        self.isolate(silent)


@pytest.mark.parametrize("seed", range(3))
def test_a_silent_controller_does_not_leave_a_new_cluster_at_cluster_version_0(seed: int) -> None:
    with RigWithSilentController(3, seed, groups=0, controllers=3) as rig:
        stores = [process.daemon.store for process in rig.servers if process.daemon]
        rig.wait_until(lambda: any(store.identity.cluster_id for store in stores), "a cluster")
        rig.heal()
        rig.wait_until(lambda: all(store.identity.cluster_id for store in stores), "the third controller")
        assert [store.cluster_version.number for store in stores] == [PRESENT.highest] * 3
