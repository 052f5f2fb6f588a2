"""Interrupts every kind of blocking call with an exception, as a job's time limit does.

    python -m tests.hosts.time_limits CONTROLLERS random 2000    real signals, at random moments
    python -m tests.hosts.time_limits CONTROLLERS everywhere     at each point where Python could run a handler

Each exception must reach the caller, and no write may be applied twice. Another thread shares the client.
"""

import gc
import inspect
import itertools
import json
import logging
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import raftkv
from raftkv.client.rpc.calls import log
from tests.waiting import HANG_S, wait_until

GENERATORS = inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR | inspect.CO_COROUTINE
"""Closing one calls the profile hook, but no signal handler."""


class TimeLimit(TimeoutError, RuntimeError, ValueError, IndexError, TypeError):
    """It resembles all errors that the SDK handles itself."""


class Calls:
    """Each public method uses the client in one way."""

    def __init__(self, kv, controllers):
        self._kv, self._controllers = kv, controllers
        self._prefix = f"limits/{os.getpid()}/"
        self._numbers = itertools.count()
        self._keys = [f"{self._prefix}many/{n}" for n in range(20)]
        self._acknowledged = []

    def _fresh(self):
        return f"{self._prefix}fresh/{next(self._numbers)}"

    def _once(self, write):
        """Have `write` append a unique mark to a log."""
        number = next(self._numbers)
        write(f"{self._prefix}log/{number}", b"%d," % number)
        self._acknowledged.append(b"%d" % number)

    def _check(self):
        marks = Counter(mark for _, got in self._kv.scan(self._prefix + "log/") for mark in got.value.split(b",")[:-1])
        assert set(marks.values()) == {1}, "a write was applied twice"
        assert marks.keys() >= set(self._acknowledged), "a write was lost"
        return {"writes": len(marks), "unacknowledged": len(marks) - len(self._acknowledged)}

    def get(self):
        self._kv.get(self._keys[0])

    def append(self):
        self._once(self._kv.append)

    def single_writes(self):
        key = self._fresh()
        self._kv.put(key, "1")
        self._kv.cas(key, "1", "2")
        assert self._kv.incr(key) == 3
        self._kv.expire(key, 3600)
        assert self._kv.delete(key)

    def refused_write(self):
        try:
            self._kv.cas(self._keys[0], "never", "")
        except raftkv.CasMismatch:
            pass

    def put_many(self):
        self._kv.put_many(dict.fromkeys(self._keys, "v"))

    def get_many(self):
        assert len(self._kv.get_many(self._keys)) == len(self._kv.existing(self._keys)) == len(self._keys)

    def scan(self):
        assert len(list(self._kv.scan(self._prefix + "many/"))) == len(self._keys)

    def abandoned_scan(self):
        next(self._kv.scan(self._prefix + "many/"))

    def count(self):
        assert self._kv.count(self._prefix + "many/", progress=int) == len(self._keys)

    def delete_prefix(self):
        key = self._fresh() + "/"
        self._kv.commit_if({key: 0}, {key: "v"})
        assert self._kv.delete_prefix(key) == 1

    def run_transaction(self):
        def body(txn, key, mark):
            txn.append(key, mark)
            txn.incr(self._fresh())

        self._once(lambda *pair: self._kv.run_transaction(lambda txn: body(txn, *pair)))

    def explicit_locks(self):
        with self._kv.transaction() as txn:
            txn.read_ahead([key := self._fresh()])
            txn.lock(key)
            txn.get(self._fresh(), for_update=True)
            txn.put(key, "v")
            txn.delete(key)

    def outcome(self):
        txn = self._kv.transaction().begin()
        txn.abort()
        self._kv.txn_status(txn.txid)
        self._kv.resolve_txn(txn.txid)

    def lock(self):
        with self._kv.lock(self._fresh(), ttl_s=3600) as held:
            assert not held.lost.wait(0)
            txn = self._kv.transaction().begin()
            txn.guard(held)
            txn.commit()

    def election(self):
        with self._kv.campaign(name := self._fresh(), "me", ttl_s=3600):
            assert next(self._kv.observe(name)).value == b"me"

    def watch(self):
        with self._kv.watch(key=(key := self._fresh())) as watch, self._kv.keep(key, "v", ttl_s=3600):
            next(watch)

    def warning(self):
        """Any call may deliver a warning of the background thread, such as that about a dropped lock."""

        async def warn():
            log(logging.WARNING, "a warning")

        with self._kv.watch(key=self._fresh()):  # or the call first polls for the thread's exit, for a varying time
            self._kv._runner.run(warn())

    def names_and_copies(self):
        key = self._fresh()
        assert len(list(self._kv.with_timeout(HANG_S).ls(self._prefix + "many/"))) == len(self._keys)
        self._kv.put(key, "v")
        self._kv.copy(key, key + "/copy")
        self._kv.move(key, key + "/moved")

    def snapshot(self):
        with self._kv.snapshot() as snapshot:
            assert len(list(snapshot.scan(self._prefix + "many/"))) == len(self._keys)

    def administration(self):
        self._controllers.query()
        self._controllers.status()

    def close(self):
        self._spare.get("k")
        self._spare.close()


