"""Checks the blocking client in a monkey-patched program: `python green.py gevent|eventlet early|late|partly`.

With `late`, the client is created and used before the patch, as under `gunicorn --preload`. With `partly`, sockets
aren't patched.
"""

# ruff: noqa: E402

import sys
from importlib import import_module

library, when = sys.argv[1:]
if when == "late":
    import app
green = import_module(library)
patch = import_module("gevent.monkey").patch_all if library == "gevent" else green.monkey_patch
patch(socket=False) if when == "partly" else patch()

import asyncio
import os
import resource
import signal
import time
from contextlib import ExitStack, suppress

import app

import raftkv
from raftkv.client.recipes import kept_key

kv, name = app.kv, f"{library}/{when}"


def result_of(greenlet):
    return greenlet.get() if library == "gevent" else greenlet.wait()


def check_concurrent_calls():
    greenlets = [green.spawn(app.count, name) for _ in range(10)]
    assert sorted(map(result_of, greenlets)) == list(range(1, 11))
    assert [found.text for _, found in kv.scan(name + "/")] == ["10"] * 4


def check_blocked_write_lets_other_greenlets_run():
    with kv.transaction() as txn:
        txn.lock(name)
        writing = green.spawn(kv.append, name, "2")
        while not kv._kv.unsettled_writes():
            time.sleep(0.01)
        txn.put(name, "1")
    result_of(writing)
    assert kv.get(name).text == "12"


def check_lock_is_renewed_while_no_greenlet_yields():
    kept_key.RENEW_AT, before = 0.02 / 3600, kept_key.RENEW_AT
    with kv.lock(name + "/busy", ttl_s=3600) as held:
        while held._kept._version < held.fence + 2:
            assert asyncio._get_running_loop() is None  # or Django refuses queries
    kept_key.RENEW_AT = before


def check_lost_wakes_a_greenlet():
    with suppress(raftkv.LockLost), kv.lock(name + "/lost", ttl_s=3600) as held:
        assert not held.lost.wait(0.01)
        green.spawn(kv.delete, held.key)
        assert held.lost.wait()


def check_timeout_and_kill_cancel_a_call():
    with kv.lock(name + "/held", ttl_s=3600) as held:
        waiting = green.spawn(kv.lock(held.key).__enter__)
        with suppress(green.Timeout), green.Timeout(0.05), kv.lock(held.key):
            raise AssertionError("acquired twice")
        waiting.kill()
        while kv._runner._tasks:
            time.sleep(0.01)


def check_progress_runs_in_the_calling_greenlet():
    callers = set()
    kv.count(name, progress=lambda _: callers.add(green.getcurrent()))
    assert callers == {green.getcurrent()}


def check_host_names_and_descriptors():
    def use():
        with raftkv.connect(os.environ["RAFTKV_CONTROLLERS"].replace("127.0.0.1", "localhost"), timeout_s=120) as own:
            assert own.get(name)
        time.sleep(0.001)
        return len(os.listdir("/dev/fd"))  # noqa: PTH208

    counts = [use() for _ in range(20)]
    assert counts[-1] < counts[0] + 10, counts


def check_conflict_does_not_replace_a_timeout():
    def body(txn):
        assert txn.get(name + "/stale") is None, "it was retried"
        kv.put(name + "/stale", "")
        with green.Timeout(0.01, TimeoutError()):
            time.sleep(3600)

    with suppress(TimeoutError):
        kv.run_transaction(body)


def check_signal_handler_closes_a_watch():
    with kv.watch(name) as watch:
        signal.signal(signal.SIGALRM, lambda *_: watch.close())
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        list(watch)


def check_call_needs_no_free_descriptor():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (128, limits[1]))
    with ExitStack() as stack:
        with suppress(OSError):
            while True:
                stack.callback(os.close, os.dup(1))
        assert kv._runner.run(asyncio.sleep(0.05, "done")) == "done"
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def check_fork():
    if not (child := os.fork()):
        os._exit(kv.incr(name + "/forks") != 1)
    assert (os.waitpid(child, 0)[1], kv.incr(name + "/forks")) == (0, 2)


for check in [value for key, value in globals().items() if key.startswith("check_")]:
    check()
print("ok")
