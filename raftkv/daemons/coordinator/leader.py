"""The coordinator leader during one term: the state and the steps that commits, fences and recovery share."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping

from raftkv.daemons.coordinator.broadcasts import BACKOFF_S_MAX, BACKOFF_S_MIN, Groups, states_of
from raftkv.daemons.coordinator.open_transactions import OpenTransaction, OpenTransactions
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.proposals import propose
from raftkv.daemons.replica.replica import Replica
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.results import RETURNED, Result, raise_if_refused
from raftkv.machines.shardkv.transactions.participants import FORGOTTEN, YES
from raftkv.protocol import timeouts
from raftkv.protocol.errors import Expired, RaftKVError

log = logging.getLogger("raftkv.daemons.transactions")


class Leader:
    """`replica` as the leader of `term`. Decisions are counted in `ended`."""

    def __init__(
        self,
        options: DaemonOptions,
        replica: Replica,
        machine: CoordinatorMachine,
        groups: Groups,
        term: int,
        ended: Counter[TxnState],
    ) -> None:
        self.name = options.name
        self.gid = options.gid
        self.term = term
        self._election_timeout_ms = options.election_timeout_ms
        self.replica = replica
        self.store = replica.store
        self.machine = machine
        self.groups = groups
        self.locations = groups.locations
        self.failpoints = groups.failpoints
        self.logged = OpenTransactions(ended, groups.outages)
        """The transactions that are fenced, or have another record in the coordinators' log."""
        self.voted = OpenTransactions(ended, groups.outages)
        """The transactions that their votes decide. A fence for one of them waits for that decision."""
        self.logged.on_recovered = self.voted.on_recovered = self.record_recovery

    def votes_timeout_s(self, shards: int) -> float:
        return timeouts.votes_s(self._election_timeout_ms, shards)

    def record_recovery(self, txid: bytes, is_committed: bool) -> None:
        events, outcome = self.replica.events, "committed" if is_committed else "aborted"
        events.add("transaction", f"{events.own_name} recovered a transaction and {outcome} it", txid=txid)

    # ---- the coordinators' log

    async def propose_until_applied(self, command: Command) -> Result:
        """Propose a command, with retries. The calling task is cancelled when the term ends."""
        backoff_s = BACKOFF_S_MIN
        while True:
            try:
                return await propose(self.replica, command)
            except RaftKVError as error:
                log.debug("%s: %s: %s", self.name, type(command).__name__, error)
                backoff_s = await self.back_off(backoff_s, BACKOFF_S_MAX / 4)

    # ---- the shards

    async def send_decision(self, txn: OpenTransaction, commit: bool) -> dict[int, int]:
        """Send the decision to every shard until it acknowledges. Return the transaction's outcome in each."""
        return await states_of(self.groups, lambda shards: TxnDecide(txn.txid, commit, shards), txn.txid, txn.shards)

    def expire(self, txn: OpenTransaction) -> None:
        """Close a forgotten transaction, and report that its outcome is unknown."""
        self.logged.fail(txn, Expired("the transaction is too old"))

    async def back_off(self, backoff_s: float, longest_s: float) -> float:
        """Sleep for a random time between half of `backoff_s` and all of it.

        Return the next `backoff_s`: twice as long, but at most `longest_s`.
        """
        await asyncio.sleep(self.groups.jittered_s(backoff_s))
        return min(2 * backoff_s, longest_s)


def is_forgotten(outcomes: Mapping[int, int]) -> bool:
    """Whether a shard may have committed a fenced transaction, and dropped or lost its outcome since.

    Tombstones don't rule that out: a fence also leaves them in shards that never took part.
    """
    return FORGOTTEN in outcomes.values() and YES not in outcomes.values()


def logged_state(result: Result | RaftKVError) -> TxnState:
    """Return the transaction's state from the result of a coordinator command. Raise the error if it was refused."""
    if isinstance(result, RaftKVError):
        raise result
    raise_if_refused(result)
    return TxnState(result[RETURNED])
