"""A model of the coordinators' leader of one term, which follows `raftkv/daemons/coordinator/` step by step.

Retries and timeouts are events that the world chooses. A deposed leader doesn't know that it is deposed: it can't log
any more, but it goes on from the state that it had, sends requests, and answers clients.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

from raftkv.daemons.coordinator.voting import verdict
from raftkv.machines.coordinator import CoordinatorMachine, Record, TxnState
from raftkv.machines.results import ABORTED, CONFLICT, EXPIRED, OK, WRONG_GROUP, Result
from raftkv.machines.shardkv.transactions.participants import COMMITTED, FORGOTTEN, NO, NOT_HERE, VOTED, YES
from raftkv.machines.txids import txid_ms
from raftkv.protocol.cluster_versions import VOTES_VERSION
from tests.machines.support import DictEngine, Replica, outcome_in
from tests.machines.transaction_groups import COORDINATORS, GIDS, SHARDS, Groups, Network
from tests.wire import (
    BEGIN,
    DECIDE,
    END,
    FENCE,
    SETTLE,
    TAKE_OVER,
    TXN_ABORT,
    TXN_DECIDE,
    TXN_PREPARE,
    TXN_PROBE,
    TXN_RESOLVE,
    TXN_SWEEP,
    TXN_VOTE,
)

States = Mapping[int, int]


class Report(Protocol):
    """Tells a transaction's client whether it is committed; None stands for an error that leaves the outcome unknown.

    `by_tombstone` marks an abort that a ballot has concluded from a tombstone.
    """

    def __call__(self, txid: bytes, committed: bool | None, by_tombstone: bool = False) -> None: ...


class Broadcast:
    """A command that is sent to shards until each has answered. `fields` has its last field for each shard.

    Requests of the logged rule (`is_logged`) don't outlive the loss of their coordinators: that rule assumes so.
    """

    def __init__(self, leader: Leader, head: list[Any], fields: dict[int, Any], is_logged: bool) -> None:
        self.left = dict(fields)
        self._leader = leader
        self._head = head
        self._fields = fields
        self._is_logged = is_logged
        leader.broadcasts.append(self)
        self.send()

    def cancel(self) -> None:
        self.left.clear()

    def send(self) -> None:
        """Send a request to each group that seems to serve unanswered shards."""
        network, by_group = self._leader.network, dict[int, list[int]]()
        for shard in self.left:
            is_stale = network.is_faulty and network.rng.random() < 0.1
            gid = network.rng.choice(GIDS) if is_stale else self._leader.groups.holders[shard]
            by_group.setdefault(gid, []).append(shard)
        for gid, shards in by_group.items():
            network.send(partial(self._arrive, gid, shards), (self._head[0], gid))

    def _arrive(self, gid: int, shards: list[int]) -> None:
        if self._is_logged and self._leader.is_lost:
            return
        result = self._run(self._leader.groups.by_gid[gid], shards)
        if result is not None and result[0] != WRONG_GROUP:
            self._leader.network.send(partial(self._answered, shards, result), (self._head[0], gid, self._leader.term))

    def _run(self, group: Replica[Any], shards: list[int]) -> Result | None:
        if group.machine.codec.kinds[self._head[0]] in group.machine.above:
            return None
        return group.run_one([*self._head, [self._fields[shard] for shard in shards]])

    def _answered(self, shards: list[int], result: Result) -> None:
        if self.left:
            self._take(shards, result)

    def _take(self, shards: list[int], result: Result) -> None:
        raise NotImplementedError


class VoteRequests(Broadcast):
    def __init__(self, leader: Leader, head: list[Any], parts: list[Any], on_vote: Callable[[Result], None]) -> None:
        self._on_vote = on_vote
        super().__init__(leader, head, {part[0]: part for part in parts}, head[0] == TXN_PREPARE)

    def _take(self, shards: list[int], result: Result) -> None:
        if result[0] == OK:
            for shard in shards:
                self.left.pop(shard, None)
        self._on_vote(result)


class StateRequests(Broadcast):
    """`on_states` gets the states once all shards have answered, or with `is_eager` after each answer."""

    def __init__(
        self,
        leader: Leader,
        head: list[Any],
        shards: Iterable[int],
        on_states: Callable[[States], None],
        *,
        is_logged: bool = False,
        is_eager: bool = False,
    ) -> None:
        self._states: dict[int, int] = {}
        self._on_states = on_states
        self._is_eager = is_eager
        super().__init__(leader, head, {shard: shard for shard in shards}, is_logged)

    def _take(self, shards: list[int], result: Result) -> None:
        assert result[0] == OK, result
        for shard, state, _ in result[1]:
            if state == VOTED and self._head[0] == TXN_DECIDE:
                self._leader.network.hits["fence waited"] += 1
            elif state != NOT_HERE and shard in self.left:
                del self.left[shard]
                self._states[shard] = state
        if self._is_eager or not self.left:
            self._on_states(self._states)


class OutcomeReads(StateRequests):
    """Reads of a transaction's outcome. The head is [None, txid]; a state is YES, VOTED if prepared, or else NO."""

    def _run(self, group: Replica[Any], shards: list[int]) -> Result:
        machine, txid = group.machine, self._head[1]

        def state(shard: int) -> int:
            if not machine.serves(shard):
                return NOT_HERE
            outcome = outcome_in(group, shard, txid)
            return (
                VOTED if machine.participants.is_prepared(shard, txid) else YES if outcome and outcome.committed else NO
            )

        return [OK, [[shard, state(shard), 0] for shard in shards]]


