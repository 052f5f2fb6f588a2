"""Users who watch with the SDK. They consume slowly at times, and resume from tokens after errors, crashes and at will.

The invariant WatchNeverHangs: a watcher that waits gets an event or an error within a bounded time.
"""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from raftkv.client.kv import RaftKV
from raftkv.client.watch.events import Changes, Event, Progress, Reset, Synced
from raftkv.protocol.errors import Busy, Locked, Unavailable, WrongPeer
from raftkv.sim.process import ClientProcess
from raftkv.sim.scenario import draw
from raftkv.sim.watch.oracle import Oracle, Selection
from raftkv.sim.watch.resets import Resets
from raftkv.sim.watch.sequences import Place, Sequence

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

SELECTIONS: Final = (
    Selection(b""),
    Selection(b"w/"),
    Selection(b"w/a"),
    Selection(b"w/{t}"),
    Selection(b"w/a1", is_exact=True),
    Selection(b"w/{t}1", is_exact=True),
)
SAVED_MAX: Final = 30
TWINS: Final = 0.3
SLOW_S: Final = (0.05, 4.0)
TICK_S: Final = 0.5
HANG_SLACK_S: Final = 12.0
"""A watch may be silent for twice its timeout and this: a last poll, searches for other groups and replicas."""


class Saved(NamedTuple):
    """A token, and where the watcher was then. `places` is None if it was listing."""

    token: str
    places: tuple[Place, ...] | None


