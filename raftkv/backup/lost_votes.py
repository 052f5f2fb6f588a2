"""Commits the transactions whose missing votes are in a lost group's salvaged backup.

This must precede the declaration of the loss, after which the coordinators abort them. Every step can be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from raftkv.backup.contents import Contents
from raftkv.backup.errors import BackupError
from raftkv.backup.requests import BackupClient
from raftkv.client.admin.losses import Forecast
from raftkv.client.tasks import gather_ordered
from raftkv.machines.commands.transactions import TxnDecide, TxnProbe
from raftkv.machines.shardkv.transactions.participants import NO, VOTED, YES
from raftkv.protocol.limits import GID_MAX, NUMBER_MAX

COMMITS_AT_ONCE = 16

Voters = Mapping[bytes, Sequence[int]]
"""Shards that vote on each transaction, by txid."""


def approved(contents: Contents, forecast: Forecast, waiting: Voters) -> Voters:
    """Return the live shards of each transaction that all its lost shards have approved.

    `waiting` has those that live groups have prepared: a lost shard that has committed one no longer lists its voters.
    A shard that is frozen for the lost group can't be asked, so its transactions are left to the coordinators.
    """
    lost, frozen, found = set(forecast.shards), {shard for shard, _ in forecast.kept}, {}
    for txid, voters in {**waiting, **{txid: vote.shards for _, txid, vote in contents.prepared()}}.items():
        missing = lost.intersection(voters)
        is_approved = any(contents.outcomes(txid).values()) or all(contents.has_voted(each, txid) for each in missing)
        if missing and is_approved and frozen.isdisjoint(voters):
            found[txid] = [shard for shard in voters if shard not in lost]
    return found


async def commit_approved(client: BackupClient, live: Voters) -> list[bytes]:
    """Commit those `approved` transactions that all live shards have approved too, and return their txids."""
    committed = await gather_ordered((_commit(client, txid, shards) for txid, shards in live.items()), COMMITS_AT_ONCE)
    return [txid for txid, is_committed in zip(live, committed, strict=True) if is_committed]


async def _commit(client: BackupClient, txid: bytes, shards: Sequence[int]) -> bool:
    # No leader has this term, so the probe seals each yes, and withdraws none.
    states = [await client.state_after(TxnProbe(txid, GID_MAX, NUMBER_MAX, [shard])) for shard in shards]
    if VOTED not in states or not {VOTED, YES}.issuperset(states):
        return False
    for shard in shards:
        if await client.state_after(TxnDecide(txid, True, [shard])) == NO:
            raise BackupError(
                f"shard {shard} has just aborted transaction {txid.hex()}, so the salvaged vote is outdated; check the "
                "transaction's keys, because other shards may have committed it"
            )
    return True
