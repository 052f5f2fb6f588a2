"""A follower relays the requests of a client that can't reach the leader."""

from __future__ import annotations

import pytest

from tests.acceptance.kv_rig import Rig


@pytest.mark.parametrize("prefix", ["", "alias-"])
def test_a_follower_relays_under_any_name(prefix: str) -> None:
    with Rig(3, 0, join=False) as rig:
        rig.network.wrong_names |= {f"alias-{host}": host for host in rig.group.hosts}
        rig.join({1: [prefix + address for address in rig.group.addresses.values()]})
        clerk = rig.clerk(timeout_s=10)
        rig.cut([clerk.host], [rig.leader().host])
        clerk.do(clerk.kv.put(b"relayed", b"v"))
        assert clerk.do(clerk.kv.get(b"relayed")).value == b"v"