class Watcher:
    """One watcher, whose saved tokens outlast its process. It ends once it has caught up after `ended_s()`."""

    def __init__(
        self, cluster: Cluster, oracle: Oracle, process: ClientProcess, number: int, ended_s: Callable[[], float]
    ) -> None:
        self.name = f"watcher {number} of {process.host}"
        self.is_done = False
        self._cluster = cluster
        self._oracle = oracle
        self._process = process
        self._ended_s = ended_s
        self._rng = rng = cluster.world.rng(self.name)
        self._timeout_s = draw(rng, cluster.scenario.watch.timeout_s)
        self._session_s = draw(rng, cluster.scenario.watch.session_s)
        self._slowness = rng.choice((0.0, 0.0, 0.02, 0.2))
        self._sequence = self._new_sequence()
        self._saved: list[Saved] = []
        self._silent_s: float | None = None
        """How long the watcher has waited for the next event, while its process ran; None if it doesn't wait."""

    def _new_sequence(self) -> Sequence:
        selections = list(SELECTIONS)
        if self._cluster.scenario.queues.users:  # only the first one has collections
            selections += SELECTIONS[:1] * len(SELECTIONS)
        selection, keys_only = self._rng.choice(selections), self._rng.random() < 0.25
        return Sequence(self._oracle, selection, keys_only, self._cluster.probes, self._violate)

    def _violate(self, invariant: str, text: str) -> None:
        self._cluster.violate(f"{invariant}: {self.name} on {self._sequence.selection.prefix!r}: {text}")

    async def main(self) -> None:
        rng, cluster = self._rng, self._cluster
        self._silent_s = None
        watchdog = asyncio.get_running_loop().create_task(self._watchdog())
        while not self.is_done:
            own = random.Random(rng.getrandbits(64))
            async with cluster.workload.connect(self._timeout_s, own, rng.choice(("leader", "follower"))) as kv:
                while not self.is_done:
                    await self._session(kv)
                    await asyncio.sleep(0.1 if cluster.workload.stopping else draw(rng, (0.01, 2.0)))
                    if rng.random() < 0.3:
                        break
        watchdog.cancel()

    async def _session(self, kv: RaftKV) -> None:
        """Open a watch, usually from the last token, and consume it until it fails or the watcher loses interest."""
        rng, saved = self._rng, self._saved
        choice = 1.0 if self._cluster.workload.stopping else rng.random()
        if choice < 0.12:
            self._sequence = self._new_sequence()
            saved.clear()
        elif choice < 0.35 and saved:
            del saved[rng.randrange(len(saved)) + 1 :]
        await self._watch(kv, None)

    def _start_twin(self, kv: RaftKV, resets: Resets) -> asyncio.Task[None]:
        """Start another watch of the same keys in the same client. The two come to share their polls."""
        twin, mine = copy.copy(self), self._sequence
        twin.name, twin._saved = f"twin of {self.name}", []
        twin._sequence = Sequence(self._oracle, mine.selection, mine.keys_only, self._cluster.probes, twin._violate)
        return asyncio.get_running_loop().create_task(twin._watch(kv, resets))

    async def _watch(self, kv: RaftKV, twin_of: Resets | None) -> None:
        rng, scheduler = self._rng, self._cluster.world.scheduler
        sequence, resumed, initial = self._sequence, self._saved[-1] if self._saved else None, rng.random() < 0.5
        prefix, is_exact = sequence.selection
        watch = kv.watch(
            b"" if is_exact else prefix,
            key=prefix if is_exact else None,
            initial=initial,
            after=None if resumed is None else resumed.token,
            keys_only=sequence.keys_only,
        )
        resets, entered_s = Resets(self._cluster, self._oracle, watch, sequence, self._violate), scheduler.now
        until_s = entered_s + rng.expovariate(1 / self._session_s)
        is_entered, twin = False, None
        if twin_of is not None:
            resets.join(twin_of)
        elif rng.random() < TWINS:
            twin = self._start_twin(kv, resets)
        try:
            async with watch:
                is_entered = True
                self._begin(resumed, initial, entered_s, resets)
                self._save(watch.token)
                while not self.is_done and (scheduler.now < until_s or self._cluster.workload.stopping):
                    self._silent_s = 0.0
                    event = await anext(watch)
                    self._silent_s = None
                    if not self._take(event, resets):
                        break
                    if rng.random() < self._slowness and not self._cluster.workload.stopping:
                        await asyncio.sleep(draw(rng, SLOW_S))
        except (Unavailable, Busy, Locked, WrongPeer):
            self._silent_s = None
            if is_entered:
                self._cluster.probes.hit("watch failed without progress")
                self._save(watch.token)
        finally:
            if twin is not None:
                twin.cancel()
        if twin is not None:
            await asyncio.wait([twin])
            if not twin.cancelled():
                twin.result()

    def _begin(self, resumed: Saved | None, initial: bool, entered_s: float, resets: Resets) -> None:
        sequence = self._sequence
        if resumed is not None and resumed.places is not None:
            sequence.places = list(resumed.places)
        elif resumed is None and not initial:
            sequence.start(entered_s)
        else:
            sequence.start_listing(entered_s)
            if resumed is not None:
                resets.times_s.append(entered_s)

    def _take(self, event: Event, resets: Resets) -> bool:
        """Check an event. Return False if the watcher stops in the middle of it."""
        sequence = self._sequence
        if isinstance(event, Changes):
            stops = len(event.changes) > 1 and self._rng.random() < 0.1 and not self._cluster.workload.stopping
            count = self._rng.randint(1, len(event.changes)) if stops else len(event.changes)
            for change in event.changes[:count]:
                sequence.change(change)
            if stops:
                self._save(event.token_at(count - 1))
                if any(place.lacking for place in sequence.places or ()):
                    self._cluster.probes.hit("watch resumed within a revision")
                return False
            sequence.end_of_batch({change.shard for change in event.changes})
        elif isinstance(event, Reset):
            if resets.times_s:
                sequence.start_listing(resets.times_s.pop(0))
            else:
                self._violate("ResetHasACause", f"reset ({event.reason}), although no poll has failed")
        elif isinstance(event, Synced):
            sequence.synced()
        elif isinstance(event, Progress):
            as_of_s = self._process.clock.true(event.as_of)
            sequence.progress(as_of_s)
            self.is_done = as_of_s > self._ended_s() and sequence.is_caught_up
        self._save(event.token)
        return True

    def _save(self, token: str) -> None:
        places = self._sequence.places
        self._saved.append(Saved(token, None if places is None else tuple(places)))
        del self._saved[:-SAVED_MAX]

    async def _watchdog(self) -> None:
        scheduler = self._cluster.world.scheduler
        while True:
            before_s = scheduler.now
            await asyncio.sleep(TICK_S)
            if self._silent_s is not None:
                was_paused = scheduler.now - before_s > 2 * TICK_S
                self._silent_s = 0.0 if was_paused else self._silent_s + TICK_S
                if self._silent_s > 2 * self._timeout_s + HANG_SLACK_S:
                    self._violate("WatchNeverHangs", f"neither an event nor an error for {self._silent_s} s")
