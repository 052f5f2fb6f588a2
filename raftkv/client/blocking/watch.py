"""The blocking versions of watches, locks and kept keys, for `SyncRaftKV`.

Each keeps the client's event loop running, so polls and renewals continue between calls. A forked child's copies of
these objects send nothing, so it neither renews nor releases.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Coroutine
from functools import partial
from types import TracebackType
from typing import Any, Self

from raftkv.client.blocking.runner import Runner
from raftkv.client.blocking.waiting import Flag, caller_id
from raftkv.client.recipes.kept_key import UNDO_S, KeptKey
from raftkv.client.recipes.lock import Lock
from raftkv.client.watch.events import Event
from raftkv.client.watch.stream import Watch
from raftkv.protocol.errors import BadRequest, Interrupted, LockLost, RaftKVError, show


class SyncWatch:
    """A stream of events, created by `SyncRaftKV.watch`. Enter it with `with`, and iterate over it.

    The iteration ends when the watch is closed. It raises Unavailable if the watch has made no progress for the
    client's timeout, and Denied or NotAuthenticated after a revocation. `token` then allows resuming.

    With `keep_waiting`, a lack of progress raises nothing. `outage` has the error instead, until progress resumes.
    """

    def __init__(self, watch: Watch, runner: Runner) -> None:
        self._watch = watch
        self._runner = runner
        self._process = os.getpid()
        self._returned: Event | None = None

    @property
    def token(self) -> str:
        """The token of the last event delivered, or of the watch's start."""
        return self._watch.token if self._returned is None else self._returned.token

    @property
    def outage(self) -> RaftKVError | None:
        """The error that would have ended this watch without `keep_waiting`; None while it makes progress."""
        return self._watch.outage

    def __enter__(self) -> SyncWatch:
        self._check_process()
        watch = self._watch
        was_entered = watch._ended is not None
        try:
            self._runner.run(self._start())
        except BaseException:
            if watch._ended is not None and not was_entered:  # a signal came too late to stop the start
                self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Stop watching, and drop the events that haven't been delivered. A signal handler may call this."""
        if self._process != os.getpid():
            return
        self._runner.call_soon(partial(self._watch._end, None))
        if not self._runner.closed and not self._runner.is_inside(caller_id()):
            self._runner.run(self._watch.close())

    def __iter__(self) -> SyncWatch:
        return self

    def __next__(self) -> Event:
        self._check_process()
        event = self._runner.run(self._following())
        if event is None:
            raise StopIteration
        self._returned = event
        return event

    async def _start(self) -> None:
        watch = await self._watch.__aenter__()
        assert watch._ended is not None
        self._runner.keep_running(watch._ended, self, partial(watch._end, None))

    async def _following(self) -> Event | None:
        """An event stays queued until the next call, because Ctrl-C may discard this call's result."""
        if self._watch._events and self._watch._events[0] is self._returned:
            self._watch._pop()
        while (change := self._watch._pending()) is not None:
            await change
        return self._watch._events[0] if self._watch._events else None

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise BadRequest("the watch belongs to the process that created it; create a new one in this process")


class SyncKeptKey:
    """An expiring key that is renewed in the background, created by `SyncRaftKV.keep`. Use it with `with`.

    `lost` is set if the key was deleted or overwritten, or couldn't be renewed in time. The block is not interrupted
    then, but leaving it raises LockLost.
    """

    def __init__(self, kept: KeptKey, runner: Runner) -> None:
        self.key = kept.key
        self.ttl_s = kept.ttl_s
        self.lost: threading.Event = Flag()
        self._kept = kept
        self._runner = runner
        self._process = os.getpid()
        kept._on_lost = self.lost.set

    @property
    def remaining_s(self) -> float:
        """How long the key lives at least without a renewal, if clocks run at the same rate; 0 if it may be gone."""
        return self._kept.remaining_s if self._process == os.getpid() else 0.0

    def check(self) -> None:
        """Raise LockLost unless the key is still held, as far as this client knows. This sends no request."""
        self._check_process()
        self._kept.check()

    def __enter__(self) -> Self:
        self._check_process()
        kept = self._kept
        was_entered = kept._is_entered
        try:
            self._run(self._acquire())
        except BaseException:
            if kept._ended is not None and not was_entered:  # a signal came too late to stop the acquisition
                self._undo()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            if self._process != os.getpid():
                return
            if not self._runner.closed:
                self._run(self._kept.__aexit__(kind, error, where))
            elif kind is None:
                self._kept.check()
        except LockLost:
            raise
        except BaseException:  # the release may not have started
            self._undo()
            raise

    async def _acquire(self) -> None:
        kept = await self._kept.__aenter__()
        assert kept._ended is not None
        self._runner.keep_running(kept._ended, self, partial(kept._lose, "the program dropped it"))

    def _undo(self) -> None:
        """Try briefly to release the key. Renewals end even if this is interrupted, too."""
        if self._process == os.getpid() and not self._runner.closed:
            self._runner.call_soon(self._kept._stop)
            self._run(self._kept._leave(UNDO_S))

    def _run(self, coroutine: Coroutine[Any, Any, object]) -> None:
        try:
            self._runner.run(coroutine)
        except Interrupted:  # the outcome doesn't matter to the caller: the key is deleted, or expires
            raise KeyboardInterrupt from None

    def _check_process(self) -> None:
        if self._process != os.getpid():
            raise LockLost(f"{show(self.key)} belongs to the parent process; acquire it again in this one")


class SyncLock(SyncKeptKey):
    """A named lock, created by `SyncRaftKV.lock` or `campaign`. `with` acquires and releases it.

    `fence` is the fencing token: it exceeds that of every earlier holder. `lost` is set if the lock was deleted or
    overwritten, or couldn't be renewed in time. The block is not interrupted then, but leaving it raises LockLost.
    """

    def __init__(self, lock: Lock, runner: Runner) -> None:
        super().__init__(lock, runner)
        self._lock = lock

    @property
    def fence(self) -> int:
        return self._lock.fence
