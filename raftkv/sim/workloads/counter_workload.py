"""Clients that increment a few hot counters, and the check that every increment applies exactly once.

Every increment adds 1, so the sum that it returns is its position in the order of all increments of its key. That makes
linearizability checkable without a search:

- no two increments return the same sum,
- the values that increments and reads return respect real time,
- each value that no acknowledged increment returned is explained by an earlier increment with an unknown outcome.

The run ends with a read of every counter. By these rules it is at least the number of acknowledged increments, and at
most that plus the unknown ones. These operations are not part of the run's history, whose format has no increment.

The increments of every second counter pass a TTL that outlasts the run. Reads must always find the same expiry time.
If the scenario has `caps`, it has one more counter, some of whose increments limit the TTL. Later reads must find at
most that TTL, and the expiry time must never rise.
"""

from __future__ import annotations

import math
import random
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from typing import NamedTuple

from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Value
from raftkv.protocol.errors import BadCounter, RaftKVError
from raftkv.sim.check.history import Status
from raftkv.sim.recorder import Recorder
from raftkv.sim.scenario import CounterPlan

TTL_S = 1e6


class Observation(NamedTuple):
    """The value that an increment or a read returned. An absent key counts as 0."""

    value: int
    called_ns: int
    returned_ns: int

    def __str__(self) -> str:
        return f"{self.value} at {self.called_ns / 1e9:.3f}..{self.returned_ns / 1e9:.3f}"


class Expiry(NamedTuple):
    """What a read has found. Both times are infinite for a counter that doesn't expire."""

    ttl_s: float
    expires_ms: float


_NEVER = Expiry(math.inf, math.inf)


@dataclass(slots=True)
class CounterHistory:
    """The operations on one counter. Increments that definitely failed are left out."""

    increments: list[Observation] = field(default_factory=list)
    reads: list[Observation] = field(default_factory=list)
    unknown_ns: list[int] = field(default_factory=list)
    """The call times of the increments that are in flight or have an unknown outcome, ascending."""
    ttl_s: float | None = None
    expiries_ms: set[int | None] = field(default_factory=set)
    """The expiry times that reads have found."""
    is_capped: bool = False
    bound: Expiry = _NEVER
    """The lowest cap that was acknowledged, and the earliest expiry time that was read."""
    excess: str | None = None
    """A read that has exceeded the `bound` of the time at which it was called."""

    def note_expiry(self, found: Value, bound: Expiry) -> None:
        """Take the result of a read that was called when `bound` applied."""
        self.expiries_ms.add(found.expires_ms)
        expiry = Expiry(found.ttl_s or math.inf, found.expires_ms or math.inf)
        if expiry.ttl_s > bound.ttl_s or expiry.expires_ms > bound.expires_ms:
            self.excess = f"WrongExpiry ({expiry}, after {bound})"
        self.bound = self.bound._replace(expires_ms=min(self.bound.expires_ms, expiry.expires_ms))

    def problem(self) -> str | None:
        """Describe an operation that isn't linearizable; None if there is none."""
        return self._duplicate() or self._out_of_order() or self._unexplained() or self._wrong_expiry()

    def _wrong_expiry(self) -> str | None:
        if self.is_capped:
            return self.excess
        if len(self.expiries_ms) > 1 or any((found is None) != (self.ttl_s is None) for found in self.expiries_ms):
            return f"WrongExpiry ({sorted(self.expiries_ms, key=str)}, with a TTL of {self.ttl_s})"
        return None

    def _duplicate(self) -> str | None:
        for one, other in pairwise(sorted(self.increments)):
            if one.value == other.value:
                return f"DuplicateSum ({one}, and {other})"
        return None

    def _out_of_order(self) -> str | None:
        by_return = sorted(self.increments + self.reads, key=lambda seen: seen.returned_ns)
        returns_ns = [seen.returned_ns for seen in by_return]
        highest = list(accumulate(by_return, max, initial=Observation(0, 0, 0)))
        for operations, step in ((self.increments, 1), (self.reads, 0)):
            for seen in operations:
                before = highest[bisect_right(returns_ns, seen.called_ns - 1)]
                if seen.value < before.value + step:
                    return f"WentBack ({before}, then {seen})"
        return None

    def _unexplained(self) -> str | None:
        sums = sorted(seen.value for seen in self.increments)
        for seen in sorted(self.increments + self.reads):
            acknowledged = bisect_right(sums, seen.value)
            unknown = bisect_right(self.unknown_ns, seen.returned_ns)
            if seen.value > acknowledged + unknown:
                return f"TooHigh ({seen}, after {acknowledged} acknowledged and {unknown} unknown increments)"
        return None


