"""`SyncTransaction`: the blocking version of `Transaction`, for `SyncRaftKV`.

Only locks, commits and retries need the event loop. Reads use the `Shortcut`, and writes are buffered in the calling
thread. While a transaction has explicit locks, the event loop keeps running between calls, for their heartbeat.

Threads may share a transaction. A step runs in the calling thread only while no other step runs; otherwise it goes to
the event loop, too. A mutex won't do, because a signal handler that interrupts its holder would block the loop.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client.blocking.runner import CLOSED, Runner
from raftkv.client.blocking.shortcut import Shortcut
from raftkv.client.blocking.waiting import caller_id
from raftkv.client.ranges.scan import key_range, strings_in
from raftkv.client.ranges.selection import OMITTED
from raftkv.client.txn.attempts import Attempts
from raftkv.client.txn.core import TxnPhase
from raftkv.client.txn.scanned import ScanOptions
from raftkv.client.txn.transaction import Transaction
from raftkv.client.values import Value, Values, as_key, as_keys
from raftkv.protocol.errors import Aborted, Conflict, Interrupted, RaftKVError, Unavailable
from raftkv.protocol.requests.reads import TYPED
from raftkv.protocol.runtime.signal_errors import is_from_signal_handler
from raftkv.protocol.runtime.unpatched import green_library

if TYPE_CHECKING:
    from raftkv.client.blocking.watch import SyncKeptKey

T = TypeVar("T")

STEP_POLL_S = 0.0001


class SyncTransaction:
    """A transaction of the blocking client. A `with` block begins it, and commits it, or aborts on an exception."""

    def __init__(self, txn: Transaction, runner: Runner, shortcut: Shortcut) -> None:
        self._shortcut = shortcut
        self._txn = txn
        self._runner = runner
        self._handled = id(sys.exception())
        """Identifies the exception that the program was handling already."""
        self._local_callers: set[int] = set()
        self._loop_callers: set[int] = set()
        """The callers in `_locally`, and those in `_in_loop`. Each adds itself before it looks for others."""

    @property
    def txid(self) -> bytes:
        """The transaction's 16-byte ID, as accepted by `RaftKV.txn_status`."""
        return self._txn.txid

    @property
    def phase(self) -> TxnPhase:
        """The transaction's state as known to this client."""
        return self._txn.phase

    def begin(self) -> SyncTransaction:
        """Begin the transaction and assign its ID. Raise Timeout if no controller responds."""
        if self._runner.closed or not self._txn._try_begin(time.monotonic()):
            self._runner.run(self._txn.begin())
        return self

    def get(self, key: bytes | str, *, for_update: bool = False) -> Value | None:
        """Return the key's value: the transaction's own write (with version 0), or else the value it first read.

        With `for_update`, lock the key first. Raise Conflict if the key has changed since it was read or locked, and
        WrongType if it holds a collection.
        """
        if for_update:
            return self._in_loop(self._keeping_locks(partial(self._txn.get, key, for_update=True)))
        return self._locally(self._txn.get(self._read(key)))

    def get_many(self, keys: Iterable[bytes | str]) -> Values:
        """Like the client's `get_many`, but the values are those that `get` returns, and join the read set."""
        return self._in_loop(self._txn.get_many(as_keys(keys)))

    def read_ahead(self, keys: Iterable[bytes | str]) -> None:
        """Prefetch keys for later `get` calls, using one request for many keys of a group.

        Some keys may be skipped; `get` then reads them on demand.
        """
        self._in_loop(self._txn.read_ahead(as_keys(keys)))

    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl_s: float | timedelta | None = None,
        expires_ms: int | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Store a value at commit. Raise TooLarge if the value or the transaction exceeds its size limit.

        `ttl_s` is measured from the commit. Otherwise `ttl_s`, `expires_ms` and `keep_ttl` are as in the client's
        `put`. `keep_ttl` reads the key.
        """
        key = self._read(key) if keep_ttl else key
        self._locally(self._txn.put(key, value, ttl_s=ttl_s, expires_ms=expires_ms, keep_ttl=keep_ttl))

    def append(self, key: bytes | str, suffix: bytes | str) -> None:
        """Read the value, and store it with `suffix` appended at commit. The key keeps its expiry."""
        self._locally(self._txn.append(self._read(key), suffix))

    def incr(
        self,
        key: bytes | str,
        by: int = 1,
        *,
        ttl_s: float | timedelta | None = None,
        max_ttl_s: float | timedelta | None = None,
    ) -> int:
        """Read the counter, add `by`, and return the sum, which is stored at commit.

        A missing key counts as 0, and gets `ttl_s`. An existing key keeps its expiry. `max_ttl_s` and BadCounter are as
        in the client's `incr`.
        """
        return self._locally(self._txn.incr(self._read(key), by, ttl_s=ttl_s, max_ttl_s=max_ttl_s))

    def expire(self, key: bytes | str, ttl_s: float | timedelta | None) -> None:
        """Set the key to expire `ttl_s` after the commit, or never if `ttl_s` is None.

        This reads the key and writes its value back. Raise VersionMismatch if the key doesn't exist.
        """
        self._locally(self._txn.expire(self._read(key), ttl_s))

    def delete(self, key: bytes | str) -> None:
        """Delete the key when the transaction commits, whether it exists or not."""
        self._locally(self._txn.delete(key))

    def scan(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        skipped: Callable[[bytes], object] | None = None,
    ) -> Generator[tuple[bytes, Value], None, None]:
        """Like the client's `scan`, but with the transaction's own writes, and protected against phantoms.

        The commit fails if another client has inserted, changed or deleted a key in the range; with `limit`, up to the
        last key returned. All pairs are fetched at the start, and count towards the transaction's 10,000 keys; beyond
        that, raise TooLarge.
        """
        keys = key_range(prefix, start, end, after, reverse)
        pairs = self._in_loop(self._txn._scan(keys, ScanOptions(limit, reverse, keys_only)))
        yield from pairs if keys_only else strings_in(pairs, skipped or (lambda key: None))

    def count(
        self, prefix: bytes | str = b"", *, start: bytes | str | None = None, end: bytes | str | None = None
    ) -> int:
        """Return the number of keys in the range, including collections. The commit depends on them as in `scan`."""
        return self._in_loop(self._txn.count(prefix, start=start, end=end))

    def delete_prefix(
        self,
        prefix: bytes | str = OMITTED,
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        all: bool = False,
    ) -> int:
        """Like the client's `delete_prefix`, but atomically at commit, which depends on the keys as in `scan`."""
        return self._in_loop(self._txn.delete_prefix(prefix, start=start, end=end, all=all))

    def copy(
        self, source: bytes | str, target: bytes | str, *, recursive: bool = False, overwrite: bool = False
    ) -> int:
        """Like the client's `copy`, but with the transaction's own writes. TTLs count from the commit.

        After TargetExists or TooLarge, the transaction has none of the copy's writes.
        """
        return self._in_loop(self._txn.copy(source, target, recursive=recursive, overwrite=overwrite))

    def move(
        self, source: bytes | str, target: bytes | str, *, recursive: bool = False, overwrite: bool = False
    ) -> int:
        """Like `copy`, and delete the source keys at commit."""
        return self._in_loop(self._txn.move(source, target, recursive=recursive, overwrite=overwrite))

    def lock(self, *keys: bytes | str) -> None:
        """Lock keys against writes by other clients until the transaction ends. Wait for keys that are already locked.

        Raise Locked if the wait times out, Aborted if the transaction has lost its locks to an older transaction, and
        Conflict if a key has changed since this transaction read it.
        """
        self._in_loop(self._keeping_locks(partial(self._txn.lock, *keys)))

    def guard(self, held: SyncKeptKey) -> None:
        """Commit only if `held`, a named lock or kept key of this client, is still held. Otherwise raise LockLost.

        The servers check this atomically with the commit, so a holder that was paused can't write after its successor.
        """
        from raftkv.client.blocking.watch import SyncKeptKey

        if not isinstance(held, SyncKeptKey):
            raise TypeError(f"guard needs a lock or kept key of this blocking client, not {type(held).__name__}")

        async def guard() -> None:
            self._txn.guard(held._kept)

        held.check()
        self._locally(guard())

    def commit(self) -> None:
        """Apply all writes atomically.

        After Conflict or Aborted, nothing was written and the transaction can be retried. After CommitUnknown, it may
        have committed; call `resolve_txn` to determine the outcome. After any other error, nothing was written. If the
        call is cancelled or interrupted, `phase` reports the transaction's state.

        Concurrent calls that succeed are part of the commit. It does not wait for the others, which raise BadRequest.
        """
        self._in_loop(self._txn.commit())

    def abort(self) -> None:
        """Abort the transaction; nothing is written. Do nothing if it is already aborted."""
        self._in_loop(self._txn.abort())

    def __enter__(self) -> SyncTransaction:
        return self.begin()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        try:
            if kind is GeneratorExit and self._runner.closed:  # a finalizer could only print the error
                return
            if _is_interruption(error, self._handled):
                self._txn._end_span(error)
                self._cancel()
            else:
                self._in_loop(self._txn.__aexit__(kind, error, where))
        except RaftKVError as failure:
            self._txn._end_span(failure)  # the client may be closed
            raise
        except BaseException:  # the request may not have started
            self._cancel()
            raise

    def _cancel(self) -> None:
        """Release all locks without validating the reads: a Conflict would replace the caller's exception."""
        if not self._runner.closed:
            self._in_loop(self._txn.__aexit__(asyncio.CancelledError, asyncio.CancelledError(), None))

    def _read(self, key: bytes | str) -> bytes:
        """Read a key unless the transaction knows its value. Return the key as bytes."""
        txn, wanted = self._txn, as_key(key)
        txn._check_open()
        if txn.has_read(wanted):
            return wanted
        if txn._pins is not None:
            self._in_loop(txn._read(wanted))
        else:
            decode, flags = partial(txn._decode, wanted), txn._flags | TYPED
            if (found := txn._granted(wanted)) is None:
                with txn._traced("get", wanted):
                    found = self._shortcut.read(wanted, flags, decode, txn._fetch)
            self._locally(txn._read(wanted, found), new_key=wanted)
        return wanted

    def _locally(self, step: Coroutine[Any, Any, T], new_key: bytes | None = None) -> T:
        """Run a step that sends no request, and so never waits, in the calling thread if no other step runs.

        If `new_key` is in the read set already, the step may find a conflict, and wait for the release of the locks.
        """
        caller = caller_id()
        try:
            self._local_callers.add(caller)
            is_alone = len(self._local_callers) == 1 and not self._loop_callers
            if is_alone and new_key not in self._txn._versions:
                return self._complete(step)
        finally:
            self._local_callers.discard(caller)
        return self._in_loop(step)

    def _complete(self, step: Coroutine[Any, Any, T]) -> T:
        try:
            if self._runner.closed:
                raise Unavailable(CLOSED)
            step.send(None)
        except StopIteration as end:
            result: T = end.value
            return result
        finally:
            step.close()
        raise AssertionError("the step needs the event loop")

    def _in_loop(self, step: Coroutine[Any, Any, T]) -> T:
        """Run a step in the event loop, once no step runs in another caller's thread."""
        caller = caller_id()
        try:
            self._loop_callers.add(caller)
            while self._local_callers - {caller} and self._txn._process == os.getpid() and not self._runner.closed:
                time.sleep(STEP_POLL_S)
            return self._runner.run(step)
        finally:
            self._loop_callers.discard(caller)

    async def _keeping_locks(self, step: Callable[[], Awaitable[T]]) -> T:
        try:
            return await step()
        finally:  # a failed step may have locked some keys
            if heartbeat := self._txn.heartbeat:
                self._runner.keep_running(heartbeat, self, heartbeat.cancel)
            if (pins := self._txn._pins) is not None:
                self._runner.keep_running(pins.renewal, self, pins.renewal.cancel)


