"""Locks, elections, kept keys and watches of the blocking client: threads, signals, forks and closing."""

import gc
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import BadRequest, Changes, LockLost, Synced, Unavailable
from raftkv.client.blocking import runner
from raftkv.client.blocking import watch as blocking_watch
from raftkv.client.recipes import kept_key, lock
from tests.client.interrupts import interrupt_caller
from tests.client.threads import is_idle
from tests.virtual import NEVER_S
from tests.waiting import HANG_S, wait_until


@pytest.fixture
def kv(shared_cluster):
    with shared_cluster.client() as client:
        yield client
    wait_until(lambda: is_idle(client))


@pytest.fixture
def other(shared_cluster):
    with shared_cluster.client() as client:
        yield client


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def fast_renewals(monkeypatch):
    """A lock with the TTL NEVER_S is renewed every 20 ms."""
    monkeypatch.setattr(kept_key, "RENEW_AT", 0.02 / NEVER_S)


@pytest.fixture
def early_inspection(monkeypatch):
    """A waiter calls `get` as soon as it has found the lock held."""
    monkeypatch.setattr(lock, "INSPECT_AFTER_S", 0)


@pytest.fixture
def patient_undo(monkeypatch):
    """An interrupted client has time to delete its key, also on a slow machine."""
    for module in (kept_key, blocking_watch):
        monkeypatch.setattr(module, "UNDO_S", HANG_S)


def next_changes(watch):
    return next([(each.kind, each.value) for each in event] for event in watch if isinstance(event, Changes))


def on_call(kv, method, action, *, is_after):
    """Run `action` before or after the next call of a method of the underlying asyncio client."""
    real = getattr(kv._kv, method)

    async def call(*arguments, **keywords):
        delattr(kv._kv, method)
        result = await real(*arguments, **keywords) if is_after else None
        action()
        return result if is_after else await real(*arguments, **keywords)

    setattr(kv._kv, method, call)


@pytest.mark.usefixtures("fast_renewals")
def test_a_lock_is_renewed_and_watched_while_its_caller_is_idle(kv, other, name):
    with pytest.raises(LockLost, match="another client deleted"), kv.lock(name, ttl_s=NEVER_S) as held:
        wait_until(lambda: other.get(name).version > held.fence + 2)
        other.delete(name)
        assert held.lost.wait(HANG_S)
        wait_until(lambda: is_idle(kv))


@pytest.mark.usefixtures("fast_renewals")
def test_threads_of_one_client_exclude_each_other(kv, name):
    def work(_):
        with kv.lock(name, ttl_s=NEVER_S) as held:
            found = kv.get(name + "/n")
            count = 1 + (int(found.value) if found else 0)
            kv.run_transaction(lambda txn: (txn.guard(held), txn.put(name + "/n", str(count))))
            return held.fence, count

    with ThreadPoolExecutor(4) as pool:
        assert [count for _, count in sorted(pool.map(work, range(20)))] == list(range(1, 21))
    assert kv.get(name) is None
    wait_until(lambda: is_idle(kv))


def test_an_election_and_a_kept_key(kv, name):
    leaders = kv.observe(name)
    assert next(leaders) is None
    with kv.campaign(name, "me", ttl_s=NEVER_S), kv.keep(name + "/address", "here", ttl_s=NEVER_S):
        assert (next(leaders).value, kv.get(name + "/address").text) == (b"me", "here")
    assert (next(leaders), kv.get(name + "/address")) == (None, None)
    del leaders
    wait_until(lambda: is_idle(kv))


def test_entering_twice_fails_and_ends_nothing(kv, name):
    with kv.watch(key=name) as watch, kv.keep(name, "v", ttl_s=NEVER_S) as kept:
        for entered in (watch, kept):
            with pytest.raises(BadRequest, match="only once"):
                entered.__enter__()
        assert (next_changes(watch), kv.get(name).text) == ([("put", b"v")], "v")


@pytest.mark.usefixtures("early_inspection")
def test_closing_the_client_ends_holders_waiters_and_watches(kv, other, name):
    waits = threading.Event()
    with other.lock(name, ttl_s=NEVER_S), ThreadPoolExecutor() as pool:
        held, watch = kv.lock(name + "/2", ttl_s=NEVER_S).__enter__(), kv.watch(key=name).__enter__()
        on_call(kv, "get", waits.set, is_after=True)
        calls = [pool.submit(kv.lock(name).__enter__), pool.submit(next_changes, watch)]
        assert waits.wait(HANG_S)
        kv.close()
        assert [type(call.exception(HANG_S)) for call in calls] == [Unavailable] * 2
    assert held.lost.is_set()
    with pytest.raises(LockLost, match="the client was closed"):
        held.__exit__(None, None, None)
    watch.close()


def test_dropped_objects_stop_the_thread(kv, name, monkeypatch):
    monkeypatch.setattr(runner, "LOOK_S", 0.01)
    held, watch = kv.lock(name, ttl_s=NEVER_S).__enter__(), kv.watch(name).__enter__()
    lost = held.lost
    assert len(kv._runner._kept) == 2
    del held, watch
    gc.collect()
    wait_until(lambda: is_idle(kv))
    assert lost.is_set()


# ---- signals


@pytest.mark.usefixtures("patient_undo")
@pytest.mark.parametrize("is_after", [False, True])
@pytest.mark.parametrize("method", ["put", "delete"])
def test_ctrl_c_around_a_write_is_a_keyboard_interrupt_and_frees_the_lock(kv, name, method, is_after):
    with kv.lock(name, ttl_s=NEVER_S):  # connects, so that the write is sent at once
        pass
    on_call(kv, method, lambda: interrupt_caller(kv), is_after=is_after)
    with pytest.raises(KeyboardInterrupt), kv.lock(name, ttl_s=NEVER_S):
        assert method == "delete"
    wait_until(lambda: is_idle(kv))
    wait_until(lambda: kv.get(name) is None)


