"""Resolves *in-doubt* transactions: those that this group has prepared and whose decision is overdue.

The group's leader asks the coordinators to recover the votes, and they notify all the transaction's shards. Old data
may also hold a logged commit (`coordinator/logged_commits.py`), for which they reply with the state in their log. That
reply takes effect through this group's own log. This module must never commit or abort a transaction unilaterally.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress

from raftkv.daemons.context import Context
from raftkv.daemons.remote.group_calls import GroupCalls, named_client
from raftkv.daemons.replica.proposals import submit
from raftkv.machines.commands.transactions import TxnDecide
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.protocol.replies.in_doubt import decode_states_reply
from raftkv.protocol.replies.transactions import State
from raftkv.protocol.requests.coordinators import CoordinateDoubt, CoordinateRecover

log = logging.getLogger("raftkv.daemons.doubts")

LOOK_S = 1.0
"""How often the leader looks for transactions in doubt, on average: each pause is up to a quarter shorter or longer."""
IN_DOUBT_AFTER_S = 3.0
"""How long a leader waits for the decision on a prepared transaction before it asks the coordinators."""
ASKED_MAX = 1_000
"""How many transactions one request to the coordinators asks about, at most."""

PreparedIn = tuple[bytes, int]
"""A txid, and a shard in which the transaction is prepared."""


class InDoubtTransactions:
    """Asks the coordinators how prepared transactions have ended if no decision comes, during one leader term."""

    def __init__(self, context: Context, machine: KvMachine) -> None:
        options, replica = context.options, context.replica
        self._name = options.name
        self._machine = machine
        self._replica = replica
        self._view = context.view
        self._rng = context.rng
        self._failpoints = context.failpoints
        self._calls = GroupCalls(named_client(options, replica.store), "coordinator", ssl=options.client_ssl)

    def close(self) -> None:
        self._calls.close()

    async def watch(self) -> None:
        """Ask the coordinators about transactions in doubt, again and again, until cancelled.

        IN_DOUBT_AFTER_S counts from when this leader has first seen the transaction.
        """
        loop = asyncio.get_running_loop()
        since: dict[PreparedIn, float] = {}
        voters: dict[bytes, list[int]] = {}
        while True:
            await asyncio.sleep(LOOK_S * (0.75 + self._rng.random() / 2))
            now = loop.time()
            prepared = self._machine.participants.in_doubt()
            since = {(each.txid, each.shard): since.get((each.txid, each.shard), now) for each in prepared}
            in_doubt: dict[int, dict[bytes, list[int]]] = {}
            recorded, voters = voters, {}
            for txid, coordinators, shard, _ in prepared:
                if now - since[txid, shard] >= IN_DOUBT_AFTER_S:
                    if txid not in recorded and txid not in voters:
                        self._record(txid, shard)
                    in_doubt.setdefault(coordinators, {}).setdefault(txid, []).append(shard)
                    voters[txid] = self._machine.participants.voters(shard, txid)
            for coordinators, txns in in_doubt.items():
                try:
                    await self._settle(coordinators, dict(list(txns.items())[:ASKED_MAX]), voters)
                except (RaftKVError, OSError) as error:
                    log.debug("%s: %d transactions are in doubt: %s", self._name, len(txns), error)

    def _record(self, txid: bytes, shard: int) -> None:
        events, prepared = self._replica.events, self._machine.shards.serving[shard].locks.prepared[txid]
        key = next((key for key, _ in prepared.writes), None)
        text = f"{events.group} has waited {IN_DOUBT_AFTER_S:g} s for the outcome of a transaction"
        events.add("transaction", text, txid=txid, key=key)

    async def _settle(self, coordinators: int, txns: dict[bytes, list[int]], named: dict[bytes, list[int]]) -> None:
        """Ask group `coordinators` how transactions have ended, and log the decisions that it knows.

        `txns` has the transactions' shards, by txid. If that group was given up as lost, any other one decides by what
        the shards know.

        `named` has each transaction's voters as of when it was found in doubt. A vote that has ended since then
        must not be taken for a PREPARE: the coordinators have no record of it, and would log an abort.
        """
        registered = self._view.coordinators
        if coordinators not in registered and coordinators in self._view.losses.coordinators:
            coordinators = min(registered, default=coordinators)
        addresses = registered.get(coordinators)
        if addresses is None:
            raise Unavailable(f"no address is known for coordinator group {coordinators}")
        await self._failpoints.reach("group asked in doubt")
        voters = {txid: named[txid] for txid in txns if named[txid]}
        if voters:
            await self._recover(registered, coordinators, CoordinateRecover([*voters.items()]))
        txns = {txid: shards for txid, shards in txns.items() if txid not in voters}
        if not txns:
            return
        states = decode_states_reply(await self._calls.ask(coordinators, addresses, CoordinateDoubt(list(txns))))
        ended = {txid: state for txid, state in states.items() if txid in txns and state > State.BEGUN}
        results = [
            submit(self._replica, TxnDecide(txid, state == State.COMMITTED, txns[txid]))
            for txid, state in ended.items()
        ]
        for result in results:
            await result
        if ended:
            log.info("%s: resolved %d in-doubt transactions", self._name, len(ended))

    async def _recover(self, registered: Mapping[int, Sequence[str]], driver: int, request: CoordinateRecover) -> None:
        """Ask the coordinator group that requested the votes to recover them or, if it doesn't answer, any other.

        Recovery seals the votes, so it is safe even if the first group still drives these transactions.
        """
        *first, last = (driver, *sorted(registered.keys() - {driver}))
        for gid in first:
            with suppress(RaftKVError):
                await self._calls.ask(gid, registered[gid], request)
                return
        await self._calls.ask(last, registered[last], request)
