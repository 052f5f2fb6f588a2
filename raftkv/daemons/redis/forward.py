"""Carries Redis commands out through the SDK, for keys that this replica doesn't serve.

The SDK finds the group that serves them, tries again where that is safe, and waits for a leader or a lock as long as
the client's patience lasts. Each command is a task, and a connection has one at a time. The task ends with a call of
`deliver(token, result)`, where `result` is the reply or a RaftKVError. That call never comes before the method that
began the task has returned. Commands that came together go as one transaction, so that they take effect in their order.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.client.kv import RaftKV
from raftkv.client.patience import Patience, Waiting, with_patience
from raftkv.client.transactions import Transaction
from raftkv.daemons.redis import remote, strings
from raftkv.daemons.redis.lanes import Deliver, Lanes, Run
from raftkv.daemons.redis.parser import Request
from raftkv.daemons.redis.replies import OK, Refusal, waited_enough
from raftkv.daemons.redis.table import FastPath, Kind, Spec
from raftkv.daemons.redis.view import Item, View
from raftkv.daemons.tasks import Tasks
from raftkv.machines.txn_commands import value_of
from raftkv.protocol.errors import Busy, RaftKVError, ShuttingDown, TooLarge, VersionMismatch
from raftkv.protocol.limits import TXN_KEYS_MAX

if TYPE_CHECKING:
    import ssl

TIMEOUT_S = 4.0
"""How long a request may take: less than the 5 s after which Redis clients give up and send the command again."""
COMMANDS_MAX = 16_384
"""How many commands of all Redis clients may be under way to other nodes at once. Further ones are refused."""
TRIES_MAX = 6
"""How often a command that reads and writes one key tries to write it on condition that it is unchanged. After that it
runs as a transaction."""
PAUSE_S = 0.005
"""The longest pause after a command's first conditional write that failed, because others had written the key. It is
twice as long after each further one."""
TOGETHER_BYTES_MAX = 4 * 1024 * 1024
"""How many bytes of values the commands that are forwarded as one transaction may return and write. The last command
may exceed it."""


class Forward:
    """Carries out commands of all Redis connections whose keys this replica doesn't serve. `kv` is its client of the
    SDK."""

    def __init__(
        self, controllers: Sequence[str], tasks: Tasks, rng: random.Random, ssl: ssl.SSLContext | None
    ) -> None:
        self.kv = RaftKV(controllers, timeout_s=TIMEOUT_S, ssl=ssl, rng=rng)
        self._tasks = tasks
        self._rng = rng
        self._running = 0
        self._closed = False
        self._lanes = Lanes(self.transact)

    async def close(self) -> None:
        """Make the commands under way fail, and refuse all further ones."""
        self._closed = True
        await self.kv.close()

    def execute(self, spec: Spec, args: Request, deliver: Deliver, token: Any, patience: Patience) -> None:
        """Carry out one command that has keys. `deliver` gets its reply, or an error."""
        kind = spec.kind_of(args)
        run = spec.bound(args)
        if spec.fast_path is FastPath.GET:
            self.start(self._get(args[1]), deliver, token, patience)
        elif kind is Kind.WRITE and spec.fast_path is FastPath.PUT:
            self.start(self._set(args[1], strings.plain_item(args)), deliver, token, patience)
        elif kind is Kind.WRITE and spec.fast_path is FastPath.DELETE:
            self.start(self._delete(args[1]), deliver, token, patience)
        elif spec.fast_path is FastPath.PUT_ALL:
            self.start(self._put_all(strings.pairs_of(args)), deliver, token, patience)
        elif kind is Kind.CHANGE:
            self._lanes.add(args[1], run, deliver, token, patience)
        else:
            self.transact(spec.keys(args), run, deliver, token, patience)

    def transact(self, keys: Sequence[bytes], run: Run, deliver: Deliver, token: Any, patience: Waiting) -> None:
        """Carry out `run` on the keys atomically. `deliver` gets the reply that `run` returns, or an error."""
        if len(keys) > TXN_KEYS_MAX and len(set(keys)) > TXN_KEYS_MAX:
            _refuse(deliver, token, TooLarge("the number of the transaction's keys", TXN_KEYS_MAX))
        else:
            self.start(self._transact(keys, run), deliver, token, patience)

    def together(
        self, commands: Sequence[tuple[Spec, Request]], deliver: Deliver, token: Any, patience: Waiting
    ) -> None:
        """Carry out commands on keys as one transaction, in their order.

        `deliver` gets a list of replies. If all commands would be too much for one transaction, only the first ones are
        done, at least one, and the list has only their replies. An error instead of the list stands for all commands.
        """
        body = partial(self._together, commands)
        self.start(self.kv.run_transaction(body), deliver, token, patience)

    def transact_watched(
        self, keys: Sequence[bytes], absent: Sequence[bytes], run: Run, deliver: Deliver, token: Any, patience: Patience
    ) -> None:
        """Carry out `run` like `transact`, for an EXEC after a WATCH that found some keys `absent`.

        The view's `states` tell `run` whether those keys have been written since.
        """
        body = partial(self._in_transaction, list(keys), absent, run)
        self.start(self.kv.run_transaction(body), deliver, token, patience)

    def look(self, keys: Sequence[bytes], deliver: Deliver, token: Any, patience: Patience) -> None:
        """Find out the `State` of each key, which changes when the key is written: WATCH needs it.

        `deliver` gets the states in a dict by key, or an error.
        """
        self.start(remote.look(self.kv, keys), deliver, token, patience)

    def start(self, work: Coroutine[Any, Any, Any], deliver: Deliver, token: Any, patience: Waiting) -> None:
        """Run `work`, which carries out a command, as a task.

        `deliver` gets what it returns, or the Refusal or RaftKVError that it raises. If too many commands are under way
        or the client has waited enough, `work` isn't begun, and `deliver` gets an error.
        """
        error: RaftKVError | None = None
        if self._closed:
            error = ShuttingDown()
        elif self._running >= COMMANDS_MAX:
            error = Busy("too many commands are on their way to other nodes")
        elif asyncio.get_running_loop().time() >= patience.deadline_s:
            error = waited_enough()
        if error is not None:
            work.close()
            _refuse(deliver, token, error)
            return
        self._running += 1
        self._tasks.start(self._run(work, deliver, token, patience), "redis-command")

    # ---- inside

    async def _run(self, work: Coroutine[Any, Any, Any], deliver: Deliver, token: Any, patience: Waiting) -> None:
        with_patience(patience)
        try:
            result = await work
        except (RaftKVError, Refusal) as error:
            result = error.with_traceback(None)  # which holds this frame: it would be kept for long
        finally:
            self._running -= 1
        deliver(token, result)

    async def _get(self, key: bytes) -> bytes | None:
        found = await self.kv.get(key)
        return None if found is None else found.value

    async def _set(self, key: bytes, item: Item) -> bytes:
        await remote.put(self.kv, key, item)
        return OK

    async def _delete(self, key: bytes) -> int:
        return int(await self.kv.delete(key))

    async def _put_all(self, pairs: dict[bytes, bytes]) -> bytes:
        async def put(txn: Transaction) -> None:
            for key, value in pairs.items():
                await txn.put(key, value)

        await self.kv.run_transaction(put)
        return OK

    async def _transact(self, keys: Sequence[bytes], run: Run) -> Any:
        """Carry out `run` in a transaction. For a single key, first try to write it on condition that it is unchanged,
        which is cheaper."""
        keys = list(dict.fromkeys(keys))
        if len(keys) == 1:
            for attempt in range(TRIES_MAX):
                found = await self.kv.get(keys[0])
                view = View({keys[0]: remote.found_of(found)})
                reply = run(view)
                if not view.changes:
                    return reply
                try:
                    ((key, item),) = view.changes.items()
                    if await remote.write_one(self.kv, key, item, view.edits.get(key), view.loaded[key][1]):
                        return reply
                    break
                except VersionMismatch:
                    await asyncio.sleep(PAUSE_S * self._rng.random() * (1 << attempt))
        return await self.kv.run_transaction(partial(self._in_transaction, keys, (), run))

    async def _in_transaction(self, keys: Sequence[bytes], absent: Sequence[bytes], run: Run, txn: Transaction) -> Any:
        """Carry out `run` in `txn`. The keys that WATCH found `absent` are locked first.

        A commit checks that an absent key is still absent. It can't see that the key was written and deleted in
        between, so the lock keeps others from writing the key until the commit.
        """
        if absent:
            await txn.lock(*absent)
        if len(keys) > 1:
            await txn.read_ahead(keys)
        view = View(await remote.load(txn, keys))
        view.states = await remote.look(self.kv, absent)
        reply = run(view)
        await remote.write(txn, view.changes)
        return reply

    async def _together(self, commands: Sequence[tuple[Spec, Request]], txn: Transaction) -> list[Any]:
        """Carry out as many of the commands in `txn` as aren't too much for one transaction. Return their replies."""
        read = [spec.keys_read(args) for spec, args in commands]
        await txn.read_ahead(key for keys in read for key in keys)
        view = View(
            await remote.load(txn, [*read[0], *(key for keys in read[1:] for key in keys if txn.has_read(key))])
        )
        replies: list[Any] = []
        bytes_left = TOGETHER_BYTES_MAX
        for (spec, args), keys in zip(commands, read, strict=True):
            if bytes_left < 0 or any(key not in view.loaded for key in keys):
                break  # too much for one transaction
            view.sent_bytes = 0
            try:
                replies.append(spec.bound(args)(view))
            except Refusal as refusal:
                replies.append(refusal.with_traceback(None))
            written = (view.written.get(key) for key in spec.keys(args))
            bytes_left -= view.sent_bytes + sum(len(value_of(item) or b"") for item in written)
        await remote.write(txn, view.changes)
        return replies


def _refuse(deliver: Deliver, token: Any, error: RaftKVError) -> None:
    """Deliver an error, but only in the event loop's next turn.

    The receiver begins its next command at once. If many in a row were refused directly, each would be called inside
    the one before, until the stack is full.
    """
    asyncio.get_running_loop().call_soon(deliver, token, error)
