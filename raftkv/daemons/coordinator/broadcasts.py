"""Sends a command to a set of shards and retries until each has responded, even if shards migrate.

A group gets one request for all its shards. Requests use callbacks on a persistent connection, not tasks. So the
requests of one event-loop iteration are batched into one socket write here and one entry in the group's log.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from raftkv.daemons.coordinator.locations import ShardLocations
from raftkv.daemons.coordinator.outages import REFUSALS, Outages
from raftkv.daemons.failpoints import Failpoints
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.daemons.tasks import Tasks
from raftkv.machines.commands.transactions import TxnCommand, TxnDecide, TxnResolve, TxnVote
from raftkv.machines.shard_map import NO_GROUP
from raftkv.machines.shardkv.transactions.participants import FORGOTTEN, NOT_HERE, VOTED
from raftkv.machines.txids import txid_ms
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import Aborted, Busy, Malformed, RaftKVError, Unavailable, WrongGroup
from raftkv.protocol.parts import Part
from raftkv.protocol.replies.transactions import decode_decide_reply, decode_vote_reply
from raftkv.protocol.requests.base import Request
from raftkv.protocol.requests.commands import TxnRequest
from raftkv.protocol.timeouts import ANSWER_S, vote_work_s

ASKS_AT_ONCE = 128
"""How many requests may be in flight to a group whose leader isn't known, or whose connection is congested."""
BACKOFF_S_MIN = 0.02
BACKOFF_S_MAX = 1.0


class Groups:
    """How the coordinators' leader reaches the groups, for one term. After `close` nothing is sent or delivered.

    `gid` is that of the coordinators, and `term` the leader's. `start` starts one of the term's `tasks`.
    """

    def __init__(
        self,
        calls: GroupCalls,
        locations: ShardLocations,
        tasks: Tasks,
        rng: random.Random,
        failpoints: Failpoints,
        gid: int,
        term: int,
    ) -> None:
        self.locations = locations
        self.failpoints = failpoints
        self.closed = False
        self._calls = calls
        self.start = tasks.start
        self._rng = rng
        self._asks: dict[int, asyncio.Semaphore] = {}
        self._gid = gid
        self._term = term
        self.outages = Outages(locations, self.request, self.start, self.announce)

    @property
    def term(self) -> int:
        """The term that this leader presents to groups. It is above all terms of lost coordinators with the same gid.

        Terms are counted from the cluster time at which those were declared lost: no group has an election every ms.
        """
        return self._term + self.locations.coordinators_lost.get(self._gid, 0)

    async def announce(self, gid: int) -> Any:
        """Make a group reject prepares from earlier leaders, and return its reply, which lists those that it holds."""
        return await self.request(gid, TxnRequest(TxnResolve(self._gid, self.term).encode()))

    def close(self) -> None:
        self.closed = True
        self.outages.close()
        self._calls.close()

    def jittered_s(self, backoff_s: float) -> float:
        return backoff_s * (0.5 + self._rng.random() / 2)

    def send(self, gid: int, command: TxnCommand, deliver: Callable[[Any], None]) -> asyncio.Task[None] | None:
        """Send a command to a group's leader, and call `deliver` later with its result or a RaftKVError.

        Return None if the command has been sent, once. Otherwise return the task that looks for the leader, and may
        send it to several replicas.
        """
        request, config_num = TxnRequest(command.encode()), self.locations.config_num
        timeout_s = ANSWER_S + vote_work_s(len(command.voters)) if type(command) is TxnVote else ANSWER_S
        if self._calls.send(gid, request, config_num, deliver, timeout_s):
            return None
        return self.start(self._deliver_answer(gid, request, config_num, deliver, timeout_s), "request to a group")

    async def _deliver_answer(
        self, gid: int, request: Request, config_num: int, deliver: Callable[[Any], None], timeout_s: float
    ) -> None:
        try:
            answer = await self._ask(gid, request, config_num, timeout_s, can_park=True)
        except RaftKVError as error:
            answer = error.with_traceback(None)
        except asyncio.CancelledError:
            return  # a cancelled task would keep the traceback, and with it the command, in a reference cycle
        deliver(answer)

    async def request(self, gid: int, request: Request) -> Any:
        """Send a request to a group's leader, and return the answer."""
        return await self._ask(gid, request, self.locations.config_num, ANSWER_S)

    async def _ask(self, gid: int, request: Request, config_num: int, timeout_s: float, can_park: bool = False) -> Any:
        if gid == NO_GROUP:
            raise Busy("no group serves the shard")
        async with self._asks.setdefault(gid, asyncio.Semaphore(ASKS_AT_ONCE)):
            if can_park and gid in self.outages.down:
                raise Unavailable(f"group {gid} is unavailable")
            try:
                return await self._calls.ask(gid, self.locations.addresses_of(gid), request, config_num, timeout_s)
            except OSError as problem:
                raise Unavailable(str(problem)) from None


