"""Handles HOLD, HOLDER and LOCKS: tells who holds named locks (`protocol/requests/inspection.py`).

A lock is an expiring string that begins with a holder ID. The leader already knows the keys of the locks that a client
describes, watches or waits for. It finds the others in the expiry index, for as long as the request allows. A listing
runs in slices, between which other requests are served.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from typing import Final

from raftkv.daemons.server.access.logins import name_of
from raftkv.daemons.server.client_connection import ClientConnection, Handlers
from raftkv.daemons.shardkv.named_locks.holders import Description
from raftkv.daemons.shardkv.serving import Serving
from raftkv.daemons.shardkv.watches.requests import Watches
from raftkv.daemons.tasks import Tasks
from raftkv.machines.records import Found
from raftkv.machines.rows import expiry_key, prefix_end, split_expiry_key
from raftkv.machines.shardkv.keys.keyspace import SKIPS_MAX
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.shards import Shard
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.replies.locks import (
    HOLDER_ID_BYTES,
    LISTED_BYTES_MAX,
    LISTED_MAX,
    SETTLE_S,
    HeldLock,
    Stop,
    holder_id_of,
    safe_process,
)
from raftkv.protocol.requests.inspection import InspectHold, InspectHolder, InspectLocks
from raftkv.storage.engine import StorageEngine

LISTINGS_MAX: Final = 4
SLICE_ROWS: Final = 64
ROW_BYTES: Final = 4096
"""A slice ends after so many rows, which take about a millisecond. So many bytes of a value count as another row. While
the engine is cold, a slice has one row."""
PAUSE_S: Final = 0.001
UNCLAIMED_MAX: Final = 100
"""With so many unclaimed locks, the search ends, and they are taken for ordinary keys."""
WATCHERS_SHOWN_MAX: Final = 3


class Listing:
    """A LOCKS request in progress. `shards` are those that the group served at its start."""

    def __init__(self, client: ClientConnection, prefix: bytes, shards: dict[int, Shard]) -> None:
        self.client = client
        self.prefix = prefix
        self.shards = shards
        self.locks: dict[bytes, HeldLock] = {}
        self.key_bytes = 0
        self.unclaimed = 0
        self.rows = 0
        """The work of the current slice."""
        self.stopped = Stop.COMPLETE


class LockListing:
    """The `handlers` of one replica."""

    def __init__(self, machine: KvMachine, serving: Serving, watches: Watches, tasks: Tasks) -> None:
        self._machine = machine
        self._serving = serving
        self._watches = watches
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._listings = 0
        self.handlers: Handlers = {InspectHold: self._hold, InspectHolder: self._holder, InspectLocks: self._locks}

    def _hold(self, client: ClientConnection, request_id: int, request: InspectHold) -> None:
        shard, key, holder_id = self._served(request.shard), request.key, request.holder_id
        if _holder_id(self._read(shard, key)) == holder_id:
            address = "" if client.is_daemon else client.login.address
            user, now_s = name_of(client.login), self._loop.time()
            process = safe_process(request.host, request.pid, request.program, request.os_user)
            acquired_s = now_s - request.age_ms / 1000
            description = Description(shard.number, holder_id, process, user, address, acquired_s, now_s)
            self._watches.lock_holders.add(key, description)
        client.reply(request_id, {})

    def _holder(self, client: ClientConnection, request_id: int, request: InspectHolder) -> None:
        shard, key = self._served(request.shard), request.key
        lock = self._describe(shard, key, self._read(shard, key))
        client.reply(request_id, {"locks": [] if lock is None else [lock]})

    def _locks(self, client: ClientConnection, request_id: int, request: InspectLocks) -> None:
        self._served(request.shard)
        if self._listings >= LISTINGS_MAX:
            raise Busy(f"{LISTINGS_MAX} listings of locks are in progress")
        self._listings += 1
        listing = Listing(client, request.prefix, dict(self._machine.shards.serving))
        self._tasks.start(self._answer(listing, request_id, self._loop.time() + request.search_ms / 1000), "locks")

    def _served(self, number: int) -> Shard:
        """Return a request's shard. Raise an error unless this replica leads and serves it."""
        self._serving.require_leader()
        if not self._machine.serves(number):
            raise self._serving.not_served(number)
        return self._machine.shards.serving[number]

    # ---- one key

    def _engine(self) -> StorageEngine:
        replica = self._serving.require_leader()
        replica.check_readable()
        return replica.store.engine

    def _read(self, shard: Shard, key: bytes) -> Found:
        return self._machine.keyspace.unpurged(self._engine(), shard, key)

    def _describe(self, shard: Shard, key: bytes, found: Found) -> HeldLock | None:
        """Return None unless `found` is a lock that hasn't expired."""
        holder_id = _holder_id(found)
        ttl_ms = found.expires_ms - self._machine.shards.clock_ms(shard)
        if holder_id is None or ttl_ms <= 0:
            return None
        now_s = self._loop.time()
        description = self._watches.lock_holders.by_key.get(key)
        holder = description.as_of(now_s) if description and description.holder_id == holder_id else None
        return HeldLock(
            key,
            len(found.value or b"") > HOLDER_ID_BYTES,
            max(1, ttl_ms - self._serving.replica.applier.idle_ms),
            self._watches.lock_queues.waiting_for(key, now_s),
            holder,
            [] if holder else self._watchers(key),
        )

    def _watchers(self, key: bytes) -> list[str]:
        clients = [poll.client for poll in self._watches.polls.parked.by_key.get(key, ())]
        logins = [client.login for client in clients if not client.closed and not client.is_daemon]
        return sorted({login.address for login in logins if key.startswith(login.lockable)})[:WATCHERS_SHOWN_MAX]

    # ---- listings

    async def _answer(self, listing: Listing, request_id: int, deadline_s: float) -> None:
        try:
            for _ in self._search(listing, deadline_s):
                await asyncio.sleep(PAUSE_S)
            await asyncio.sleep(self._watches.changed_s + SETTLE_S - self._loop.time())
            await self._confirm_leadership()
            for _ in self._add_known(listing):
                await asyncio.sleep(PAUSE_S)
        except RaftKVError as error:
            listing.client.refuse(request_id, error)
        else:
            shards = {number for number, shard in listing.shards.items() if self._is_served(shard)}
            locks = [lock for key, lock in listing.locks.items() if self._shard_of(key) in shards]
            listing.client.reply(request_id, {"locks": locks, "shards": list(shards), "stopped": int(listing.stopped)})
        finally:
            self._listings -= 1

    async def _confirm_leadership(self) -> None:
        outcomes: asyncio.Queue[RaftKVError | None] = asyncio.Queue()
        self._serving.require_leader().read(lambda _, error: outcomes.put_nowait(error), None)
        if (error := await outcomes.get()) is not None:
            raise error

    def _search(self, listing: Listing, deadline_s: float) -> Iterator[None]:
        """Examine the keys in the expiry index, and yield after each slice.

        The shards take turns, so the keys that expire first are examined first. Most locks are among them.
        """
        cursors = deque([(shard, b"") for shard in listing.shards.values()])
        while cursors:
            shard, start = cursors.popleft()
            due = self._machine.shards.due.get(shard.number)
            if due is None or not self._is_served(shard):
                continue
            if self._loop.time() >= deadline_s or listing.unclaimed >= UNCLAIMED_MAX or listing.client.closed:
                listing.stopped = max(listing.stopped, Stop.UNSEARCHED)
                return
            resume = self._search_slice(listing, shard, max(start, expiry_key(shard.expiry_prefix, *due)))
            if resume is not None:
                cursors.append((shard, resume))
            yield

    def _search_slice(self, listing: Listing, shard: Shard, start: bytes) -> bytes | None:
        """Return where the next slice of the shard's index begins; None at its end."""
        engine, end = self._engine(), prefix_end(shard.expiry_prefix)
        stop = engine.reach(start, end, SKIPS_MAX).stop
        listing.rows = 0
        for index_key, is_suffix in engine.scan(start, stop or end):
            if listing.rows >= SLICE_ROWS or listing.unclaimed >= UNCLAIMED_MAX:
                return index_key
            listing.rows += 1
            _, key = split_expiry_key(index_key)
            if not is_suffix and key not in listing.locks:
                self._examine(listing, shard, key)
        return stop

    def _add_known(self, listing: Listing) -> Iterator[None]:
        """Examine the keys that clients are using, and refresh those that the search has found. Yield as it does."""
        watches = self._watches
        known = [*watches.lock_holders.by_key, *watches.lock_queues.queues, *watches.polls.parked.by_key]
        if listing.unclaimed >= UNCLAIMED_MAX:
            listing.locks, listing.stopped = {}, Stop.UNSEARCHED
        keys = dict.fromkeys([listing.prefix, *known, *listing.locks])
        listing.locks, listing.key_bytes, listing.rows = {}, 0, 0
        for key in keys:
            listing.rows += 1
            shard = listing.shards.get(self._shard_of(key))
            if shard is not None and self._is_served(shard):
                self._examine(listing, shard, key)
            if listing.rows >= SLICE_ROWS:
                listing.rows = 0
                yield

    def _examine(self, listing: Listing, shard: Shard, key: bytes) -> None:
        if not key.startswith(listing.prefix) or not listing.client.may_see(key):
            return
        found = self._read(shard, key)
        listing.rows += SLICE_ROWS if self._engine().waits.is_cold else len(found.value or b"") // ROW_BYTES
        lock = self._describe(shard, key, found)
        if lock is None:
            return
        if len(listing.locks) >= LISTED_MAX or listing.key_bytes + len(key) > LISTED_BYTES_MAX:
            listing.stopped = Stop.FULL
            return
        listing.locks[key] = lock
        listing.key_bytes += len(key)
        listing.unclaimed += not lock.is_claimed

    def _shard_of(self, key: bytes) -> int:
        return shard_of(key, self._machine.shard_count)

    def _is_served(self, shard: Shard) -> bool:
        return self._machine.shards.serving.get(shard.number) is shard


def _holder_id(found: Found) -> str | None:
    """Return None unless the key has the form of a lock."""
    return None if found.value is None or found.kind or not found.expires_ms else holder_id_of(found.value)
