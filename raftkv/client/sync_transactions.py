"""`SyncTransaction`: `Transaction` without await, for `SyncRaftKV`.

The event loop runs only while a thread of the program is in a call. So a transaction that holds explicit locks gets a
thread of its own, which stays in a call until the transaction ends. With that the heartbeat goes on, however long the
program takes between two calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import weakref
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TypeVar

from raftkv.client.attempts import Attempts
from raftkv.client.runner import Runner
from raftkv.client.transactions import Transaction, TxnPhase
from raftkv.client.values import Value, as_keys
from raftkv.protocol.errors import Aborted, Conflict, RaftKVError

T = TypeVar("T")

LOOK_S = 1.0
"""How often the thread that keeps a transaction's locks looks whether the transaction object still exists. If not,
nobody can end the transaction any more, and the heartbeat stops."""


class SyncTransaction:
    """A transaction of the blocking client. `with` begins it, and commits it, or aborts it after an exception."""

    def __init__(self, txn: Transaction, runner: Runner) -> None:
        self._txn = txn
        self._runner = runner
        self._kept: asyncio.Task[None] | None = None
        """The heartbeat of the locks, for which a thread of its own runs the event loop; None if there is no such
        thread."""

    @property
    def txid(self) -> bytes:
        """The transaction's id: 16 bytes, by which `RaftKV.txn_status` finds it."""
        return self._txn.txid

    @property
    def phase(self) -> TxnPhase:
        """The transaction's state, as far as this client knows it."""
        return self._txn.phase

    def begin(self) -> SyncTransaction:
        """Begin the transaction, and give it its id. Raise Timeout if no controller answers."""
        self._runner.run(self._txn.begin())
        return self

    def get(self, key: bytes | str, *, for_update: bool = False) -> Value | None:
        """Return the value that the transaction has written to the key, with version 0, or else the one it read first.

        With `for_update` the key is locked first. Raise Conflict if the key has changed since it was read or locked.
        """
        found = self._runner.run(self._txn.get(key, for_update=for_update))
        if for_update:
            self._keep_locks()
        return found

    def read_ahead(self, keys: Iterable[bytes | str]) -> None:
        """Read keys before `get` asks for them, with one request for many keys of a group.

        Some keys may be left out. Then `get` reads them itself.
        """
        self._runner.run(self._txn.read_ahead(as_keys(keys)))

    def put(
        self, key: bytes | str, value: bytes | str, *, ttl_s: float | None = None, expires_ms: int | None = None
    ) -> None:
        """Store a value when the transaction commits. Raise TooLarge if it is too large, or makes the transaction so.

        `ttl_s` counts from the commit. Otherwise both times are as in the client's `put`.
        """
        self._runner.run(self._txn.put(key, value, ttl_s=ttl_s, expires_ms=expires_ms))

    def append(self, key: bytes | str, suffix: bytes | str) -> None:
        """Read the value, and store it with `suffix` appended when the transaction commits. It keeps its expiry."""
        self._runner.run(self._txn.append(key, suffix))

    def incr(self, key: bytes | str, by: int = 1) -> int:
        """Read the counter, store it plus `by` when the transaction commits, and return the sum.

        An absent key counts as 0, and the key keeps its expiry. Raise BadCounter as the client's `incr` does.
        """
        return self._runner.run(self._txn.incr(key, by))

    def delete(self, key: bytes | str) -> None:
        """Delete the key when the transaction commits, whether it exists or not."""
        self._runner.run(self._txn.delete(key))

    def lock(self, *keys: bytes | str) -> None:
        """Lock keys, so that nobody else can write them until the transaction ends. Wait while others hold them.

        Raise Locked if the wait is too long, Aborted if the transaction has lost its locks to an older one, Conflict if
        a key has changed since this transaction read it.
        """
        self._runner.run(self._txn.lock(*keys))
        self._keep_locks()

    def commit(self) -> None:
        """Apply all writes atomically.

        After Conflict or Aborted nothing was written, and the transaction may be retried. After CommitUnknown it may be
        committed: `resolve_txn` settles that. After any other error nothing was written. If the call is cancelled or
        interrupted, `phase` has the transaction's state.
        """
        self._runner.run(self._txn.commit())

    def abort(self) -> None:
        """Abort the transaction: nothing is written. Do nothing if it is aborted already."""
        self._runner.run(self._txn.abort())

    def __enter__(self) -> SyncTransaction:
        return self.begin()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self._runner.run(self._txn.__aexit__(kind, error, where))

    def _keep_locks(self) -> None:
        heartbeat = self._txn.heartbeat
        if heartbeat is not None and heartbeat is not self._kept:
            self._kept = heartbeat
            arguments = (self._runner, heartbeat, weakref.ref(self))
            threading.Thread(target=_keep, args=arguments, name="locks of a transaction", daemon=True).start()


def _keep(runner: Runner, heartbeat: asyncio.Task[None], owner: weakref.ref[SyncTransaction]) -> None:
    """Run the event loop until the heartbeat of a transaction's locks ends.

    Cancel the heartbeat if the program has dropped the transaction object.
    """

    async def until_it_ends() -> None:
        while not heartbeat.done():
            await asyncio.wait([heartbeat], timeout=LOOK_S)
            if owner() is None:
                heartbeat.cancel()

    with contextlib.suppress(RaftKVError, asyncio.CancelledError):  # the client was closed
        runner.run(until_it_ends())


def run_transaction(attempts: Attempts, runner: Runner, body: Callable[[SyncTransaction], T]) -> T:
    """See `RaftKV.run_transaction`."""
    if inspect.isgeneratorfunction(body) or inspect.isasyncgenfunction(body):
        raise TypeError("run_transaction's function must not yield: it would run after the commit; nothing was written")
    while True:
        txn = attempts._next_unconfirmed()
        try:
            with SyncTransaction(txn, runner) as sync_txn:
                runner.run(attempts.prepare(txn))
                sync_txn._keep_locks()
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
