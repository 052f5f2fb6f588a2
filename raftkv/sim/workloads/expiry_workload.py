"""Clients that write keys with a TTL, and the check that no key expires too early or too late.

Each key has one writer and many readers. A value may expire no earlier than its TTL after the write was called, and
should expire no later than its TTL after the write returned. It is a violation if a value disappears before the first
bound, is still readable long after the second, or reappears.

Keys expire by group time, the clock of a group's log. Group time stops while the group has no leader or a shard
migrates, and never runs ahead. Early expiry is therefore always a violation. Late expiry is tolerated for as long as
faults were active.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Protocol

from raftkv.client.kv import RaftKV
from raftkv.client.values import Value
from raftkv.protocol.errors import CasMismatch, RaftKVError, VersionMismatch
from raftkv.sim.probes import Probes
from raftkv.sim.scenario import ExpiryPlan, draw

CLOCK_STEP_S = 0.003
"""A value may expire this much too early, because timestamps and TTLs are truncated to whole milliseconds."""
RECOVERY_S = 4.0
"""How long after a fault keys may still expire late. Group time lags until there is a new leader, which continues from
the last timestamp that it knows."""

Span = tuple[float, float]


class Recorder(Protocol):
    """The part of the run's recorder that these clients need."""

    probes: Probes

    def now_ns(self) -> int: ...

    def token(self) -> bytes: ...


@dataclass(slots=True)
class Write:
    """One write to a key. `value` is None only in a key's first entry, which stands for its absence before all writes.

    The value may expire from `earliest_s` on, and should have expired at `latest_s`. None means never; `latest_s` is
    also None without an answer. The value's TTL began at `ttl_start_s`. `returned_s` is None until the write is
    answered.
    """

    value: bytes | None
    called_s: float
    returned_s: float | None = None
    earliest_s: float | None = None
    latest_s: float | None = None
    ttl_start_s: float = 0.0


@dataclass(slots=True)
class Read:
    value: bytes | None
    called_s: float
    returned_s: float


@dataclass(slots=True)
class Key:
    """The writes and reads of one key. Its writes are sequential."""

    name: bytes
    writes: list[Write] = field(default_factory=lambda: [Write(None, 0.0, 0.0)])
    reads: list[Read] = field(default_factory=list)


class ExpiryRecorder:
    """Records what clients do with keys that expire.

    `all` has every key of the run, and `keys` the one that each user writes at present.
    """

    def __init__(self, recorder: Recorder, plan: ExpiryPlan) -> None:
        self.recorder = recorder
        self.plan = plan
        self.all: list[Key] = []
        self.keys: dict[ExpiryUser, Key] = {}

    def now_s(self) -> float:
        return self.recorder.now_ns() / 1e9

    def new_key(self, user: ExpiryUser) -> None:
        """Give a user a new key to write: at its start, and after each write with an unknown outcome."""
        self.all.append(Key(b"e%d" % len(self.all)))
        self.keys[user] = self.all[-1]

    async def read_all(self, kv: RaftKV) -> list[str]:
        """Wait until all values with a TTL must have expired, and read every key. Return the unanswered reads."""
        await asyncio.sleep(self.plan.ttl_s[1] + self.plan.late_s)
        reader = ExpiryUser(kv, self, random.Random(0))
        return [f"get {key.name!r}" for key in self.all if not await reader.read(key)]

    def problem(self, faults: Iterable[Span]) -> str | None:
        """Describe a read that violates the expiry rules; None if there is none.

        `faults` has the start and end of each fault, in virtual time.
        """
        spans = sorted((begin, end + RECOVERY_S) for begin, end in faults)
        for key in self.all:
            for read in key.reads:
                found = problem_of(key, read, lambda begin, end: overlap_s(spans, begin, end), self.plan.late_s)
                if found is not None:
                    return f"{found}: key {key.name.decode()}, read at {read.called_s:.3f}..{read.returned_s:.3f}"
        return None


def problem_of(key: Key, read: Read, faulty_s: Callable[[float, float], float], late_s: float) -> str | None:
    """Describe what is wrong with one read of a key; None if it is valid.

    A value may be seen for `late_s` after its TTL ends, plus the duration of faults since the TTL began.
    `faulty_s(begin, end)` says how much of a span of time had faults.
    """
    last = max(number for number, write in enumerate(key.writes) if _is_before(write, read))
    possible = [write for write in key.writes[last:] if write.called_s <= read.returned_s]
    if read.value is None:
        ends = [write.earliest_s for write in possible if write.value is not None]
        if len(ends) == len(possible) and all(end is None or end > read.returned_s + CLOCK_STEP_S for end in ends):
            return f"GoneTooEarly (expires at {min((end for end in ends if end is not None), default=0):.3f})"
        return None
    # If the value's expiry was changed, its last write determines how long it may be seen.
    seen = next((write for write in reversed(possible) if write.value == read.value), None)
    if seen is None:
        return f"NotTheLatest ({read.value!r})"
    if any(other.value is None and _is_before(seen, other) and _is_before(other, read) for other in key.reads):
        return "CameBack"
    if seen.latest_s is not None:
        late = read.called_s - seen.latest_s
        if late > late_s + faulty_s(seen.ttl_start_s, read.called_s):
            return f"SeenTooLate (by {late:.3f} s)"
    return None


