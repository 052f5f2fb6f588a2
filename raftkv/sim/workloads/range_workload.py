"""Clients that scan ranges, in transactions and in snapshots.

* Rooms (`s/0/`, …) fill with lists, as in `txn_workload.py`. Their scans are in the history, so the checker finds
  phantoms.
* One token moves between the keys of `t/`, among collections and keys that expire. A reader must find at most one, and
  exactly one once it has been created.
* At most two seats (`v/`) are booked at a time. They expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

from raftkv.client.collections import Collections
from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import key_range
from raftkv.client.snapshots import Snapshot
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.collections.operations import LIST_PUSH
from raftkv.machines.key_ranges import KeyRange
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.sim.check.history import Status, Step
from raftkv.sim.scenario import draw
from raftkv.sim.workloads.txn_workload import START_BALANCE, Open, TxnRecorder, TxnUser, elements_of

ROOMS = KeyRange(b"s/")
ROOM_KEYS = 12
ROOM_FULL = 5
TOKEN = b"token"
TOKEN_EXISTS = b"t-exists"
TOKEN_KEYS = [b"t/%d" % number for number in range(20)]
SEATS = 2
TTL_S = (0.05, 1.5)
IDLE_S = (0.002, 0.2)

Reader = Transaction | Snapshot


class RangeUser(TxnUser):
    """One sequential user."""

    async def act(self) -> None:
        actions: dict[Callable[[], Awaitable[Any]], float] = {
            lambda: self._run("insert", self._insert): 30,
            lambda: self._plain(self._list_key()): 6,
            self._insert_and_look: 8,
            lambda: self._run("token", self._move_token): 12,
            lambda: self._run("seat", self._book): 12,
            self._add_noise: 5,
            self._audit: 20,
            self._audit_snapshot: 9,
        }
        [action] = self._rng.choices(list(actions), list(actions.values()))
        await action()

    # ---- rooms

    def _room(self) -> bytes:
        return b"s/%d/" % self._txns.room

    def _list_key(self) -> bytes:
        return self._room() + b"%02d" % self._rng.randrange(ROOM_KEYS)

    async def _scan_room(self, reader: Reader, opened: Open) -> None:
        rng, room = self._rng, self._room()
        start, limit = rng.choice([None, None, None, self._list_key()]), rng.choice([None, None, rng.randint(1, 3)])
        reverse, keys = rng.random() < 0.3, key_range(room, start)
        pairs = [pair async for pair in reader.scan(room, start=start, limit=limit, reverse=reverse)]
        if len(pairs) == limit:
            last, _ = pairs[-1]
            keys = KeyRange(room, last) if reverse else KeyRange(room, keys.low, last + b"\0")
        opened.steps.append(Step.scan(keys.start, keys.end, [(key, elements_of(found.value)) for key, found in pairs]))
        if len(pairs) >= ROOM_FULL and room == self._room():
            self._txns.room += 1

    async def _insert(self, txn: Transaction, opened: Open) -> None:
        if self._rng.random() < 0.7:
            await self._scan_room(txn, opened)
        if self._rng.random() < 0.3:
            await asyncio.sleep(draw(self._rng, IDLE_S))
        for _ in range(self._rng.choice((0, 1, 4))):
            await self._read(txn, opened, self._list_key())
        for key in [self._list_key(), *self._txns.lists[: self._rng.randrange(2)]]:
            await txn.append(key, token := self._recorder.token())
            opened.steps.append(Step.append(key, token))
        if self._rng.random() < 0.2:
            await self._scan_room(txn, opened)

    async def _insert_and_look(self) -> None:
        """Append to a list, and then read each list of its room. This finds a write between another one's votes."""
        room = self._room()
        await self._plain(self._list_key(), appends=True)
        await asyncio.gather(*(self._plain(room + b"%02d" % number, appends=False) for number in range(ROOM_KEYS)))

    # ---- the token and the seats

    async def _move_token(self, txn: Transaction, opened: Open) -> None:
        for key in _tokens([pair async for pair in txn.scan(b"t/")]):
            await txn.delete(key)
        await txn.put(TOKEN_EXISTS, b"")
        await txn.put(self._rng.choice(TOKEN_KEYS), TOKEN)

    async def _add_noise(self) -> None:
        key = self._rng.choice(TOKEN_KEYS)
        with suppress(RaftKVError):
            if self._rng.random() < 0.5:
                await self._kv.put(key + b"e", b"", ttl_s=draw(self._rng, TTL_S))
            elif not await self._kv.delete(key + b"c"):
                await Collections(self._kv).operate(key + b"c", [[LIST_PUSH, 0, b""]])

    async def _book(self, txn: Transaction, opened: Open) -> None:
        if await txn.count(b"v/") < SEATS:
            await txn.put(b"v/%d" % self._rng.randrange(100), b"", ttl_s=draw(self._rng, TTL_S))
        elif self._rng.random() < 0.3:
            await txn.delete_prefix(b"v/")

    # ---- readers

    async def _observe(self, reader: Reader, opened: Open) -> dict[bytes, bytes]:
        """Read a room, the token or the seats. Return the pairs for `check_ranges`."""
        kind = self._rng.random()
        if kind < 0.5:
            await self._scan_room(reader, opened)
            return {}
        pairs = [pair async for pair in reader.scan(b"t/" if kind < 0.8 else b"v/")]
        found = {key: value.value for key, value in pairs}
        if kind < 0.8 and await reader.get(TOKEN_EXISTS) is not None:
            found[TOKEN_EXISTS] = b""
        return found

    async def _audit(self) -> None:
        found: dict[bytes, bytes] = {}

        async def body(txn: Transaction, opened: Open) -> None:
            nonlocal found
            found = await self._observe(txn, opened)
            if self._rng.random() < 0.5:
                await asyncio.sleep(draw(self._rng, IDLE_S))
                await self._read(txn, opened, self._txns.lists[0])

        if await self._run("range", body):
            self._recorder.probes.hit("range read by a transaction")
            check_ranges(self._txns, found)

    async def _audit_snapshot(self) -> None:
        opened, accounts = self._txns.begin(self._name, "snapshot"), self._plan.accounts
        try:
            async with self._kv.snapshot() as snap:
                await self._scan_room(snap, opened)
                await asyncio.sleep(draw(self._rng, IDLE_S))
                check_ranges(self._txns, await self._observe(snap, opened))
                balances = [int(found.value) async for _, found in snap.scan(b"b")]
                self._txns.check_bank(balances + [START_BALANCE] * (accounts - len(balances)))
                lists = await snap.get_many(keys := list(self._txns.lists))
                for key in keys:
                    self._note(opened, key, lists.get(key))
        except RaftKVError as error:
            assert not isinstance(error, OutcomeUnknown), error
            self._recorder.probes.hit(f"snapshot reader got {type(error).__name__}")
            self._end(opened, Status.FAIL)
        else:
            self._recorder.probes.hit("range read from a snapshot")
            self._end(opened, Status.OK)


def _tokens(pairs: Iterable[Pair]) -> list[bytes]:
    return [key for key, found in pairs if found.value == TOKEN]


def check_ranges(transactions: TxnRecorder, found: Mapping[bytes, bytes]) -> Step:
    """Check the token and the seats in a consistent read. Return the scan that has read their rooms."""
    tokens = [key for key, value in found.items() if key.startswith(b"t/") and value == TOKEN]
    if len(tokens) != (TOKEN_EXISTS in found):
        transactions.violate(f"OneTokenMoves: the token is at {tokens}")
    seats = [key for key in found if key.startswith(b"v/")]
    if len(seats) > SEATS:
        transactions.violate(f"SeatsAreNeverOverbooked: {seats}")
    lists = [(key, elements_of(value)) for key, value in sorted(found.items()) if ROOMS.holds(key)]
    return Step.scan(ROOMS.start, ROOMS.end, lists)
