"""When things go wrong: some tracks of faults, each through a shuffled bag of its kinds again and again.

Half of the faults are alone, so that what clients wait for can be told to be theirs; the others meet those of the
other tracks. What happened is recorded with its times, by the same clock as the history. A fault that finds
something wrong by itself (a daemon that doesn't stop, or doesn't start) ends its track, and the run fails.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from raftkv.client.tasks import gather_ordered
from tests.chaos.faults import Fault, Scene

ALONE_SHARE = 0.5
AFTERMATH_S = 1.0
"""What clients wait for so soon after a fault's end is still that fault's; one that is alone stays so meanwhile."""


@dataclass(frozen=True)
class Event:
    """One fault that was done and undone."""

    kind: str
    start_ns: int
    end_ns: int
    text: str

    @property
    def seconds(self) -> float:
        return (self.end_ns - self.start_ns) / 1e9


@dataclass(frozen=True)
class Track:
    """Kinds of faults, one at a time, each `each` times at least, with pauses between them."""

    faults: Mapping[str, Fault]
    each: int
    pause_s: tuple[float, float]


@dataclass
class Nemesis:
    """`say` gets a line for each fault."""

    scene: Scene
    rng: random.Random
    say: Callable[[str], None]
    events: list[Event] = field(default_factory=list)
    _running: int = 0
    _alone: bool = False
    _turn: asyncio.Condition = field(default_factory=asyncio.Condition)

    @property
    def counts(self) -> Counter[str]:
        return Counter(event.kind for event in self.events)

    async def run(self, tracks: Sequence[Track], seconds: float) -> None:
        """All tracks for so long; then each goes on with the kinds that it hasn't had as often as it must."""
        end_s = time.monotonic() + seconds
        await gather_ordered([self._follow(track, end_s) for track in tracks if track.faults], len(tracks))
        await asyncio.sleep(end_s - time.monotonic())

    async def do(self, kind: str, fault: Awaitable[str]) -> bool:
        """Await a fault, and note it; whether it could be had."""
        start_ns = time.monotonic_ns()
        text = await fault
        if not text:
            return False
        event = Event(kind, start_ns, time.monotonic_ns(), text)
        self.events.append(event)
        self.say(f"{kind}: {text} ({event.seconds:.1f} s)")
        return True

    async def _follow(self, track: Track, end_s: float) -> None:
        rng = self.rng
        bag: list[str] = []
        happened = True
        while wanted := [kind for kind in track.faults if self.counts[kind] < track.each or time.monotonic() < end_s]:
            if not bag:
                bag = rng.sample(list(track.faults), len(track.faults))
            kind = bag.pop()
            if happened and kind not in wanted:  # otherwise it may make the last one possible, as a leave does a join
                continue
            alone = rng.random() < ALONE_SHARE
            async with self._stage(alone):
                if not (happened := await self.do(kind, track.faults[kind](self.scene))):
                    continue
                if alone:
                    await asyncio.sleep(AFTERMATH_S)
            await asyncio.sleep(rng.uniform(*track.pause_s))

    @asynccontextmanager
    async def _stage(self, alone: bool) -> AsyncIterator[None]:
        """Wait until a fault may begin: alone, or with one that isn't."""
        async with self._turn:
            await self._turn.wait_for(lambda: not self._alone and not (alone and self._running))
            self._running += 1
            self._alone = alone
        try:
            yield
        finally:
            self._running -= 1
            self._alone = False
            async with self._turn:
                self._turn.notify_all()