@dataclass
class Open:
    """A transaction that a leader drives. `time_out` is set while it waits for votes."""

    txid: bytes
    shards: list[int]
    committed: bool | None = None
    by_tombstone: bool = False
    has_waiter: bool = False
    time_out: Callable[[], None] | None = None


class Ballot:
    """A transaction that its votes decide, as in `voting.py`."""

    def __init__(self, leader: Leader, txid: bytes, shards: list[int]) -> None:
        self.txn = leader.voted[txid] = Open(txid, shards)
        self.leader = leader
        self._requests: Broadcast | None = None

    def ask_for_votes(self, parts: list[Any]) -> None:
        txn = self.txn
        head = [TXN_VOTE, txn.txid, COORDINATORS, self.leader.term, txn.shards]
        self._requests = VoteRequests(self.leader, head, parts, self._voted)
        txn.time_out = self.time_out

    def _voted(self, result: Result) -> None:
        assert self._requests is not None
        if result[0] == OK:
            self.leader.network.hits["vote was sealed"] += result[1] == VOTED
            if result[1] == COMMITTED or not self._requests.left:
                self.conclude(True)
        elif result[0] in (CONFLICT, ABORTED):
            self.txn.by_tombstone = True
            self.conclude(False)
        else:
            assert result[0] == EXPIRED, result
            self.probe()

    def time_out(self) -> None:
        self.leader.network.hits["votes timed out"] += 1
        self.probe()

    def probe(self) -> None:
        self._stop_requests()
        head = [TXN_PROBE, self.txn.txid, COORDINATORS, self.leader.term]
        self._requests = StateRequests(self.leader, head, self.txn.shards, self._probed, is_eager=True)

    def _probed(self, states: States) -> None:
        commit = verdict(states, self.txn.shards)
        if commit is not None:
            self.leader.network.hits[f"probe {commit}"] += 1
            self.leader.network.hits["probe met forgotten"] += FORGOTTEN in states.values()
            self.txn.by_tombstone = NO in states.values()
            self.conclude(commit)

    def conclude(self, commit: bool) -> None:
        leader, txn = self.leader, self.txn
        self._stop_requests()
        leader.network.hits[f"votes {commit}"] += 1
        leader.network.hits["deposed leader concluded"] += leader.is_deposed
        leader.decided(txn, commit)
        head = [TXN_DECIDE, txn.txid, True] if commit else [TXN_ABORT, txn.txid]
        StateRequests(leader, head, txn.shards, lambda _: leader.close(txn))

    def _stop_requests(self) -> None:
        self.txn.time_out = None
        if self._requests is not None:
            self._requests.cancel()