CommandFor = Callable[[list[int]], TxnCommand]


class Broadcast:
    """A command in flight to shards. `command_for(shards)` returns the command for the shards of one group.

    `is_exact` says that no request was sent twice, or lost its answer.
    """

    def __init__(self, groups: Groups, command_for: CommandFor, failpoint: str, backoff_s_max: float) -> None:
        self.is_exact = True
        self._groups = groups
        self._command_for = command_for
        self._failpoint = failpoint
        self._backoff_s_max = backoff_s_max
        self._is_cancelled = False
        self._tasks: list[asyncio.Task[None]] = []

    def cancel(self) -> None:
        """Stop retrying, and ignore the answers that are in flight."""
        self._is_cancelled = True
        self._groups.outages.parked.pop(self, None)
        for task in self._tasks:
            task.cancel()
        self._tasks = []

    @property
    def is_over(self) -> bool:
        return self._is_cancelled or self._groups.closed

    def send(self, shards: Sequence[int], backoff_s: float = BACKOFF_S_MIN) -> None:
        if self.is_over:
            return
        outages = self._groups.outages
        for gid, theirs in self._groups.locations.by_group(shards).items():
            if gid in outages.down:
                outages.park(self, theirs)
                continue
            command = self._command_for(theirs)
            task = self._groups.send(gid, command, partial(self._answered, gid, theirs, backoff_s))
            if task is not None:
                self.is_exact = False
                self._tasks = [other for other in self._tasks if not other.done()] + [task]

    def _answered(self, gid: int, shards: list[int], backoff_s: float, answer: Any) -> None:
        if not self._groups.closed:
            self._groups.outages.note(gid, answer)
        if self.is_over:
            return
        if isinstance(answer, RaftKVError) and not answer.definite:
            self.is_exact = False
        try:
            left = self._take(gid, shards, answer)
        except Malformed:
            left = shards
        if left:
            pause_s = self._groups.jittered_s(backoff_s)
            asyncio.get_running_loop().call_later(pause_s, self.send, left, min(2 * backoff_s, self._backoff_s_max))

    def _take(self, gid: int, shards: list[int], answer: Any) -> list[int]:
        """Handle a group's answer, and return the shards that have to be asked again."""
        raise NotImplementedError