def _is_before(one: Write | Read, other: Write | Read) -> bool:
    return one.returned_s is not None and one.returned_s < other.called_s


def overlap_s(spans: list[Span], begin: float, end: float) -> float:
    """How much of [begin, end) is covered by `spans`, which are ascending."""
    covered = 0.0
    for span_begin, span_end in spans:
        begin = max(begin, span_begin)
        if min(end, span_end) > begin:
            covered += min(end, span_end) - begin
            begin = span_end
    return covered


class ExpiryUser:
    """One sequential user that writes its own key and reads all users' keys."""

    def __init__(self, kv: RaftKV, recorder: ExpiryRecorder, rng: random.Random) -> None:
        self._kv = kv
        self._recorder = recorder
        self._rng = rng
        self._found: Value | None = None
        recorder.new_key(self)

    async def act(self) -> None:
        choice = self._rng.random()
        if choice < 0.7:
            await self.read(self._rng.choice(list(self._recorder.keys.values())))
        elif choice < 0.9:
            await self._put(draw(self._rng, self._recorder.plan.ttl_s))
        elif choice < 0.93:
            await self._put_keeping_expiry()
        elif choice < 0.96:
            await self._expire(draw(self._rng, self._recorder.plan.ttl_s))
        else:
            await self._put(None)

    async def read(self, key: Key) -> bool:
        """Read a key, and keep the answer in `_found`. Return whether there was one."""
        called_s = self._recorder.now_s()
        try:
            self._found = found = await self._kv.get(key.name)
        except RaftKVError:
            return False
        value = None if found is None else found.value
        key.reads.append(Read(value, called_s, self._recorder.now_s()))
        self._recorder.recorder.probes.hit(f"expiring key read: {'absent' if found is None else 'there'}")
        return True

    async def _put(self, ttl_s: float | None) -> None:
        key = self._recorder.keys[self]
        write = Write(self._recorder.recorder.token(), self._recorder.now_s())
        if ttl_s is not None:
            write.earliest_s, write.ttl_start_s = write.called_s + ttl_s, write.called_s
        key.writes.append(write)
        assert write.value is not None
        try:
            await self._kv.put(key.name, write.value, ttl_s=ttl_s)
        except RaftKVError:
            self._recorder.new_key(self)
            return
        write.returned_s = self._recorder.now_s()
        if ttl_s is not None:
            write.latest_s = write.returned_s + ttl_s

    async def _expire(self, ttl_s: float) -> None:
        """Set a new TTL on the current value of the user's key."""
        key = self._recorder.keys[self]
        if not await self.read(key) or self._found is None:
            return
        called_s = self._recorder.now_s()
        write = Write(self._found.value, called_s, earliest_s=called_s + ttl_s, ttl_start_s=called_s)
        key.writes.append(write)
        try:
            await self._kv.expire(key.name, ttl_s, if_version=self._found.version)
        except VersionMismatch:  # it has expired meanwhile
            key.writes.remove(write)
        except RaftKVError:
            self._recorder.new_key(self)
        else:
            write.returned_s = self._recorder.now_s()
            write.latest_s = write.returned_s + ttl_s
            self._recorder.recorder.probes.hit("a value got another expiry")

    async def _put_keeping_expiry(self) -> None:
        """Overwrite the user's key, and keep its expiry."""
        key = self._recorder.keys[self]
        if not await self.read(key) or self._found is None or self._found.expires_ms is None:
            return
        found = self._found
        write = replace(
            key.writes[-1], value=self._recorder.recorder.token(), called_s=self._recorder.now_s(), returned_s=None
        )
        key.writes.append(write)
        assert write.value is not None
        try:
            if found.version % 3 == 0:
                await self._kv.put(key.name, write.value, if_version=found.version, expires_ms=found.expires_ms)
            elif found.version % 3 == 1:
                await self._kv.put(key.name, write.value, if_version=found.version, keep_ttl=True)
            else:
                await self._kv.cas(key.name, found.value, write.value, keep_ttl=True)
        except (VersionMismatch, CasMismatch):  # it has expired meanwhile
            key.writes.remove(write)
        except RaftKVError:
            self._recorder.new_key(self)
        else:
            write.returned_s = self._recorder.now_s()
