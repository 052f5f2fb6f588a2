"""A backup contains all of a transaction or none of it, even if the coordinators have no record of it."""

from __future__ import annotations

import pytest

from raftkv.daemons.shardkv.transactions import in_doubt
from raftkv.machines.commands.base import NO_SESSION
from raftkv.machines.commands.controller import RegisterCoordinators
from tests.daemons.coordinator.backups import backed_up
from tests.daemons.coordinator.losses import OTHERS_GID, give_up, prepare
from tests.daemons.coordinator.rig import TxnClient, TxnRig
from tests.wire import TXN_DECIDE, TXN_VOTE


@pytest.mark.long
@pytest.mark.parametrize("decision", [True, False, None])
def test_the_shards_decide_a_transaction_of_lost_coordinators(
    decision: bool | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_doubt, "IN_DOUBT_AFTER_S", 3_600.0)  # the backup runs before the cluster resolves it
    with TxnRig() as rig:
        client = TxnClient(rig)
        register = RegisterCoordinators(*NO_SESSION, OTHERS_GID, ["nowhere:1"])
        client.do(client.clerk.controllers._change("registration", register))
        txid, parts = prepare(rig, client)
        if decision is not None:
            shard = parts[0][0]
            client.do(client.txn(rig.group_of_shard(shard).gid, [TXN_DECIDE, txid, decision, [shard]]))
        give_up(client, OTHERS_GID)
        found = client.do(backed_up(client))
        assert rig.locks_left()
        assert found == (dict.fromkeys(rig.keys(), b"new") if decision else {})


@pytest.mark.long
@pytest.mark.parametrize("votes", [2, 1])
def test_a_transaction_without_a_decision_is_contained_if_all_shards_have_voted(
    votes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(in_doubt, "IN_DOUBT_AFTER_S", 3_600.0)  # the backup runs before the cluster recovers it
    with TxnRig() as rig:
        client = TxnClient(rig)
        txid, parts = client.txid(), rig.part(dict.fromkeys(rig.keys(), b"new"))
        shards = [part[0] for part in parts]
        for part in parts[:votes]:
            vote = [TXN_VOTE, txid, OTHERS_GID, 1, shards, [part]]
            assert client.do(client.txn(rig.group_of_shard(part[0]).gid, vote)) == [0, 1]
        found = client.do(backed_up(client))
        assert rig.locks_left()
        assert found == (dict.fromkeys(rig.keys(), b"new") if votes == len(parts) else {})