class CounterRecorder:
    """The histories of all counters of a run, by key."""

    def __init__(self, recorder: Recorder, plan: CounterPlan) -> None:
        self.recorder = recorder
        self.plan = plan
        numbers = range(plan.keys if plan.users else 0)
        self.histories = {b"n%d" % number: CounterHistory(ttl_s=TTL_S if number % 2 else None) for number in numbers}
        if plan.users and plan.caps:
            self.histories[b"capped"] = CounterHistory(is_capped=True)

    async def read_all(self, kv: RaftKV, host: str) -> list[str]:
        """Read every counter. Return the unanswered reads."""
        reader = CounterUser(host, kv, self, random.Random(0))
        return [f"get {key!r}" for key in self.histories if not await reader.read(key)]

    def problem(self) -> str | None:
        """Describe an operation that isn't linearizable; None if there is none."""
        for key, history in self.histories.items():
            found = history.problem()
            if found is not None:
                return f"{found}: key {key.decode()}"
        return None


class CounterUser:
    """One sequential user that increments and reads all counters."""

    def __init__(self, host: str, kv: RaftKV, counters: CounterRecorder, rng: random.Random) -> None:
        self._host = host
        self._kv = kv
        self._plan = counters.plan
        self._histories = counters.histories
        self._recorder = counters.recorder
        self._rng = rng

    async def act(self) -> None:
        keys, choice = list(self._histories), self._rng.random()
        if choice < self._plan.reads:
            await self.read(self._rng.choice(keys))
        elif choice < self._plan.reads + self._plan.transactions:
            await self._increment(self._rng.sample(keys, min(len(keys), self._rng.randint(1, 2))), in_transaction=True)
        else:
            await self._increment([self._rng.choice(keys)], in_transaction=False)

    async def read(self, key: bytes) -> bool:
        """Read a counter, and return whether there was an answer."""
        called_ns, bound = self._recorder.now_ns(), self._histories[key].bound
        try:
            found = await self._kv.get(key)
        except RaftKVError:
            self._count(called_ns, Status.FAIL)
            return False
        value = 0 if found is None else int(found.value)
        if found is not None:
            self._histories[key].note_expiry(found, bound)
        self._histories[key].reads.append(Observation(value, called_ns, self._recorder.now_ns()))
        self._count(called_ns, Status.OK)
        return True

    async def _increment(self, keys: Sequence[bytes], *, in_transaction: bool) -> None:
        caps = {key: self._cap_s(key) for key in keys}

        async def incr(target: RaftKV | Transaction, key: bytes) -> int:
            return await target.incr(key, ttl_s=self._histories[key].ttl_s, max_ttl_s=caps[key])

        async def body(txn: Transaction) -> list[int]:
            return [await incr(txn, key) for key in keys]

        kv, recorder, histories = self._kv, self._recorder, [self._histories[key] for key in keys]
        called_ns, ttl_s = recorder.now_ns(), histories[0].ttl_s
        for history in histories:
            history.unknown_ns.append(called_ns)  # it stays there if this process is killed
        try:
            sums = await kv.run_transaction(body) if in_transaction else [await incr(kv, keys[0])]
        except BadCounter:
            raise  # no user writes anything but counters, so this fails the run
        except RaftKVError as error:
            recorder.probes.hit(f"client got {type(error).__name__}")
            self._count(called_ns, Status.FAIL if error.definite else Status.UNKNOWN)
            if not error.definite:
                return
        else:
            for history, total, cap_s in zip(histories, sums, caps.values(), strict=True):
                history.bound = history.bound._replace(ttl_s=min(history.bound.ttl_s, cap_s or math.inf))
                history.increments.append(Observation(total, called_ns, recorder.now_ns()))
            self._count(called_ns, Status.OK)
            recorder.probes.hit("increment in a transaction" if in_transaction else self._probe(ttl_s, caps[keys[0]]))
        for history in histories:
            history.unknown_ns.remove(called_ns)

    def _cap_s(self, key: bytes) -> int | None:
        """Return the next `max_ttl_s`. The caps fall on average, so that some are below the TTL and some above."""
        if not self._histories[key].is_capped or self._rng.random() >= self._plan.caps:
            return None
        return round(TTL_S - self._recorder.now_ns() / 1e7) + self._rng.randrange(200)

    def _probe(self, ttl_s: float | None, cap_s: float | None) -> str:
        return f"increment with {'INCR_CAPPED' if cap_s is not None else 'INCR' if ttl_s is None else 'INCR_EXPIRING'}"

    def _count(self, called_ns: int, status: Status) -> None:
        self._recorder.ended(self._host, called_ns, self._recorder.now_ns(), status)
