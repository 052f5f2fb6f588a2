"""What a daemon does between SIGTERM and its end."""

from __future__ import annotations

import pytest

from tests.acceptance.kv_rig import Rig


@pytest.mark.long
@pytest.mark.parametrize("seed", range(5))
def test_a_leader_waits_for_no_successor_where_all_are_told_to_stop(seed: int) -> None:
    with Rig(3, seed) as rig:
        rig.leader()
        for server in rig.servers:
            server.stop()
        took_s = rig.wait_until(lambda: not any(server.running for server in rig.servers), "all have ended")
        assert took_s < 0.3
        for server in rig.servers:
            server.start()
        rig.leader()