def _is_interruption(error: BaseException | None, handled: int) -> bool:
    """Whether the error, or one that it wraps, came from a signal handler or was thrown into a waiting greenlet."""
    seen = {handled}
    while error is not None and id(error) not in seen:
        functions = [frame.f_code.co_name for frame, _ in traceback.walk_tb(error.__traceback__)]
        is_thrown = green_library() and functions and functions[-1].endswith("switch")
        if is_thrown or isinstance(error, Interrupted) or is_from_signal_handler(error):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False


def run_transaction(attempts: Attempts, runner: Runner, shortcut: Shortcut, body: Callable[[SyncTransaction], T]) -> T:
    """See `RaftKV.run_transaction`."""
    if inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body):
        raise TypeError("run_transaction's function must not yield: it would run after the commit; nothing was written")
    while True:
        txn = attempts._next_unconfirmed()
        try:
            with SyncTransaction(txn, runner, shortcut) as sync_txn:
                if attempts.failures:
                    runner.run(sync_txn._keeping_locks(partial(attempts.prepare, txn)))
                result = body(sync_txn)
                if inspect.iscoroutine(result):
                    result.close()
                    raise TypeError(
                        "the blocking client's run_transaction needs a plain function, not an `async def`; nothing was "
                        "written; for asyncio use raftkv.connect_async()"
                    )
                return result
        except (Conflict, Aborted) as error:
            runner.run(attempts.failed(txn, error))