class VoteRequests(Broadcast):
    """A `TxnVote`. `on_vote` gets each group's yes, or its refusal.

    `unvoted` has the parts whose shards haven't voted yes yet.
    """

    def __init__(
        self,
        groups: Groups,
        parts: list[Part],
        request_for: Callable[[list[Part]], TxnVote],
        on_vote: Callable[[int | RaftKVError], None],
    ) -> None:
        unvoted = self.unvoted = {part.shard: part for part in parts}
        super().__init__(
            groups,
            lambda shards: request_for([unvoted[shard] for shard in shards]),
            "coordinator got a vote",
            BACKOFF_S_MAX / 4,
        )
        self._on_vote = on_vote

    def send(self, shards: Sequence[int], backoff_s: float = BACKOFF_S_MIN) -> None:
        """Request no vote while one of the groups is down: a yes would lock keys in the others until the timeout."""
        outages = self._groups.outages
        if outages.down_among(self.unvoted) and not self.is_over:
            outages.park(self, shards)
        else:
            super().send(shards, backoff_s)

    def timed_out(self, timeout_s: float) -> Aborted:
        gids = self._groups.outages.down_among(self.unvoted) or sorted(self._groups.locations.by_group(self.unvoted))
        which = f"group {gids[0]} has" if len(gids) == 1 else f"groups {', '.join(map(str, gids))} have"
        return Aborted(f"{which} not voted within {timeout_s:g} s")

    def _take(self, gid: int, shards: list[int], answer: Any) -> list[int]:
        if not isinstance(answer, RaftKVError):
            self._groups.failpoints.pass_by(self._failpoint, self._count, shards, decode_vote_reply(answer))
        elif isinstance(answer, REFUSALS) or is_out_of_space(answer):
            self._on_vote(answer)
        elif not isinstance(answer, WrongGroup):
            return shards
        elif len(shards) == 1:
            self._groups.locations.not_here(shards[0], gid, answer.holder_gid)
            return shards
        else:
            for shard in shards:  # the answer doesn't say which of them isn't there
                self.send([shard])
        return []

    def _count(self, shards: list[int], vote: int) -> None:
        if not self.is_over:
            for shard in shards:
                del self.unvoted[shard]
            self._on_vote(vote)


class StateRequests(Broadcast):
    """A command that each shard answers with a state. `on_states` gets `states` whenever there are new ones.

    If all data was declared lost after transaction `txid` began, all shards count as FORGOTTEN.
    """

    def __init__(
        self, groups: Groups, command_for: CommandFor, txid: bytes, on_states: Callable[[dict[int, int]], None]
    ) -> None:
        super().__init__(groups, command_for, "coordinator got an acknowledgement", BACKOFF_S_MAX)
        self.states: dict[int, int] = {}
        self._txid = txid
        self._on_states = on_states
        self._awaits_votes = type(command_for([])) is TxnDecide
        """A fence has to wait until the votes have decided the transaction."""

    def _take(self, gid: int, shards: list[int], answer: Any) -> list[int]:
        locations = self._groups.locations
        if self._txid and locations.given_up_ms > txid_ms(self._txid):
            self._note(dict.fromkeys(shards, FORGOTTEN))
            return []
        if isinstance(answer, WrongGroup):
            for shard in shards:
                locations.not_here(shard, gid, answer.holder_gid if shard == shards[0] else NO_GROUP)
        if isinstance(answer, RaftKVError):
            return shards
        states = decode_decide_reply(answer)
        heard: dict[int, int] = {}
        for shard in shards:
            state = states.get(shard, NOT_HERE)
            if state == NOT_HERE:
                locations.not_here(shard, gid)
            elif state != VOTED or not self._awaits_votes:
                heard[shard] = state
        if heard and self._txid:
            self._groups.failpoints.pass_by(self._failpoint, self._note, heard)
        elif heard:
            self._note(heard)
        return [shard for shard in shards if shard not in heard]

    def _note(self, heard: dict[int, int]) -> None:
        if not self.is_over:
            self.states.update(heard)
            self._on_states(self.states)


async def states_of(groups: Groups, command_for: CommandFor, txid: bytes, shards: Sequence[int]) -> dict[int, int]:
    """Send a command as `StateRequests` does, and return the states once all shards have answered."""
    done: asyncio.Future[dict[int, int]] = asyncio.get_running_loop().create_future()

    def on_states(states: dict[int, int]) -> None:
        if len(states) == len(shards) and not done.done():
            done.set_result(states)

    requests = StateRequests(groups, command_for, txid, on_states)
    requests.send(shards)
    try:
        return await done
    finally:
        requests.cancel()
