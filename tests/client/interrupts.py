"""Sends a signal to the main thread while it waits in the blocking client."""

from __future__ import annotations

import linecache
import signal
import sys
import threading
import traceback
from collections.abc import Callable

from raftkv.client.blocking.clients import SyncRaftKV
from tests.waiting import wait_until


def is_blocked_in_a_request(thread: threading.Thread) -> bool:
    """Whether the thread is inside the synchronous client, and waits for its sockets or for another thread."""
    assert thread.ident is not None
    stack = list(traceback.walk_stack(sys._current_frames()[thread.ident]))
    names = [frame.f_code.co_qualname for frame, _ in stack]
    if names[:2] == ["Link.exchange", "FirstAttempt.send"]:
        return "sock.recv(" in linecache.getline(stack[0][0].f_code.co_filename, stack[0][1])
    return names[:3] == ["_Waiter.wait", "Flag.wait", "Runner._submit"]


def interrupt_when(condition: Callable[[], object], number: int = signal.SIGINT) -> threading.Thread:
    """Send a signal to the main thread once the condition holds and that thread is blocked in a request."""

    def wait() -> None:
        try:
            wait_until(lambda: condition() and is_blocked_in_a_request(threading.main_thread()))
        finally:
            signal.pthread_kill(threading.main_thread().ident or 0, number)

    thread = threading.Thread(target=wait)
    thread.start()
    return thread


def interrupt_caller(kv: SyncRaftKV) -> None:
    """In the client's loop: press Ctrl-C, and go on once the main thread has cancelled its request."""
    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
    wait_until(lambda: kv._runner._inbox)


class TimeLimit(Exception):
    """What a job's signal handler raises."""


def raise_time_limit() -> None:
    """Have a signal handler raise TimeLimit here."""

    def handler(number: int, frame: object) -> None:
        raise TimeLimit

    previous = signal.signal(signal.SIGUSR1, handler)
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
