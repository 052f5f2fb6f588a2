"""Two-phase commit of transactions that span groups, run by the coordinator leader during one term.

From cluster version 2 on, `voting.py` handles commits. In earlier versions, and for fences, the coordinators' log
decides:

1. Each participating group is asked to *prepare* the transaction, and votes.
2. If all vote yes, the coordinators log the commit. That entry is the decision, which is resent to every shard until
   the shard acknowledges it.

No in-memory state has to survive a crash. A transaction's state consists of its record in the coordinators' log and
what the groups report from their own logs, so a new leader resumes from the records alone. Shards may migrate, so the
group is looked up before every attempt. See docs/decisions/0006-transactions.md for the rationale.

If the coordinators lose all their disks, their records are lost too. Their successors, and other coordinator groups,
resolve such a transaction from its shards: it is committed if any shard has committed it, and aborted otherwise.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from typing import Any

from raftkv.daemons.client_connection import ClientConnection
from raftkv.daemons.coordinator import open_transactions
from raftkv.daemons.coordinator.broadcasts import BACKOFF_S_MAX, BACKOFF_S_MIN, Groups, VoteRequests, states_of
from raftkv.daemons.coordinator.open_transactions import OpenTransaction, OpenTransactions, wire_state
from raftkv.daemons.coordinator.safe_point import SafePoint
from raftkv.daemons.coordinator.voting import Ballot
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.proposals import propose, submit
from raftkv.daemons.replica.replica import Replica
from raftkv.machines import coordinator as op
from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.group.participants import FORGOTTEN, YES
from raftkv.machines.results import raise_if_refused
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.txn_commands import (
    TXN_DECIDE,
    TXN_PREPARE,
    TXN_RESOLVE,
    check_item_counts,
    is_txid,
    refuse_parts,
    txid_ms,
)
from raftkv.protocol.errors import Aborted, BadRequest, BadShard, Busy, Expired, RaftKVError, WrongGroup
from raftkv.protocol.frames import encode_body
from raftkv.protocol.levels import VOTES_LEVEL
from raftkv.protocol.limits import ID_BYTES
from raftkv.protocol.messages import ReadOp, Verb
from raftkv.protocol.txn_messages import State, decode_resolve_reply

log = logging.getLogger("raftkv.daemons.transactions")

DOUBT_REQUESTS_MAX = 256
"""How many DOUBT requests may be under way. With these, groups ask how transactions ended that they have prepared."""
END_DELAY_S = 0.02
"""How long the leader waits before it logs that a transaction has ended, so that further ends share the entry."""
DEPARTED_BACKOFF_S_MAX = 10.0
"""The longest pause between requests to a group that has left the cluster: it may be gone for ever."""

Verdict = asyncio.Future[RaftKVError | None]
"""The outcome of the votes: None if all shards have voted yes, else the error that says why not."""
Votes = tuple[VoteRequests, Verdict]


class TwoPhaseCommit:
    """Takes transactions over several groups to their end, while `replica` leads in `term`.

    Decisions are counted in `ended`.
    """

    def __init__(
        self,
        options: DaemonOptions,
        replica: Replica,
        machine: CoordinatorMachine,
        groups: Groups,
        term: int,
        ended: Counter[TxnState],
    ) -> None:
        self.term = term
        self.safe_point = SafePoint(groups)
        self._name = options.name
        self._gid = options.gid
        self._replica = replica
        self._store = replica.store
        self._machine = machine
        self._groups = groups
        self._locations = groups.locations
        self._failpoints = groups.failpoints
        self._has_taken_over = False
        """Whether this leader has taken over the transactions of earlier ones. It refuses requests before that."""
        self._logged = OpenTransactions(ended)
        """The transactions that the coordinators' log decides, and fences."""
        self._voted = OpenTransactions(ended)
        """The transactions that their votes decide. A fence for one of them waits until they have."""
        self._doubt_requests = 0
        self._resolved: set[int] = set()
        """The gids of the groups for which `_resolve_group` has begun."""
        self._ended: list[bytes] = []
        """The transactions whose decision every shard has acknowledged, and whose end isn't logged yet."""
        self._has_ended = asyncio.Event()
        groups.start(self._take_over(), "take-over")

    def stop(self) -> None:
        """Cancel all work, because this replica doesn't lead any more. Answer waiting requests with OutcomeUnknown."""
        self._groups.close()
        self._logged.abandon()
        self._voted.abandon()

    def map_changed(self) -> None:
        """Have each group in the known shard maps end what earlier leaders have prepared there, once in this term.

        `_resolve_group` does this for one group.
        """
        if not self._has_taken_over:
            return
        for gid in self._locations.groups():
            if gid not in self._resolved:
                self._resolved.add(gid)
                self._groups.start(self._resolve_group(gid), f"resolve group {gid}")

    @property
    def in_progress(self) -> int:
        """How many open transactions this leader drives."""
        return len(self._logged.by_txid) + len(self._voted.by_txid)

    @property
    def unlogged(self) -> Mapping[bytes, OpenTransaction]:
        """The open transactions that their votes decide, which the state machine doesn't know."""
        return self._voted.by_txid

    # ---- what clients and groups ask

    def commit(self, client: ClientConnection, request_id: int, txid: bytes, parts: list[Any]) -> None:
        """Commit a transaction, and answer how it has ended. A client may ask again, with the same parts."""
        shard_map = self._check_ready()
        _check_txid(txid)
        raise_if_refused(refuse_parts(parts, shard_map.shards, self._machine.level))
        check_item_counts(parts)
        shards = [part[0] for part in parts]
        _check_shards(shards, shard_map)
        packed = encode_body(parts)
        digest = blake2b(packed, digest_size=ID_BYTES).digest()
        txn = self._voted.by_txid.get(txid) or self._logged.by_txid.get(txid)
        if txn is None:
            txn = OpenTransaction(txid, digest, shards, parts, len(packed))
            if self._is_decided_by_votes(txid):
                self._ballot(txn).ask_for_votes()
            else:
                self._groups.start(self._commit(self._logged.admit(txn)), "commit")
        txn.wait((client, request_id, True), digest)

    def resolve(self, client: ClientConnection, request_id: int, txid: bytes, shards: Sequence[int]) -> None:
        """Answer whether a transaction over these shards is committed. If the answer is no, it never will be."""
        shard_map = self._check_ready()
        _check_txid(txid)
        _check_shards(shards, shard_map)
        txn = self._voted.by_txid.get(txid) or self._logged.by_txid.get(txid)
        if txn is None:
            txn = self._logged.admit(OpenTransaction(txid, b"", shards, [], 0))
            self._groups.start(self._fence(txn), "fence")
        txn.wait((client, request_id, False))

    def doubt(self, client: ClientConnection, request_id: int, txids: Sequence[bytes]) -> None:
        """Answer a group that has prepared these transactions and heard no decision: tell it the state of each."""
        self._check_ready()
        for txid in txids:
            _check_txid(txid)
        if self._doubt_requests >= DOUBT_REQUESTS_MAX:
            raise Busy("too many queries about in-doubt transactions are in progress")
        self._doubt_requests += 1
        self._groups.start(self._answer_doubt(client, request_id, txids), "doubt")

    def recover(self, voters: Mapping[bytes, list[int]]) -> None:
        """Begin to end transactions whose votes a group holds. `voters` has all their shards, by txid."""
        shard_map = self._check_ready()
        for txid, shards in voters.items():
            _check_txid(txid)
            _check_shards(shards, shard_map)
            if txid not in self._voted.by_txid:
                self._ballot(OpenTransaction(txid, b"", shards, [], 0)).probe()

    def _check_ready(self) -> ShardMap:
        if not self._has_taken_over or self._locations.latest is None:
            raise Busy("a new coordinator leader is taking over")
        return self._locations.latest

    def _is_decided_by_votes(self, txid: bytes) -> bool:
        """Whether the votes decide a commit that this leader doesn't drive yet.

        The level is in the log, and so are all BEGINs of earlier leaders. So no transaction can be decided both ways.
        """
        machine = self._machine
        if machine.level < VOTES_LEVEL or machine.is_expired(txid):
            return False
        self._replica.check_readable()
        return machine.record(self._store.engine, txid) is None and not self._is_for_shards_to_say(txid)

    def _ballot(self, txn: OpenTransaction) -> Ballot:
        return Ballot(self._voted.admit(txn), self._voted, self._groups, self._gid, self._group_term)

    # ---- one transaction

    async def _commit(self, txn: OpenTransaction) -> None:
        """Log that the transaction begins, ask for the votes at the same time, and drive the transaction to its end.

        A client thus waits for two rounds of consensus instead of three. The votes are asked for this early only if the
        transaction is new: it has no record, although all entries of earlier terms are applied, and this leader doesn't
        drive it yet. If this leader dies before the beginning is logged, the next one finds what the groups have
        prepared, and aborts it (`_resolve_group`).
        """
        votes: Votes | None = None
        try:
            self._replica.check_readable()
            if self._is_for_shards_to_say(txn.txid) and not self._machine.is_expired(txn.txid):
                await self._settle(txn)
                return
            known = self._machine.record(self._store.engine, txn.txid)
            begun = submit(self._replica, [op.BEGIN, txn.txid, txn.digest, txn.shards])
            if known is None and not self._machine.is_expired(txn.txid) and not begun.done():
                votes = self._ask_for_votes(txn)
            state = _state_found(await begun)
            await self._failpoints.reach("coordinator logged begin")
            await self._drive(txn, state, votes)
        except RaftKVError as error:
            self._logged.close(txn)
            txn.refuse(error)
        finally:
            if votes is not None:
                votes[0].cancel()

    async def _fence(self, txn: OpenTransaction) -> None:
        """Log a fence, which keeps a transaction without a record from ever beginning. Then drive it to its end.

        A transaction that has a record goes on from the state in it.
        """
        try:
            self._replica.check_readable()
            if self._is_for_shards_to_say(txn.txid) and not self._machine.is_expired(txn.txid):
                await self._settle(txn)
                return
            result = await propose(self._replica, [op.FENCE, txn.txid, list(txn.shards)])
        except RaftKVError as error:
            self._logged.close(txn)
            txn.refuse(error)
            return
        await self._failpoints.reach("coordinator logged fence")
        await self._drive(txn, TxnState(result[1]))

    async def _drive(self, txn: OpenTransaction, state: TxnState, votes: Votes | None = None) -> None:
        """Take a transaction from `state`, which is logged, to its end: count votes, log the decision, tell the shards.

        `votes` is given if the votes have been asked for already.
        """
        known = self._machine.open.get(txn.txid)
        if known is not None:
            txn.shards = list(known.shards)
        was_fenced = state == TxnState.FENCED
        refusal: RaftKVError | None = None
        if state == TxnState.BEGUN:
            refusal = await self._count_votes(*(votes or self._ask_for_votes(txn)))
            if refusal is None:
                await self._failpoints.reach("coordinator got all votes")
            state = await self._log_end(op.DECIDE, txn.txid, refusal is None)
            await self._failpoints.reach("coordinator logged decision")
        elif was_fenced:
            states = await self._tell(txn, False)
            await self._failpoints.reach("coordinator got all outcomes")
            if self._is_forgotten(states):
                await self._propose_surely([op.UNFENCE, txn.txid])
                self._give_up(txn)
                return
            state = await self._log_end(op.SETTLE, txn.txid, YES in states.values())
        self._logged.decided(txn, state, refusal)
        await self._failpoints.reach("coordinator answered")
        if txn.txid in self._machine.open:
            if not was_fenced:  # the shards of a fenced transaction have logged its end when they answered
                await self._tell(txn, state == TxnState.COMMITTED)
            await self._failpoints.reach("coordinator got all acknowledgements")
            self._ended.append(txn.txid)
            self._has_ended.set()
        else:
            self._logged.close(txn)

    def _is_forgotten(self, states: Mapping[int, int]) -> bool:
        """Whether a shard may have committed a fenced transaction, and dropped or lost its outcome since.

        Tombstones don't rule that out: a fence also leaves them in shards that never took part.
        """
        return self._machine.level >= VOTES_LEVEL and FORGOTTEN in states.values() and YES not in states.values()

    def _give_up(self, txn: OpenTransaction) -> None:
        self._logged.close(txn)
        txn.refuse(Expired("the transaction is too old"))

    def _ask_for_votes(self, txn: OpenTransaction) -> Votes:
        verdict: Verdict = asyncio.get_running_loop().create_future()

        def on_vote(vote: int | RaftKVError) -> None:
            if not verdict.done() and (isinstance(vote, RaftKVError) or not requests.unvoted):
                verdict.set_result(vote if isinstance(vote, RaftKVError) else None)

        requests = VoteRequests(self._groups, [TXN_PREPARE, txn.txid, self._gid, self._group_term], txn.parts, on_vote)
        if txn.parts:
            requests.send(list(requests.unvoted))
        else:
            verdict.set_result(Aborted("the coordinator no longer has the transaction's contents"))
        return requests, verdict

    async def _count_votes(self, requests: VoteRequests, verdict: Verdict) -> RaftKVError | None:
        """Wait for the votes. Return None if all shards say yes, else the error that says why not.

        A group's Expired becomes Aborted: Expired would tell the client that the outcome is unknown.
        """
        timeout_s = open_transactions.PREPARE_TIMEOUT_S
        await asyncio.wait([verdict], timeout=timeout_s)
        requests.cancel()
        refusal = verdict.result() if verdict.done() else requests.timed_out(timeout_s)
        return Aborted(str(refusal)) if isinstance(refusal, Expired) else refusal

    async def _tell(self, txn: OpenTransaction, commit: bool) -> dict[int, int]:
        """Tell every shard the decision until it has acknowledged it. Return how the transaction ended in each."""
        return await states_of(self._groups, [TXN_DECIDE, txn.txid, commit], txn.txid, txn.shards)

    # ---- transactions of coordinators that are lost

    @property
    def _group_term(self) -> int:
        """The term with which this leader comes to groups: above all terms of a lost group with the same gid.

        Terms are counted from the map time at which that was given up, since no group has an election in each ms.
        """
        return self.term + self._locations.coordinators_lost.get(self._gid, 0)

    def _is_for_shards_to_say(self, txid: bytes) -> bool:
        """Whether coordinators that are lost may have decided this transaction: it is older than the loss, and has no
        record here."""
        lost_ms = self._locations.coordinators_lost.values()
        if not lost_ms or txid_ms(txid) > max(lost_ms):
            return False
        return self._machine.record(self._store.engine, txid) is None

    def _settle_stray(self, txid: bytes) -> None:
        """Begin to end a transaction of lost coordinators that is prepared in some shards. Nobody knows in which."""
        if txid not in self._logged.by_txid:
            assert self._locations.latest is not None
            txn = self._logged.admit(OpenTransaction(txid, b"", range(self._locations.latest.shards), [], 0))
            self._groups.start(self._settle(txn, is_stray=True), "stray transaction")

    async def _settle(self, txn: OpenTransaction, *, is_stray: bool = False) -> None:
        """End a transaction of lost coordinators by what its shards know of it, and answer who waits for that.

        Nothing is logged here: whoever has to begin again finds the same, since no shard commits the transaction unless
        one has before. If it `is_stray`, only those shards are told that have prepared it.
        """
        states = await asyncio.gather(*(self._state_in(txn.txid, shard) for shard in txn.shards))
        commit = State.COMMITTED in states
        if is_stray:
            txn.shards = [n for n, state in zip(txn.shards, states, strict=True) if state is State.BEGUN]
        if txn.shards:
            told = await self._tell(txn, commit)
            commit |= YES in told.values()  # late votes may have committed it
            if not commit and self._is_forgotten(told):
                self._give_up(txn)
                return
        self._logged.decided(txn, TxnState.COMMITTED if commit else TxnState.ABORTED, None)
        self._logged.close(txn)

    async def _state_in(self, txid: bytes, shard: int) -> State:
        """Ask a shard what it knows of a transaction, until it answers.

        If coordinators that live have prepared the transaction there, wait until they have ended it.
        """
        backoff_s = BACKOFF_S_MIN
        while self._locations.given_up_ms <= txid_ms(txid):
            gid = self._locations.group_of(shard)
            try:
                answer = await self._groups.request(gid, Verb.READ, [0, ReadOp.OUTCOME, shard, txid])
                state, _, *prepared_by = answer or [State.UNKNOWN, 0]
                if state != State.BEGUN or self._locations.coordinators_lost.keys() >= set(prepared_by) - {0}:
                    return State(state)
            except WrongGroup as error:
                self._locations.not_here(shard, gid, error.holder_gid)
            except (RaftKVError, OSError):
                pass
            backoff_s = await self._back_off(backoff_s, BACKOFF_S_MAX)
        return State.UNKNOWN

    # ---- ends

    async def _log_ends(self) -> None:
        """Log which transactions have ended, many in one entry, as long as this replica leads."""
        while True:
            await self._has_ended.wait()
            await asyncio.sleep(END_DELAY_S)
            ended, self._ended = self._ended, []
            self._has_ended.clear()
            await self._propose_surely([op.END, ended])
            for txid in ended:
                if txid in self._logged.by_txid:
                    self._logged.close(self._logged.by_txid[txid])

    # ---- a new leader

    async def _take_over(self) -> None:
        """Go on with the transactions that earlier leaders left open. Then accept new ones, and log when they end."""
        await self._propose_surely([op.TAKE_OVER])
        await self._failpoints.reach("coordinator took over")
        left = sorted(self._machine.open.items())
        if left:
            log.info("%s: taking over %d transactions", self._name, len(left))
        for txid, record in left:
            txn = self._logged.by_txid[txid] = OpenTransaction(txid, record.digest, record.shards, [], 0)
            self._groups.start(self._drive(txn, record.state), "take-over of a transaction")
        self._has_taken_over = True
        self.map_changed()
        await self._log_ends()

    async def _resolve_group(self, gid: int) -> None:
        """Have a group refuse PREPAREs of earlier leaders from now on, and end what it has prepared for them.

        Some of these transactions have no record, because their leader died before it had logged that they begin.
        """
        backoff_s = BACKOFF_S_MIN
        while True:
            try:
                command = encode_body([TXN_RESOLVE, self._gid, self._group_term])
                found, voters = decode_resolve_reply(await self._groups.request(gid, Verb.TXN, [command]))
                self.recover(voters)
                break
            except (RaftKVError, OSError):
                longest_s = BACKOFF_S_MAX / 4 if self._locations.is_member(gid) else DEPARTED_BACKOFF_S_MAX
                backoff_s = await self._back_off(backoff_s, longest_s)
        await self._failpoints.reach("coordinator resolved a group")
        if not found:
            return
        for txid, state in (await self._states_surely(list(found))).items():
            txn = self._logged.by_txid.get(txid)
            if state != State.BEGUN and (txn is None or not set(found[txid]) <= set(txn.shards)):
                stray = OpenTransaction(txid, b"", found[txid], [], 0)
                self._groups.start(self._drive_stray(stray, state == State.COMMITTED), "stray transaction")

    async def _drive_stray(self, txn: OpenTransaction, commit: bool) -> None:
        """Tell the decision to shards that have prepared a transaction, but that no record of it names."""
        await self._tell(txn, commit)

    async def _answer_doubt(self, client: ClientConnection, request_id: int, txids: Sequence[bytes]) -> None:
        try:
            states = await self._states(txids)
        except RaftKVError as error:
            client.refuse(request_id, error)
        else:
            client.reply(request_id, [[txid, int(state)] for txid, state in states.items()])
        self._doubt_requests -= 1

    async def _states_surely(self, txids: Sequence[bytes]) -> dict[bytes, State]:
        backoff_s = BACKOFF_S_MIN
        while True:
            try:
                return await self._states(txids)
            except RaftKVError:
                backoff_s = await self._back_off(backoff_s, BACKOFF_S_MAX)

    async def _states(self, txids: Sequence[bytes]) -> dict[bytes, State]:
        """Return the state of each transaction. For one without a record, first log that it is aborted for ever.

        One of lost coordinators counts as undecided, and soon its shards are told how it ends.

        Raise a RaftKVError if a state can't be read or logged.
        """
        self._replica.check_readable()
        states: dict[bytes, State] = {}
        fences: dict[bytes, asyncio.Future[Any]] = {}
        for txid in txids:
            record = self._machine.record(self._store.engine, txid)
            if self._is_for_shards_to_say(txid):
                self._settle_stray(txid)
                states[txid] = State.BEGUN
            elif record is None:
                fences[txid] = submit(self._replica, [op.FENCE, txid, []])
            else:
                states[txid] = wire_state(record.state)
        for txid, fence in fences.items():
            states[txid] = wire_state(_state_found(await fence))
        return states

    # ---- inside

    async def _propose_surely(self, command: list[Any]) -> list[Any]:
        """Propose a command again and again until it is applied. The waiting task is cancelled when the term ends."""
        backoff_s = BACKOFF_S_MIN
        while True:
            try:
                return await propose(self._replica, command)
            except RaftKVError as error:
                log.debug("%s: command %d: %s", self._name, command[0], error)
                backoff_s = await self._back_off(backoff_s, BACKOFF_S_MAX / 4)

    async def _log_end(self, command: int, txid: bytes, commit: bool) -> TxnState:
        """Log a decision. Return the transaction's final state, which the first decision in the log determines."""
        return TxnState((await self._propose_surely([command, txid, commit]))[1])

    async def _back_off(self, backoff_s: float, longest_s: float) -> float:
        """Wait before the next attempt, for a random time between half of `backoff_s` and all of it.

        Return the next `backoff_s`: twice as long, but at most `longest_s`.
        """
        await asyncio.sleep(self._groups.jittered_s(backoff_s))
        return min(2 * backoff_s, longest_s)


def _state_found(result: Any) -> TxnState:
    """Return the transaction's state from the result of a BEGIN or FENCE. Raise the error if it was refused."""
    if isinstance(result, RaftKVError):
        raise result
    raise_if_refused(result)
    return TxnState(result[1])


def _check_txid(txid: bytes) -> None:
    if not is_txid(txid):
        raise BadRequest("the transaction ID is not 16 bytes that begin with a timestamp")


def _check_shards(shards: Sequence[int], shard_map: ShardMap) -> None:
    for shard in shards:
        if shard >= shard_map.shards:
            raise BadShard(shard, shard_map.shards)