class Trial:
    """Runs calls, and checks that each exception of `handler` arrives."""

    def __init__(self, calls, addresses):
        self.calls, self.addresses = calls, addresses
        self.arrived, self.slowest_s, self.raised_s = 0, 0, None

    def handler(self, number, frame):
        self.raised_s, self.raised_at = time.monotonic(), f"{frame.f_code.co_filename}:{frame.f_lineno}"
        raise TimeLimit

    def run(self, name, arm, disarm):
        """Return whether the call was interrupted."""
        self.raised_s = None
        with raftkv.connect(self.addresses, timeout_s=HANG_S) as self.calls._spare:
            try:
                arm()
                getattr(self.calls, name)()
                disarm()
            except TimeLimit:
                self.arrived += 1
                self.slowest_s = max(self.slowest_s, time.monotonic() - self.raised_s)
            else:
                assert self.raised_s is None, f"{name} swallowed the exception raised at {self.raised_at}"
        gc.collect(0)
        return self.raised_s is not None

    def at_random(self, name, count):
        span_s, goal = 0.001, self.arrived + count

        def arm():
            signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, span_s))

        def disarm():
            if not signal.setitimer(signal.ITIMER_REAL, 0)[0]:  # it has expired, so its handler may be pending
                signal.signal(signal.SIGALRM, lambda *_: None)

        while self.arrived < goal:  # the span converges to a little more than the call's duration
            signal.signal(signal.SIGALRM, self.handler)
            span_s *= 1.1 if self.run(name, arm, disarm) else 0.7

    def everywhere(self, name):
        """Python runs signal handlers when a function starts and when a built-in returns; so does a profile hook."""
        left = 0

        def strike(frame, event, argument):
            nonlocal left
            if event == "c_return" or (event == "call" and not frame.f_code.co_flags & GENERATORS):
                left -= 1
                if left == -1:
                    self.handler(0, frame)

        for position in itertools.count():
            left = position
            if not self.run(name, lambda: sys.setprofile(strike), lambda: sys.setprofile(None)):
                return


def main(addresses, mode, count="0"):
    names = [name for name in vars(Calls) if not name.startswith("_")]
    kv = raftkv.connect(addresses, timeout_s=HANG_S)
    calls, done = Calls(kv, raftkv.SyncControllers(addresses.split(","), timeout_s=HANG_S)), threading.Event()
    trial = Trial(calls, addresses)
    signal.signal(signal.SIGALRM, trial.handler)
    for name in names:  # imports all modules
        trial.run(name, int, int)
    gc.disable()  # Python discards an exception that interrupts a finalizer, whichever library it belongs to
    record = logging.makeLogRecord({"name": "raftkv.client", "levelno": logging.WARNING})
    logging.setLogRecordFactory(lambda *_: record)  # so does the constructor of a log record
    logging.basicConfig(filename=os.devnull)
    logging.root.handlers[0].lock = None  # an exception can leave it held, which would block the bystander

    def bystander():
        while not done.wait(0.02):
            calls.append()
            calls.get_many()

    with ThreadPoolExecutor(1) as pool:
        other = pool.submit(bystander)
        try:
            for name in names:
                trial.at_random(name, -(-int(count) // len(names))) if mode == "random" else trial.everywhere(name)
                trial.run(name, int, int)
        finally:
            done.set()
        other.result()
    figures = calls._check()
    gc.collect()
    wait_until(lambda: not kv._runner._serving.locked(), lambda: "a lock or watch is still active")
    assert not any(session.in_flight for session in kv._kv._cluster.sessions._shards.values())
    print(json.dumps({"arrived": trial.arrived, "slowest_s": trial.slowest_s, **figures}))


if __name__ == "__main__":
    main(*sys.argv[1:])
