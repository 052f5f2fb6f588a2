"""Prepares transactions of another coordinator group, and declares coordinators lost."""

from __future__ import annotations

from raftkv.sim.cluster import COORDINATORS_GID
from tests.daemons.coordinator.rig import Part, TxnClient, TxnRig
from tests.wire import TXN_PREPARE

OTHERS_GID = 77


def give_up(client: TxnClient, gid: int = COORDINATORS_GID) -> int:
    """Declare the coordinators lost. Return how many transactions were in doubt."""
    admin = client.clerk.controllers
    forecast = client.do(admin.foresee_loss([gid], role="coordinator"))
    client.do(admin.give_up_lost(forecast))
    return int(forecast.in_doubt)


def prepare(rig: TxnRig, client: TxnClient) -> tuple[bytes, list[Part]]:
    """Have two groups prepare a transaction of other coordinators."""
    txid = client.txid()
    parts = rig.part(dict.fromkeys(rig.keys(), b"new"))
    for part in parts:
        gid = rig.group_of_shard(part[0]).gid
        assert client.do(client.txn(gid, [TXN_PREPARE, txid, OTHERS_GID, 1, [part]])) == [0, 1]
    return txid, parts
