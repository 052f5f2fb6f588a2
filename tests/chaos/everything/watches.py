"""Watchers of counters. Every write adds 1, so the values alone show a gap or a duplicate.

WatchIsComplete       between resets, a key's values are consecutive, a shard's revisions ascend, and the last is stored
WatchIsAtomic         two keys of one shard, which are only written together, are equal after each batch
ListingMatchesState   a listing has every write that was acknowledged before the watch began
ProgressIsTrue        `Progress` follows every write that was acknowledged before its `as_of`
"""

import time
from bisect import insort
from functools import partial

from raftkv.client.watch.events import Changes, Progress, Reset, Synced
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.workloads.counter_workload import CounterHistory, Observation
from tests.chaos.everything.stage import until_done

PREFIX = b"w/"
TWINS = (b"w/{t}1", b"w/{t}2")
SINGLES = tuple(b"w/%d" % number for number in range(8))
WRITERS = 2
THINK_S = 0.3
SESSION_S = 10.0
"""The mean time after which a watcher closes its watch, and resumes from its token."""


class View:
    """Checks the events of one watcher against the `counters`, which are the writers' histories by key."""

    def __init__(self, stage, counters):
        self.values = {}
        self.token = None
        self.began_s = self.as_of_s = 0.0
        self._stage = stage
        self._counters = counters
        self._revisions = None
        """By shard; None during a listing."""

    def take(self, event):
        hit = self._stage.probes.hit
        match event:
            case Reset():
                self.values, self._revisions = {}, None
                hit("watch resets")
            case Changes(changes):
                for change in changes:
                    self._change(change)
                if self._revisions is not None:
                    hit("changes delivered", len(changes))
                    if len(twins := {self.values.get(key) for key in TWINS}) > 1:
                        self._stage.violate(f"WatchIsAtomic: a batch leaves the keys {TWINS} at {twins}")
            case Synced():
                self._revisions = {}
                self._check_covers("ListingMatchesState", max(self.began_s, self.as_of_s))
                hit("listings")
            case Progress(as_of_s):
                self.as_of_s = as_of_s
                self._check_covers("ProgressIsTrue", as_of_s)
                hit("progress events")

    def _change(self, change):
        value, last = int(change.value or 0), self.values.get(change.key, 0)
        is_listed = self._revisions is None and not last
        if change.kind != "put" or not (is_listed or value == last + 1):
            self._stage.violate(f"WatchIsComplete: got {change} after the value {last}")
        self.values[change.key] = value
        if self._revisions is not None:
            if change.revision < self._revisions.get(change.shard, 0):
                self._stage.violate(f"WatchIsComplete: got {change} after revision {self._revisions[change.shard]}")
            self._revisions[change.shard] = change.revision

    def _check_covers(self, invariant, time_s):
        for key, counter in self._counters.items():
            least = max((each.value for each in counter.increments if each.returned_ns < time_s * 1e9), default=0)
            if (seen := self.values.get(key, 0)) < least:
                self._stage.violate(f"{invariant}: {key} is {seen}, but {least} was acknowledged before {time_s:.3f}")


class Watches:
    def __init__(self, stage):
        self._stage = stage
        self._counters = {key: CounterHistory() for key in TWINS + SINGLES}
        self._views = {reads: View(stage, self._counters) for reads in ("leader", "follower")}

    def clients(self):
        return [*(self._writer() for _ in range(WRITERS)), *map(self._watcher, self._views)]

    async def _writer(self):
        async with self._stage.connect() as kv:
            await self._stage.repeat(partial(self._write, kv), THINK_S)

    async def _write(self, kv):
        rng, called_ns = self._stage.rng, time.monotonic_ns()
        keys = [rng.choice(SINGLES), *rng.choice(((), TWINS))]
        try:
            if len(keys) == 1:
                values = [await kv.incr(keys[0])]
            else:
                async with kv.transaction() as txn:
                    values = [await txn.incr(key) for key in keys]
        except RaftKVError as error:
            for key in () if error.definite else keys:
                insort(self._counters[key].unknown_ns, called_ns)
            raise
        for key, value in zip(keys, values, strict=True):
            self._counters[key].increments.append(Observation(value, called_ns, time.monotonic_ns()))
        self._stage.probes.hit("watched writes", len(keys))

    async def _watcher(self, reads):
        stage = self._stage
        async with stage.connect(reads=reads) as kv:
            follow = partial(self._follow, kv, self._views[reads])
            await stage.repeat(lambda: follow(stage.now + stage.rng.uniform(0, 2 * SESSION_S)), THINK_S)

    async def _follow(self, kv, view, until_s):
        """Watch until there is progress as of `until_s`."""
        view.began_s = self._stage.now
        async with kv.watch(PREFIX, initial=view.token is None, after=view.token) as watch:
            self._stage.probes.hit("resumptions", int(view.token is not None))
            while view.as_of_s < until_s:
                event = await anext(watch)
                view.take(event)
                view.token = event.token

    async def check(self, kv):
        called_ns = time.monotonic_ns()
        stored = {key: int(found.value) async for key, found in kv.scan(PREFIX)}
        for key, counter in self._counters.items():
            counter.reads.append(Observation(stored.get(key, 0), called_ns, time.monotonic_ns()))
            if problem := counter.problem():
                self._stage.violate(f"IncrementsApplyOnce: {problem}: key {key}")
        for view in self._views.values():
            await until_done(self._follow, kv, view, self._stage.now)
            if view.values != stored:
                self._stage.violate(f"WatchIsComplete: a watcher ends with {view.values}, but {stored} is stored")
