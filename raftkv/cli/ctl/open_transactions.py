"""`raftkv-ctl Txns`: lists open transactions and their locks, as reported by the leaders."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.output.results import HeldLocks, OpenTransaction, Transactions
from raftkv.client.admin.status import STATUS_TIMEOUT_S, leaders_of, poll_status

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.status import LockStatus, TransactionStatus


async def open_transactions(client: Controllers, timeout_s: float) -> Transactions:
    """Ask the leaders of the coordinators and of all groups for their open transactions and locks.

    Raises RaftKVError if no controller answers.
    """
    groups = (await client.query()).groups
    coordinators = await client.coordinators()
    addresses = [address for named in (coordinators, groups) for each in named.values() for address in each]
    answers = await poll_status(client, addresses, min(timeout_s, STATUS_TIMEOUT_S))
    coordinator_leaders, group_leaders = leaders_of(coordinators, answers), leaders_of(groups, answers)
    unanswered = [f"the coordinators (group {gid})" for gid in sorted(coordinators) if gid not in coordinator_leaders]
    unanswered += [f"group {gid}" for gid in sorted(groups) if gid not in group_leaders]
    transactions = [
        _transaction(gid, txn)
        for gid, leader in sorted(coordinator_leaders.items())
        for txn in leader.get("transactions", ())
    ]
    locks = [_locks(gid, held) for gid, leader in sorted(group_leaders.items()) for held in leader.get("locks", ())]
    # A group gets its prepare requests from a coordinator, so only that knows their client.
    clients = {each.txid: each.client for rows in (transactions, locks) for each in rows if each.txid and each.client}
    locks = [replace(lock, client=lock.client or clients.get(lock.txid)) for lock in locks]
    transactions.sort(key=lambda txn: (-txn.age_s, txn.txid))
    locks.sort(key=lambda lock: (lock.txid, lock.shard))
    return Transactions(transactions, locks, unanswered)


def _transaction(gid: int, txn: TransactionStatus) -> OpenTransaction:
    shards, age_s = [int(shard) for shard in txn["shards"]], txn["age_ms"] / 1000
    return OpenTransaction(txn["txid"].hex(), str(txn["state"]).lower(), gid, shards, age_s, txn["client"])


def _locks(gid: int, held: LockStatus) -> HeldLocks:
    keys, age_s = [bytes(key) for key in held["keys"]], held["age_ms"] / 1000
    return HeldLocks(held["txid"].hex(), gid, int(held["shard"]), str(held["kind"]), keys, age_s, held["client"])
