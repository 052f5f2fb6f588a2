"""`KeptKey`: an expiring key that its holder renews in the background, and deletes at the end.

A holder counts its validity from the time at which it first *sent* the last successful write: a retried write may
report success long after it was applied. It gives up well before the key can expire, so that it has time to stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import timedelta
from types import TracebackType
from typing import Final, Protocol, Self

from raftkv.client.recipes.observers import KeyState
from raftkv.client.rpc.calls import log
from raftkv.client.rpc.cluster import Cluster
from raftkv.client.rpc.deadlines import as_seconds, set_task_deadline
from raftkv.client.values import Value, as_key, as_value
from raftkv.client.watch.stream import Watch
from raftkv.protocol.errors import (
    BadRequest,
    Busy,
    Denied,
    Locked,
    LockLost,
    NotAuthenticated,
    OutcomeUnknown,
    RaftKVError,
    Unavailable,
    VersionMismatch,
    WrongType,
    show,
)

TTL_S_MIN: Final = 0.1
RENEW_AT: Final = 1 / 3
LOST_AT: Final = 0.7
"""The parts of the TTL after which a holder renews its key, and after which it gives up without a renewal."""
PAUSE_MAX: Final = 1 / 10
"""For which part of the TTL a renewal waits for guarded commits."""
RETRY_S: Final = 0.1
WATCH_AFTER_S: Final = 0.1
"""A holder starts to watch its key after this time. Most short holds are over by then."""
UNDO_S: Final = 1.0
"""How long a client tries to delete its key after a failed acquisition, or after a cancellation."""
TRANSIENT: Final = (Unavailable, OutcomeUnknown, Busy, Locked)


class Store(Protocol):
    """The part of `RaftKV` that this package uses."""

    _cluster: Cluster

    async def get(self, key: bytes) -> Value | None: ...
    async def put(self, key: bytes, value: bytes, *, if_version: int | None = ..., ttl_s: float) -> int: ...
    async def expire(self, key: bytes, ttl_s: float, *, if_version: int) -> int: ...
    async def delete(self, key: bytes, *, if_version: int) -> bool: ...
    def watch(self, *, key: bytes, initial: bool) -> Watch: ...


class KeptKey:
    """An expiring key that is renewed in the background, created by `RaftKV.keep`. Use it with `async with`.

    `lost` is set if the key was deleted or overwritten, or couldn't be renewed in time. The block is not interrupted
    then, but leaving it raises LockLost.
    """

    _noun = "key"
    _call = "keep"
    _has_unique_value = False

    def __init__(self, store: Store, key: bytes | str, value: bytes | str, ttl_s: float | timedelta) -> None:
        ttl_s = as_seconds(ttl_s, "ttl_s")
        if not TTL_S_MIN <= ttl_s < math.inf:
            raise BadRequest(f"the TTL must be finite and at least {TTL_S_MIN} s, not {ttl_s!r}")
        self.key = as_key(key)
        if not self.key:  # probably an unset variable: the holder would not exclude those that have the real name
            raise BadRequest(f"the name of the {self._noun} is empty")
        self.ttl_s = ttl_s
        self.lost = asyncio.Event()
        self._store = store
        self._value = as_value(value)
        self._version = 0
        self._is_unsure = False
        """Whether a write is in flight or had an unknown outcome, so that `_version` may be outdated."""
        self._valid_from_s = -math.inf
        self._reason = ""
        self._on_lost: Callable[[], None] = lambda: None
        self._is_entered = False
        self._ended: asyncio.Future[None] | None = None
        """Exists once the key is held, and is done when it no longer is."""
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: list[asyncio.Task[None]] = []
        self._commits = 0
        """How many guarded commits are in flight. A renewal would make them conflict."""
        self._no_commits = asyncio.Event()
        self._no_renewal = asyncio.Event()
        self._no_renewal.set()

    @property
    def remaining_s(self) -> float:
        """How long the key lives at least without a renewal, if clocks run at the same rate; 0 if it may be gone."""
        return 0.0 if self._ended is None else max(0.0, self._valid_from_s + self.ttl_s - self._ended.get_loop().time())

    def check(self) -> None:
        """Raise LockLost unless the key is still held, as far as this client knows. This sends no request."""
        if self._ended is None:
            raise BadRequest(f"{self._name} has not been acquired; enter it with a `with` statement")
        if self._reason:
            raise LockLost(f"{self._name} was lost: {self._reason}")
        if self._ended.done():
            raise LockLost(f"{self._name} has been released")
        if self.remaining_s <= self.ttl_s * (1 - LOST_AT):  # after a pause, the timer may not have fired yet
            raise LockLost(f"{self._name} was lost: {self._overdue}")

    async def __aenter__(self) -> Self:
        if self._is_entered:
            raise BadRequest(f"{self._name} can be entered only once; create a new object")
        self._is_entered = True
        with self._store._cluster.span(self._call, self.key):
            await self._start()
        return self

    async def _start(self) -> None:
        try:
            await self._acquire()
        except (RaftKVError, asyncio.CancelledError):
            if self._version or self._is_unsure:
                await self._release(min(UNDO_S, self.ttl_s))
            raise
        if self._store._cluster.pool.closed:
            raise Unavailable(f"{self._name}: the client was closed")
        loop = asyncio.get_running_loop()
        self._ended = loop.create_future()
        self._store._cluster.on_close[self._client_closed] = None
        self._timer = loop.call_later(min(WATCH_AFTER_S, self.ttl_s * RENEW_AT / 2), self._start_tasks)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        if self.remaining_s <= self.ttl_s * (1 - LOST_AT):
            self._lose(self._overdue)
        try:
            with self._store._cluster.span("release", self.key):
                await self._leave(math.inf)
        except asyncio.CancelledError:
            await self._leave(UNDO_S)
            raise
        if self._reason and kind is None:
            self.check()

    # ---- acquiring and releasing

    @property
    def _name(self) -> str:
        return f"{self._noun} {show(self.key)}"

    @property
    def _overdue(self) -> str:
        return f"it was not renewed within {self.ttl_s * LOST_AT:.3g} s"

    async def _acquire(self) -> None:
        await self._read()  # the put would delete a collection with all its elements
        while not await self._put(None):
            pass

    async def _read(self) -> Value | None:
        """Raise BadRequest if the key holds a collection."""
        try:
            return await self._store.get(self.key)
        except WrongType as error:
            raise BadRequest(
                f"key {show(self.key)} holds a {error.type_name}; use another name, or delete it"
            ) from None

    async def _put(self, if_version: int | None) -> bool:
        """Write the key. Return whether it is held."""
        await self._write(self._store.put(self.key, self._value, if_version=if_version, ttl_s=self.ttl_s))
        return await self._freshen()

    async def _write(self, write: Awaitable[int]) -> None:
        """Send a write that restarts the TTL, and record its outcome."""
        sent_s = asyncio.get_running_loop().time()
        was_unsure, self._is_unsure = self._is_unsure, True
        try:
            self._version = await write
        except RaftKVError as error:
            self._is_unsure = was_unsure or not error.definite
            raise
        self._is_unsure, self._valid_from_s = False, sent_s

    async def _freshen(self) -> bool:
        """Renew a key that has just been acquired, if that took long. Return whether it is held."""
        loop = asyncio.get_running_loop()
        if loop.time() < self._valid_from_s + self.ttl_s * RENEW_AT:
            return True
        if not await self._renew():
            return False
        if loop.time() >= self._valid_from_s + self.ttl_s * LOST_AT:
            raise Unavailable(f"{self._name}: writes take too long for a TTL of {self.ttl_s:g} s; use a longer one")
        return True

    async def _renew(self) -> bool:
        """Extend the key's life. Return False if the key is no longer this holder's."""
        while True:
            try:
                await self._write(self._store.expire(self.key, self.ttl_s, if_version=self._version))
                return True
            except VersionMismatch:
                if not await self._is_ours():
                    return False

    async def _leave(self, within_s: float) -> None:
        self._stop()
        if self._tasks:
            await asyncio.wait(self._tasks)
        if self.remaining_s:
            await self._release(min(within_s, self.remaining_s))
        self._valid_from_s = -math.inf

    async def _release(self, within_s: float) -> None:
        """Delete the key if it is this holder's. If that fails for now, keep trying in the background."""
        try:
            async with asyncio.timeout(within_s):
                await self._delete(self._verify)
        except (TimeoutError, *TRANSIENT):
            self._is_unsure = False  # from now on, a newer version with the same value may be a successor's
            self._store._cluster.release_later(self._keep_releasing, self.ttl_s)
        except RaftKVError:
            pass  # the key expires

    async def _keep_releasing(self) -> None:
        with contextlib.suppress(RaftKVError):
            while True:
                with contextlib.suppress(*TRANSIENT):
                    return await self._delete(self._is_ours)
                await asyncio.sleep(RETRY_S)

    async def _delete(self, is_ours: Callable[[], Awaitable[bool]]) -> None:
        """The delete comes first even if the version is unknown: a read could overtake a write that is in flight."""
        while True:
            try:
                await self._store.delete(self.key, if_version=self._version)
                return
            except VersionMismatch:
                if not await is_ours():
                    return

    async def _is_ours(self) -> bool:
        """Read the key, and adopt its version if it is still this holder's: a renewal may have applied unnoticed."""
        try:
            found = await self._store.get(self.key)
        except WrongType:
            return False
        if found is None or found.value != self._value:
            return False
        if found.version > self._version and not (self._is_unsure or self._has_unique_value):
            return False  # another client has written the same value
        self._version = max(self._version, found.version)
        return True

    async def _verify(self) -> bool:
        is_ours = await self._is_ours()
        if not is_ours:
            self._taken()
        return is_ours

    # ---- while it is held

    def _start_tasks(self) -> None:
        loop = asyncio.get_running_loop()
        self._tasks += [
            loop.create_task(self._keep_renewing(), name=f"renew {self._name}"),
            loop.create_task(self._keep_watching(), name=f"watch {self._name}"),
        ]
        self._set_deadline()

    def _set_deadline(self) -> None:
        assert self._timer is not None
        self._timer.cancel()
        deadline_s = self._valid_from_s + self.ttl_s * LOST_AT
        self._timer = asyncio.get_running_loop().call_at(deadline_s, self._lose, self._overdue)

    async def _keep_renewing(self) -> None:
        set_task_deadline(None)
        loop = asyncio.get_running_loop()
        while not self._reason:
            await asyncio.sleep(self._valid_from_s + self.ttl_s * RENEW_AT - loop.time())
            try:
                async with self._renewing():
                    is_held = await self._renew()
            except TRANSIENT:
                await asyncio.sleep(RETRY_S)
            except RaftKVError as error:
                self._lose(f"its renewal was refused: {error}")
            else:
                self._set_deadline() if is_held else self._taken()

    async def _keep_watching(self) -> None:
        """Notice a deletion, a new holder or a revocation sooner than the next renewal would."""
        set_task_deadline(None)
        try:
            while not self._reason:
                with contextlib.suppress(*TRANSIENT):
                    state = KeyState()
                    async with self._store.watch(key=self.key, initial=True) as watch:
                        async for event in watch:
                            if any(value != self._value for value in state.take(event)):
                                self._taken()
                                return
                await asyncio.sleep(RETRY_S)
        except (Denied, NotAuthenticated) as error:
            self._lose(f"access was revoked: {error}")
        except RaftKVError:
            pass  # the renewals still notice a loss

    @contextlib.asynccontextmanager
    async def _renewing(self) -> AsyncIterator[None]:
        self._no_renewal.clear()
        try:
            if self._commits:
                self._no_commits.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self.ttl_s * PAUSE_MAX):
                        await self._no_commits.wait()
            yield
        finally:
            self._no_renewal.set()

    @contextlib.asynccontextmanager
    async def _pinned(self, *, is_locked: bool) -> AsyncIterator[int]:
        """Yield the key's version, and postpone renewals meanwhile. Raise LockLost.

        With `is_locked`, the transaction has an explicit lock on the key, so a renewal can't finish before the commit.
        """
        if not is_locked:
            await self._no_renewal.wait()
        self.check()
        self._commits += 1
        try:
            yield self._version
        finally:
            self._commits -= 1
            if not self._commits:
                self._no_commits.set()

    def _taken(self) -> None:
        self._valid_from_s = -math.inf
        self._lose("it expired, or another client deleted or overwrote it")

    def _client_closed(self) -> None:
        self._lose("the client was closed")

    def _lose(self, reason: str) -> None:
        if not self._reason:
            self._reason = reason
            self._stop()
            self.lost.set()
            self._on_lost()
            log(logging.WARNING, "%s was lost: %s", self._name, reason)

    def _stop(self) -> None:
        if self._ended is None or self._ended.done():
            return
        self._ended.set_result(None)
        self._store._cluster.on_close.pop(self._client_closed, None)
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
