"""`raftkv-ctl Txns`: lists open transactions and their locks, as reported by the leaders."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from raftkv.cli.exit_codes import ExitCode, one_line
from raftkv.cli.interpreter.command_table import Call, Command
from raftkv.cli.output.forms import Forms, cell, json_bytes, ranges, table
from raftkv.cli.output.results import Outcome, count
from raftkv.client.admin.status import STATUS_TIMEOUT_S, leaders_of, poll_status

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.protocol.replies.status import ClientStatus, LockStatus, TransactionStatus


class OpenTransaction(Struct, frozen=True):
    """An unfinished cross-group transaction, as the coordinators' leader reports it.

    Its outcome may be decided already: see `state`.
    """

    txid: str
    state: str  # begun, committed, aborted, fenced
    coordinator: int
    shards: Sequence[int]
    age_s: float
    client: ClientStatus | None = None


class HeldLocks(Struct, frozen=True):
    """The locks that a transaction holds in one shard, as the group's leader reports them."""

    txid: str
    gid: int
    shard: int
    kind: str  # prepared, or explicit
    keys: Sequence[bytes]
    age_s: float
    client: ClientStatus | None = None


class Transactions(Outcome, frozen=True):
    """What Txns returns: the open transactions, and the locks that transactions hold.

    `unanswered` has the groups whose leader didn't answer.
    """

    transactions: Sequence[OpenTransaction]
    locks: Sequence[HeldLocks]
    unanswered: Sequence[str]

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.UNHEALTHY if self.unanswered else ExitCode.DONE


async def txns(session: Session, call: Call) -> Transactions:
    """Ask the leaders of the coordinators and of all groups for their open transactions and locks.

    Raises RaftKVError if no controller answers.
    """
    client, timeout_s = session.controllers(call.options), session.timeout_s(call.options)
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


def _transactions_object(result: Transactions) -> Mapping[str, Any]:
    return {
        "transactions": [
            {
                "txid": txn.txid,
                "state": txn.state,
                "coordinator": txn.coordinator,
                "shards": list(txn.shards),
                "age_s": txn.age_s,
                "client": txn.client,
            }
            for txn in result.transactions
        ],
        "locks": [
            {
                "txid": lock.txid,
                "gid": lock.gid,
                "shard": lock.shard,
                "kind": lock.kind,
                "keys": [json_bytes(key) for key in lock.keys],
                "age_s": lock.age_s,
                "client": lock.client,
            }
            for lock in result.locks
        ],
        "unlisted": [],  # scripts may read this field
        "unanswered": list(result.unanswered),
    }


def _keys_cell(lock: HeldLocks) -> str:
    return " ".join(map(cell, lock.keys)) if lock.txid else "-"


def _client_lines(result: Transactions) -> list[str]:
    """Return a table of the known clients, for a terminal. The other tables have no room for more columns."""
    known = [(each.txid, each.client) for rows in (result.transactions, result.locks) for each in rows if each.client]
    rows = dict.fromkeys(
        (txid or "-", one_line(client["address"] or f"via {client['via']}"), one_line(client["user"]) or "-")
        for txid, client in known
    )
    return [*table(["TXID", "CLIENT", "USER"], rows), ""] if rows else []


def _transaction_lines(result: Transactions, is_terminal: bool = False) -> list[str]:
    """Return the open transactions and locks as lines, for the plain and table formats.

    Keys come last in a line, because they may hold spaces.
    """
    lines: list[str] = []
    if result.transactions:
        rows = [
            [txn.txid or "-", txn.state, str(txn.coordinator), ranges(txn.shards), f"{txn.age_s:.0f}"]
            for txn in result.transactions
        ]
        lines += [*table(["TXID", "STATE", "COORDINATOR", "SHARDS", "SECONDS"], rows), ""]
    if result.locks:
        rows = [
            [lock.txid or "-", str(lock.gid), str(lock.shard), lock.kind, f"{lock.age_s:.0f}", _keys_cell(lock)]
            for lock in result.locks
        ]
        lines += [*table(["TXID", "GROUP", "SHARD", "LOCKS", "SECONDS", "KEYS"], rows), ""]
    lines += _client_lines(result) if is_terminal else []
    if not all(txn.txid for txn in result.transactions) or not all(lock.txid for lock in result.locks):
        lines.append("transaction IDs and keys are shown only to admins")
    lines += [f"UNKNOWN: no leader of {name} answers" for name in result.unanswered]
    if not result.unanswered:
        holders = {lock.txid for lock in result.locks}
        number = count(len(result.transactions), "open transaction")
        shards = {lock.shard for lock in result.locks}
        locked = count(len(shards), "shard") if "" in holders else count(len(holders), "transaction")
        lines.append(f"{number} over several groups; {locked} with locks")
    return lines


TRANSACTIONS = Forms(
    plain=_transaction_lines, json=_transactions_object, terminal=lambda result: _transaction_lines(result, True)
)


TXNS = Command(
    "Txns",
    "list open cross-group transactions, and locks",
    txns,
    details=(
        "Lists the coordinators' unfinished transactions, and each group's prepared transactions and explicit\n"
        "locks with their keys. Exit code 5 if a group or the coordinators have no reachable leader.\n"
        "A terminal and JSON also show the address and user of each client, if a leader knows them.\n"
        "SECONDS counts from when the commit reached the coordinators' leader, from a group's vote, or from the\n"
        "first lock request. After a restart or a migration, that of a vote may be up to a minute too high."
    ),
    examples=("Txns", "Txns -o json"),
    forms=TRANSACTIONS,
    topic="Monitoring",
)
