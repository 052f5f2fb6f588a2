"""`SyncTransaction`: `Transaction` without await, for `SyncRaftKV`.

The event loop runs only while a thread of the program is in a call. So a transaction that holds explicit locks gets a
thread of its own, which stays in a call until the transaction ends. With that the heartbeat goes on, however long the
program takes between two calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import TypeVar

from raftkv.client.attempts import Attempts
from raftkv.client.runner import Runner
from raftkv.client.transactions import Transaction
from raftkv.client.values import Value
from raftkv.protocol.errors import Aborted, Conflict, RaftKVError

T = TypeVar("T")

LOOK_S = 1.0
"""How often the thread that keeps a transaction's locks looks whether the transaction object still exists. If not,
nobody can end the transaction any more, and the heartbeat stops."""


class SyncTransaction:
    """A `Transaction` without await. `with` begins it, and commits or aborts it in the end."""

    def __init__(self, txn: Transaction, runner: Runner) -> None:
        self._txn = txn
        self._runner = runner
        self._kept: asyncio.Task[None] | None = None
        """The heartbeat of the locks, for which a thread of its own runs the event loop; None if there is no such
        thread."""

    @property
    def txid(self) -> bytes:
        """See `Transaction.txid`."""
        return self._txn.txid

    def begin(self) -> SyncTransaction:
        """See `Transaction.begin`."""
        self._runner.run(self._txn.begin())
        return self

    def get(self, key: bytes, *, for_update: bool = False) -> Value | None:
        """See `Transaction.get`."""
        found = self._runner.run(self._txn.get(key, for_update=for_update))
        if for_update:
            self._keep_locks()
        return found

    def put(self, key: bytes, value: bytes, *, ttl_s: float | None = None, expires_ms: int | None = None) -> None:
        """See `Transaction.put`."""
        self._runner.run(self._txn.put(key, value, ttl_s=ttl_s, expires_ms=expires_ms))

    def append(self, key: bytes, suffix: bytes) -> None:
        """See `Transaction.append`."""
        self._runner.run(self._txn.append(key, suffix))

    def delete(self, key: bytes) -> None:
        """See `Transaction.delete`."""
        self._runner.run(self._txn.delete(key))

    def lock(self, *keys: bytes) -> None:
        """See `Transaction.lock`."""
        self._runner.run(self._txn.lock(*keys))
        self._keep_locks()

    def commit(self) -> None:
        """See `Transaction.commit`."""
        self._runner.run(self._txn.commit())

    def abort(self) -> None:
        """See `Transaction.abort`."""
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
    while True:
        txn = attempts._next_unconfirmed()
        try:
            with SyncTransaction(txn, runner) as sync_txn:
                runner.run(attempts.prepare(txn))
                sync_txn._keep_locks()
                return body(sync_txn)
        except (Conflict, Aborted) as error:
            runner.run(attempts.failed(txn, error))