class Leader:
    """The leader of `term`, as in `daemons/coordinator/`. Coordinators were last lost at cluster time `lost_ms`."""

    def __init__(
        self,
        network: Network,
        groups: Groups,
        log: Replica[CoordinatorMachine],
        term: int,
        lost_ms: int,
        report: Report,
    ) -> None:
        self.network = network
        self.groups = groups
        self.log = log
        self.term = term
        self.report = report
        self.is_deposed = self.is_lost = False
        self.all_vote = False
        self.voted: dict[bytes, Open] = {}
        self.logged: dict[bytes, Open] = {}
        self.broadcasts: list[Broadcast] = []
        self._lost_ms = lost_ms
        self._proposals: deque[tuple[list[Any], Callable[[Result], None]]] = deque()
        self._safe_ms = 0
        self._round: Broadcast | None = None
        log.run_one([TAKE_OVER])
        for txid, record in sorted(log.machine.open.items()):
            self._drive(self._admit(txid, record.shards), [OK, record.state])
        for gid in GIDS:
            network.send(partial(self._resolve_group, gid))

    def depose(self) -> None:
        """Leave this leader with a copy of the log's state, which no longer changes."""
        self.is_deposed = True
        stale = Replica(CoordinatorMachine())
        stale.engine = DictEngine(self.log.engine.rows)
        stale.machine.load(stale.engine)
        stale.machine.set_cluster_version(self.log.machine.cluster_version)
        self.log = stale

    def unanswered(self) -> list[Broadcast]:
        self.broadcasts = [broadcast for broadcast in self.broadcasts if broadcast.left]
        return self.broadcasts

    def timeouts(self) -> list[Callable[[], None]]:
        return [txn.time_out for txns in (self.voted, self.logged) for txn in txns.values() if txn.time_out]

    def record(self, txid: bytes) -> Record | None:
        return self.log.machine.record(self.log.engine, txid)

    # ---- requests of clients and groups

    def commit(self, txid: bytes, parts: list[Any]) -> None:
        txn = self.voted.get(txid) or self.logged.get(txid)
        shards = [part[0] for part in parts]
        if txn is None and self.is_for_votes_to_say(txid):
            ballot = Ballot(self, txid, shards)
            ballot.ask_for_votes(parts)
            txn = ballot.txn
        elif txn is None:
            txn = self._admit(txid, shards)
            if not self._settle_if_lost(txn):
                self._begin(txn, parts)
        self._wait(txn)

    def resolve(self, txid: bytes, shards: list[int]) -> None:
        txn = self.voted.get(txid) or self.logged.get(txid)
        if txn is None:
            txn = self._admit(txid, shards)
            if not self._settle_if_lost(txn):
                self._propose([FENCE, txid, shards], partial(self._drive, txn))
        self._wait(txn)

    def recover(self, txid: bytes, shards: list[int]) -> None:
        if txid not in self.voted:
            Ballot(self, txid, shards).probe()

    def doubt(self, txid: bytes, shards: list[int]) -> None:
        """Tell shards how a transaction that they have prepared has ended. Without a record, log an abort first."""

        def tell(result: Result) -> None:
            if result[1] in (TxnState.COMMITTED, TxnState.ABORTED):
                self.tell(Open(txid, shards), result[1] == TxnState.COMMITTED, lambda _: None)

        if not self._is_for_shards_to_say(txid):
            self._propose([FENCE, txid, []], tell)
        elif txid not in self.logged:
            self._settle(self._admit(txid, range(SHARDS)), is_stray=True)

    def is_for_votes_to_say(self, txid: bytes) -> bool:
        machine = self.log.machine
        if machine.cluster_version < VOTES_VERSION or machine.is_expired(txid):
            return False
        return self.record(txid) is None and not self._is_for_shards_to_say(txid)

    def decided(self, txn: Open, commit: bool) -> None:
        txn.committed = commit
        if txn.has_waiter:
            self.report(txn.txid, commit, txn.by_tombstone)

    def close(self, txn: Open) -> None:
        for txns in (self.voted, self.logged):
            if txns.get(txn.txid) is txn:
                del txns[txn.txid]

    def _admit(self, txid: bytes, shards: Iterable[int]) -> Open:
        txn = self.logged[txid] = Open(txid, list(shards))
        return txn

    def _wait(self, txn: Open) -> None:
        txn.has_waiter = True
        if txn.committed is not None:
            self.report(txn.txid, txn.committed, txn.by_tombstone)

    # ---- the logged rule, and fences

    def _propose(self, command: list[Any], then: Callable[[Result], None]) -> None:
        self._proposals.append((command, then))
        self.network.messages.append(self._apply_next)

    def _apply_next(self) -> None:
        command, then = self._proposals.popleft()
        if not self.is_deposed:
            then(self.log.run_one(command))

    def _begin(self, txn: Open, parts: list[Any]) -> None:
        """Ask for the votes while BEGIN is logged. The log's order puts the decision after it."""
        begin = [BEGIN, txn.txid, txn.txid, txn.shards]
        if self.record(txn.txid) is not None or self.log.machine.is_expired(txn.txid):
            self._propose(begin, partial(self._drive, txn))
            return

        def on_vote(result: Result) -> None:
            if result[0] != OK or not requests.left:
                decide(result[0] == OK)

        def decide(commit: bool) -> None:
            requests.cancel()
            txn.time_out = None
            self._propose([DECIDE, txn.txid, commit], partial(self._drive, txn))

        self._propose(begin, lambda _: None)
        requests = VoteRequests(self, [TXN_PREPARE, txn.txid, COORDINATORS, self.term], parts, on_vote)
        txn.time_out = partial(decide, False)

    def _drive(self, txn: Open, result: Result) -> None:
        """Go on from the state in `result`, which is logged."""
        if result[0] != OK:
            self.close(txn)
            self.report(txn.txid, None)
            return
        known = self.log.machine.open.get(txn.txid)
        if known is not None:
            txn.shards = list(known.shards)
        if result[1] == TxnState.FENCED:
            self.tell(txn, False, partial(self._fenced, txn))
            return
        assert result[1] != TxnState.BEGUN, "a leader doesn't drive a transaction that it has begun"
        self.network.hits[f"logged {TxnState(result[1]).name}"] += 1
        self.decided(txn, result[1] == TxnState.COMMITTED)
        if known is None:
            self.close(txn)
        else:
            self.tell(txn, result[1] == TxnState.COMMITTED, lambda _: self._end(txn))

    def _fenced(self, txn: Open, states: States) -> None:
        def settled(result: Result) -> None:
            self.network.hits[f"fence {result[1] == TxnState.COMMITTED}"] += 1
            self.decided(txn, result[1] == TxnState.COMMITTED)
            self._end(txn)

        self._propose([SETTLE, txn.txid, YES in states.values()], settled)

    def _end(self, txn: Open) -> None:
        self._propose([END, [txn.txid]], lambda _: self.close(txn))

    def tell(self, txn: Open, commit: bool, then: Callable[[States], None]) -> None:
        StateRequests(self, [TXN_DECIDE, txn.txid, commit], txn.shards, then, is_logged=True)

    # ---- transactions of earlier leaders, and of lost coordinators

    def _resolve_group(self, gid: int) -> None:
        ok, found, *voted = self.groups.by_gid[gid].run_one([TXN_RESOLVE, COORDINATORS, self.term])
        assert ok == OK
        for txid, shards in found:
            self.network.send(partial(self.doubt, txid, shards))
        for txid, shards in voted[0] if voted else []:
            self.network.send(partial(self.recover, txid, shards))

    def _is_for_shards_to_say(self, txid: bytes) -> bool:
        return txid_ms(txid) <= self._lost_ms and self.record(txid) is None

    def _settle_if_lost(self, txn: Open) -> bool:
        if self.log.machine.is_expired(txn.txid) or not self._is_for_shards_to_say(txn.txid):
            return False
        self._settle(txn, is_stray=False)
        return True

    def _settle(self, txn: Open, *, is_stray: bool) -> None:
        def read(states: States) -> None:
            commit = YES in states.values()
            if is_stray:
                txn.shards = [shard for shard in txn.shards if states[shard] == VOTED]
            if txn.shards:
                self.tell(txn, commit, lambda told: end(commit or YES in told.values()))
            else:
                end(commit)

        def end(commit: bool) -> None:
            self.network.hits[f"settled after a loss {commit}"] += 1
            self.decided(txn, commit)
            self.close(txn)

        OutcomeReads(self, [None, txn.txid], txn.shards, read, is_logged=True)

    # ---- the safe point

    def advance_safe_point(self) -> None:
        """Begin a round as in `safe_point.py`, unless one is in progress."""

        def on_floors(floors: States) -> None:
            self._safe_ms = min(floors.values())
            self.all_vote = True

        if self._round is None or not self._round.left:
            self._round = StateRequests(self, [TXN_SWEEP, self._safe_ms], range(SHARDS), on_floors)
