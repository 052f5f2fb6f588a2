"""Forks as uWSGI does, without notifying Python, after each kind of call. The client's threads exit slowly."""

import asyncio
import ctypes
import os
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

import raftkv
from raftkv.client.rpc import direct
from raftkv.protocol.runtime import native_thread, unpatched
from raftkv.protocol.transport import lookup
from tests.waiting import HANG_S


def start_slow_thread(function, arguments, start=unpatched.thread.start_new_thread):
    start(lambda: (function(*arguments), time.sleep(0.03)), ())


def check(call):
    assert len(list(Path("/proc/self/task").iterdir())) == 1, f"a thread outlived {call}"


def fork_after(call):
    check(call)
    if not (child := ctypes.PyDLL(None).fork()):
        signal.alarm(HANG_S)
        kv.append(KEY + "/writes", "c")
        kv.close()
        os._exit(0)
    assert os.waitpid(child, 0) == (child, 0), f"the child failed after {call}"
    kv.append(KEY + "/writes", "p")


unpatched.thread.start_new_thread = start_slow_thread
native_thread.JOIN_S_MAX = HANG_S
KEY = f"bare forks {os.getpid()}"

assert direct._look_up("localhost", 1, HANG_S)
check("a blocking lookup")
assert asyncio.run(lookup.look_up("localhost"))
check("an asynchronous lookup")

with raftkv.connect(sys.argv[1]) as kv:
    kv.put(KEY, "")
    fork_after("put")
    kv.count(KEY, progress=lambda count: None)
    fork_after("count")
    with suppress(ZeroDivisionError):
        kv.count(KEY, progress=lambda count: count // 0)
    fork_after("a cancelled call")
    with kv.transaction() as txn:
        txn.lock(KEY)
        txn.put(KEY, "locked")
    fork_after("a commit")
    with suppress(ZeroDivisionError), kv.transaction() as txn:
        txn.lock(KEY)
        raise ZeroDivisionError
    fork_after("an abort")
    with kv.lock(KEY + "/lock", ttl_s=HANG_S):
        pass
    fork_after("a lock")
    with kv.keep(KEY + "/kept", "", ttl_s=HANG_S):
        pass
    fork_after("a kept key")
    with kv.watch(KEY):
        pass
    fork_after("a watch")
    assert kv.get(KEY + "/writes").text == "cp" * 8
    watch = kv.watch(KEY).__enter__()
check("close")
print("ok")
