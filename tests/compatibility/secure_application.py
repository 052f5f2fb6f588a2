"""application.py plus permissions, a watch, a lock and job queues.

One instance runs on the baseline's SDK and one on today's. They share the watched prefix, the lock and the queues. Each
writes a report beside its history, because lost and repeated jobs show only in both reports together.
"""

import itertools
import json
import time
from collections import Counter
from pathlib import Path

import raftkv
from tests.compatibility.application import HANG_S, Application

INSTANCES = 2
WATCHED = "app/watched/"
"""Every string with this prefix is a counter that rises by 1, so a watcher notices a gap."""
GUARDED = [f"{WATCHED}guarded-{number}" for number in range(4)]
JOBS, BACKLOG, INDEX = (WATCHED + name for name in ("jobs", "backlog", "index"))
"""A list on which consumers usually block, a long list, and a large sorted set."""
FENCE = "app/fence"
REVOKED_KEY = "revoked/key"
REQUEUE_S = 10
"""An element returns to its list if its delivery is not confirmed within this time (docs/using/collections.md)."""


class Cache:
    """The last change of each watched key. Between resets, no change may be missing or repeated."""

    def __init__(self):
        self.changes = {}
        self.is_synced = False
        self.token = None
        self.counts = Counter()

    def apply(self, event):
        self.token = event.token
        if isinstance(event, raftkv.Reset):
            self.changes, self.is_synced = {}, False
            self.counts[f"reset: {event.reason}"] += 1
        elif isinstance(event, raftkv.Synced):
            self.is_synced = True
        elif isinstance(event, raftkv.Changes):
            for change in event.changes:
                key = change.key.decode()
                if self.is_synced:
                    last = self.changes.get(key)
                    assert last is None or change.revision > last.revision, (last, change)
                    assert change.value is None or int(change.value) == self.counter(key) + 1, (last, change)
                    self.counts[change.type or change.kind] += 1
                self.changes[key] = change

    def counter(self, key):
        return int(self.changes[key].value) if key in self.changes else 0


class FullApplication(Application):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._cache = Cache()
        self._report = {"pushed": [], "indexed": [], "popped": [], "unconfirmed": [], "fences": []}
        self._last_settings = None

    def finish(self, history_file):
        """Follow the watch until all instances have stopped writing, and compare the cache with the cluster."""
        super().finish(history_file)
        cache, stopped, stopped_s = self._cache, f"{WATCHED}stopped", None
        with self._connect(**self._last_settings) as kv, kv.watch(WATCHED, after=cache.token) as watch:
            kv.run_transaction(lambda txn: txn.incr(stopped))
            for event in watch:
                cache.apply(event)
                if cache.is_synced and cache.counter(stopped) == INSTANCES:
                    stopped_s = stopped_s or time.monotonic()
                    if isinstance(event, raftkv.Progress) and event.as_of > stopped_s:
                        break
            cached = {each.key: (each.value, each.revision) for each in cache.changes.values() if each.value}
            assert cached == {key: tuple(found) for key, found in kv.scan(WATCHED)}
        Path(f"{history_file}.json").write_text(json.dumps({**self._report, "watched": cache.counts}))

    def _clients(self):
        return [*super()._clients(), self._watcher, self._lock, self._producer, self._consumer, self._denied]

    def _watcher(self, **settings):
        """A request is an increment, and lasts until the watch has delivered it."""
        self._last_settings, cache, key = settings, self._cache, WATCHED + self._name
        with self._connect(**settings) as kv, kv.watch(WATCHED, initial=True, after=cache.token) as watch:
            while True:
                written = kv.incr(key)
                while not cache.is_synced or cache.counter(key) < written:
                    cache.apply(next(watch))
                yield

    def _lock(self, **settings):
        """The holder reads outside its transaction, so only the lock prevents a lost update.

        The kept key exercises renewals, which a lock that is held this briefly doesn't need.
        """

        def write(txn):
            txn.guard(held)
            txn.put(FENCE, str(held.fence))
            for key in GUARDED:
                txn.put(key, str(count + 1))

        def number(key):
            found = kv.get(key)
            return int(found.value) if found else 0

        with self._connect(**settings) as kv, kv.keep(f"app/kept-{self._name}", "v", ttl_s=HANG_S) as kept:
            while True:
                with kv.lock("app/lock", ttl_s=HANG_S, wait_s=HANG_S) as held:
                    assert held.fence > number(FENCE)
                    count = number(GUARDED[0])
                    kv.run_transaction(write)
                    self._report["fences"].append(held.fence)
                    yield
                    assert held.fence == number(FENCE)
                kept.check()
                yield

    def _producer(self, **settings):
        """A job whose push fails is not resent."""

        def requests(node):
            while True:
                for queue in (JOBS, BACKLOG):
                    job = self._unique()
                    assert node.rpush(queue, job)
                    yield self._report["pushed"].append(job)
                assert node.zadd(INDEX, {job: hash(job) % 1000}) == 1
                yield self._report["indexed"].append(job)

        return self._with_failover(requests, settings)

    def _consumer(self, **settings):
        """A delivery may be unconfirmed if the connection breaks or stalls soon after it."""

        def requests(node):
            recent = []
            for queue in itertools.cycle([JOBS, BACKLOG]):
                start_s, is_healthy = time.monotonic(), False
                try:
                    if popped := node.blpop([queue], timeout=0.5):
                        self._report["popped"].append(popped[1].decode())
                        recent.append((popped[1].decode(), start_s))
                    yield
                    is_healthy = time.monotonic() - start_s < REQUEUE_S / 2
                finally:
                    recent = [(job, popped_s) for job, popped_s in recent if start_s - popped_s < REQUEUE_S]
                    if not is_healthy:
                        self._report["unconfirmed"] += [job for job, _ in recent]
                        recent = []

        return self._with_failover(requests, settings)

    def _denied(self, **settings):
        """If a restart has interrupted an earlier attempt, the client can't know that it was refused too."""
        with self._connect(**settings) as kv:
            while True:
                try:
                    kv.put(REVOKED_KEY, "v")
                except (raftkv.Denied, raftkv.OutcomeUnknown) as error:
                    assert "has no write permission" in str(error)
                else:
                    raise AssertionError("a revoked permission was accepted")
                yield


if __name__ == "__main__":
    FullApplication.main()
