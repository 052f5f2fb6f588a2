"""Calls the cluster under short deadlines, as a web service does, across the silence of a leader.

    python deadlines.py asyncio|gevent|threads|signals

Prints "ready", and reads the ID of the process to pause. Then prints, for each caller, the time of its first success.
"""

import sys

if sys.argv[1] == "gevent":
    import gevent.monkey

    gevent.monkey.patch_all()

import asyncio
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import raftkv

LIMITS_S = (0.05, 0.2, 0.45, 0.9, 1.5, 1.9, 5.0)
CALLERS = [(name, limit_s) for name in ("get", "put") for limit_s in LIMITS_S]
ARGUMENTS = {"get": ["k"], "put": ["k", "v"]}


class Late(Exception):
    pass


def pause_leader():
    print("ready", flush=True)
    os.kill(int(input()), signal.SIGSTOP)
    time.sleep(0.05)


async def with_asyncio():
    async def call(kv, name, limit_s):
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    await getattr(kv, name)(*ARGUMENTS[name])
                return time.monotonic()

    clients = [raftkv.connect_async() for _ in CALLERS]
    for kv in clients:
        await kv.put("k", "v")
    pause_leader()
    served = await asyncio.gather(*(call(kv, *caller) for kv, caller in zip(clients, CALLERS, strict=True)))
    for kv in clients:
        await kv.close()
    return served


def with_gevent(kv, name, limit_s):
    with gevent.Timeout(limit_s, Late):
        getattr(kv, name)(*ARGUMENTS[name])


def with_threads(kv, name, limit_s):
    with suppress(raftkv.Timeout, raftkv.OutcomeUnknown):
        return getattr(kv.with_timeout(limit_s), name)(*ARGUMENTS[name])
    raise Late


def with_signals(kv, name, limit_s):
    def interrupt(*_):
        raise Late

    signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, limit_s)
        getattr(kv, name)(*ARGUMENTS[name])
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def until_served(call, kv, caller):
    while True:
        with suppress(Late):
            call(kv, *caller)
            return time.monotonic()


def connected():
    kv = raftkv.connect()
    for _ in range(3):  # the later ones take the fast path
        kv.put("k", "v")
    return kv


def concurrently(call):
    clients = [connected() for _ in CALLERS]
    pause_leader()
    with ThreadPoolExecutor(len(CALLERS)) as pool:
        return list(pool.map(lambda kv, caller: until_served(call, kv, caller), clients, CALLERS))


def in_processes():
    """Only a main thread gets signals."""
    ready, start, results = os.pipe(), os.pipe(), [os.pipe() for _ in CALLERS]
    for caller, (_, result) in zip(CALLERS, results, strict=True):
        if not os.fork():
            kv = connected()
            os.write(ready[1], b".")
            os.read(start[0], 1)
            os.write(result, b"%f" % until_served(with_signals, kv, caller))
            os._exit(0)
        os.read(ready[0], 1)
    pause_leader()
    os.write(start[1], bytes(len(CALLERS)))
    return [float(os.read(result, 100)) for result, _ in results]


RUNS = {
    "asyncio": lambda: asyncio.run(with_asyncio()),
    "gevent": lambda: concurrently(with_gevent),
    "threads": lambda: concurrently(with_threads),
    "signals": in_processes,
}
served = RUNS[sys.argv[1]]()
print(json.dumps({f"{name} within {limit_s} s": at for (name, limit_s), at in zip(CALLERS, served, strict=True)}))