@pytest.mark.usefixtures("early_inspection")
def test_ctrl_c_ends_a_wait(kv, other, name):
    with other.lock(name, ttl_s=NEVER_S) as held:
        on_call(kv, "get", lambda: interrupt_caller(kv), is_after=True)
        with pytest.raises(KeyboardInterrupt), kv.lock(name):
            pytest.fail("acquired")
        assert kv.get(name).version == held.fence


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit])
@pytest.mark.parametrize("kind", ["lock", "watch"])
def test_a_signal_right_after_entering_undoes_it(kv, name, monkeypatch, kind, error):
    def interrupted(*arguments):
        raise error

    monkeypatch.setattr(kv._runner, "keep_running", interrupted)
    with pytest.raises(error), kv.lock(name, ttl_s=NEVER_S) if kind == "lock" else kv.watch(name):
        pytest.fail("entered")
    assert (kv.get(name), kv._kv._cluster.on_close) == (None, {})


@pytest.mark.usefixtures("patient_undo")
@pytest.mark.parametrize("times", [1, 2])
def test_ctrl_c_before_the_release_starts_frees_the_lock_or_lets_it_expire(kv, name, times):
    calls = []

    def interrupted(coroutine):
        calls.append(coroutine.close())
        if len(calls) == times:
            del kv._runner.run
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), kv.lock(name, ttl_s=NEVER_S) as held:
        kv._runner.run = interrupted
    wait_until(lambda: is_idle(kv))
    assert (kv.get(name) is None) == (times == 1)
    with pytest.raises(LockLost, match="has been released"):
        held.check()


def signal_main_thread_in_call(kv, number):
    main = threading.get_ident()

    def send():
        wait_until(lambda: kv._runner.inside)
        signal.pthread_kill(main, number)

    threading.Thread(target=send).start()


def test_a_watch_continues_after_ctrl_c(kv, name):
    with kv.watch(key=name) as watch:
        with pytest.raises(KeyboardInterrupt):
            signal_main_thread_in_call(kv, signal.SIGINT)
            next_changes(watch)
        kv.put(name, "1")
        assert next_changes(watch) == [("put", b"1")]


def test_a_signal_handler_may_close_a_watch(kv, name):
    with kv.watch(key=name) as watch:
        before = signal.signal(signal.SIGUSR1, lambda *_: watch.close())
        try:
            signal_main_thread_in_call(kv, signal.SIGUSR1)
            assert not any(isinstance(event, Changes) for event in watch)
        finally:
            signal.signal(signal.SIGUSR1, before)


# ---- watches


def test_a_watch_lists_follows_and_resumes(kv, other, name):
    other.put(name, "1")
    with kv.watch(name, initial=True) as watch:
        assert (next_changes(watch), type(next(watch))) == ([("put", b"1")], Synced)
        other.put(name, "2")
        assert next_changes(watch) == [("put", b"2")]
        other.delete(name)
    assert list(watch) == []
    with kv.watch(name, after=watch.token) as resumed, ThreadPoolExecutor() as pool:
        assert next_changes(resumed) == [("delete", None)]
        rest = pool.submit(list, resumed)
        resumed.close()
        assert not any(isinstance(event, Changes) for event in rest.result(HANG_S))


# ---- processes

PROGRAM = """
import os, sys, threading, time, warnings
import raftkv

warnings.filterwarnings("ignore", "This process .* is multi-threaded")
kv = raftkv.connect(sys.argv[1], timeout_s=120)
name = sys.argv[2]
with kv.lock(name, ttl_s=3600) as held, kv.watch(key=name) as watch:
    while not held._kept._tasks:
        time.sleep(0.01)
    if not (child := os.fork()):
        for use in (held.check, watch.__next__):
            try:
                use()
            except raftkv.RaftKVError as error:
                print(type(error).__name__)
        with kv.lock(name + "/child", ttl_s=3600):
            print(held.remaining_s)
        sys.exit()
    print(os.waitpid(child, 0)[1], kv.get(name).version == held.fence)
print(kv.get(name))
held, watch = kv.lock(name, ttl_s=3600).__enter__(), kv.watch(key=name).__enter__()
while not held._kept._tasks:
    time.sleep(0.01)
if sys.argv[3] == "close":
    kv.close()
"""


@pytest.mark.parametrize("ending", ["close", "exit"])
def test_a_forked_child_releases_nothing_and_a_program_ends_silently(shared_cluster, name, ending):
    command = [sys.executable, "-c", PROGRAM, shared_cluster.addresses, name, ending]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "LockLost\nBadRequest\n0.0\n0 True\nNone\n", "")


UNFINISHED = """
import sys
import raftkv

kv = raftkv.connect(sys.argv[1], timeout_s=120)
name = sys.argv[2]

def work():
    try:
        with kv.lock(name, ttl_s=3600), kv.transaction() as txn:
            txn.lock(name + "/key")
            yield
    finally:
        kv.close()

leaders, working = kv.observe(name + "/election"), work()
print(next(leaders), next(working))
assert kv._runner._serving.locked()
"""


def test_a_program_with_unfinished_generators_ends_silently(shared_cluster, name):
    command = [sys.executable, "-c", UNFINISHED, shared_cluster.addresses, name]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=False)
    assert (ran.returncode, ran.stdout, ran.stderr) == (0, "None None\n", "")
