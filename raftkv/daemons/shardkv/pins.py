"""Handles PIN: keeps states of the group for snapshot reads (`protocol/requests/pins.py`).

A cut is consistent because each group confirms that its log didn't grow between its HOLD and its CONFIRM, and the
coordinator sends no CONFIRM before all HOLDs are answered. Holding the writes only makes that likely: safety must never
depend on it. No pin has a prepared transaction, whose outcome other groups might already show.

Pins are not replicated. A replica keeps its pins when it stops leading, and drops them if their readers are gone.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftkv.daemons.server.client_connection import ClientConnection
from raftkv.daemons.shardkv.serving import Serving
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy, RaftKVError, SnapshotLost
from raftkv.protocol.limits import PIN_IDLE_S, PIN_RENEWAL_S, PINNED_BYTES_MAX, PINS_MAX
from raftkv.protocol.requests.pins import (
    Held,
    PinRequest,
    SnapshotCancel,
    SnapshotConfirm,
    SnapshotHold,
    SnapshotOpen,
    SnapshotRelease,
    SnapshotServed,
)
from raftkv.storage.engine import Pin
from raftkv.storage.errors import WriteStall
from raftkv.storage.store import Store

ABANDONED_S = 3 * PIN_RENEWAL_S
"""A snapshot that has been idle for this long is dropped if a new one needs its room."""
FREE_BYTES_MIN = 128 << 20
"""With less free disk space all snapshots are dropped, because they retain obsolete table files."""


class Pinned(NamedTuple):
    """A state of the group: `machine` interprets `rows`."""

    machine: KvMachine
    rows: Pin


@dataclass(slots=True)
class _Reader:
    state: Pinned
    used_s: float
    is_confirmed: bool


@dataclass(slots=True)
class _Hold:
    """A cut in progress. `index` is 0 until the log is applied and pinned, and the HOLD is answered."""

    request: SnapshotHold
    client: ClientConnection
    request_id: int
    term: int
    index: int = 0


class Pins:
    """The pins of one replica, by their readers' tokens."""

    def __init__(self, machine: KvMachine, store: Store, serving: Serving) -> None:
        self._machine = machine
        self._store = store
        self._serving = serving
        self._loop = asyncio.get_running_loop()
        self._readers: dict[bytes, _Reader] = {}
        self._hold: _Hold | None = None
        self._confirmed: SnapshotHold | None = None
        """The HOLD of the last cut that got a CONFIRM, which a CANCEL may still follow."""
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._readers)

    def state_of(self, token: bytes) -> Pinned:
        """Return a reader's state, and renew it. Raise SnapshotLost, or NotLeader if the leader may have it."""
        reader = self._readers.get(token)
        if reader is None or not reader.is_confirmed or reader.state.rows.is_closed:
            self._serving.require_leader()
            raise SnapshotLost(f"group {self._machine.gid} no longer has it")
        reader.used_s = self._loop.time()
        return reader.state

    def handle(self, client: ClientConnection, request_id: int, request: PinRequest) -> None:
        if isinstance(request, SnapshotRelease):
            self._drop([request.token])
            client.reply(request_id, [])
            return
        replica = self._serving.require_leader()
        if isinstance(request, SnapshotServed):
            self._make_room(1)
            client.reply(request_id, sorted(self._machine.shards.serving))
        elif isinstance(request, SnapshotOpen):
            self._require_unused([request.token])
            replica.read(partial(self._open, client, request_id), request.token)
        elif isinstance(request, SnapshotHold):
            self._require_unused(request.tokens)
            self._begin_hold(_Hold(request, client, request_id, replica.raft.term))
        elif isinstance(request, SnapshotConfirm):
            self._confirm(client, request_id, request)
        else:
            assert isinstance(request, SnapshotCancel)
            self._cancel(request.cut)
            client.reply(request_id, [])

    def _require_unused(self, tokens: list[bytes]) -> None:
        if any(token in self._readers for token in tokens):
            raise Busy("the request for a snapshot was repeated")

    def stop(self) -> None:
        self._drop(list(self._readers))
        if self._timer is not None:
            self._timer.cancel()

    # ---- a snapshot of this group alone

    def _open(self, client: ClientConnection, request_id: int, token: bytes, error: RaftKVError | None) -> None:
        """Pin the state after a read barrier, if that is a snapshot of the whole cluster."""
        shards = self._machine.shards
        try:
            if error is not None:
                raise error
            is_whole = len(shards.serving) == shards.count and not self._has_prepared()
            if is_whole and token not in self._readers:
                self._pin([token], is_confirmed=True)
        except RaftKVError as refusal:
            client.refuse(request_id, refusal)
        else:
            client.reply(request_id, sorted(shards.serving) if is_whole else [])

    # ---- cuts

    def _begin_hold(self, hold: _Hold) -> None:
        self._abandon_hold(Busy("another snapshot is being taken"))
        replica = self._serving.replica
        self._hold = hold
        replica.writes.hold_until(replica.now_ms() + hold.request.hold_ms)
        self.applied()

    def applied(self) -> None:
        """Pin the state for a HOLD once the whole log is applied. Call this whenever entries have been applied."""
        hold = self._hold
        if hold is None or hold.index:
            return
        replica = self._serving.replica
        if replica.applied_index < replica.raft.last_index and replica.writes.is_holding:
            return
        try:
            if replica.applied_index < replica.raft.last_index or self._has_prepared():
                raise Busy(f"group {self._machine.gid} did not finish its writes and transactions in time")
            self._pin(hold.request.tokens, is_confirmed=False)
        except RaftKVError as refusal:
            self._abandon_hold(refusal)
        else:
            hold.index = replica.applied_index
            hold.client.reply(hold.request_id, Held(sorted(self._machine.shards.serving), hold.term, hold.index))

    def _confirm(self, client: ClientConnection, request_id: int, request: SnapshotConfirm) -> None:
        """Resume writes at once. The barrier then shows that no other leader has written anything before."""
        hold = self._hold
        refusal = Busy(f"group {self._machine.gid} resumed its writes before all groups had paused")
        if hold is None or hold.request.cut != request.cut:
            raise refusal
        if (hold.term, hold.index) != (request.term, request.last_index) or not self._is_unchanged(hold):
            self._abandon_hold(refusal)
            raise refusal
        self._confirmed = hold.request
        self._resume()
        self._serving.replica.read(partial(self._answer_confirm, client, request_id), hold)

    def _is_unchanged(self, hold: _Hold) -> bool:
        raft = self._serving.replica.raft
        return raft.term == hold.term and raft.last_index == hold.index

    def _answer_confirm(self, client: ClientConnection, request_id: int, hold: _Hold, error: Exception | None) -> None:
        if error is not None or self._serving.replica.raft.term != hold.term:
            self._drop(hold.request.tokens)
            client.refuse(request_id, Busy(f"the leader of group {self._machine.gid} has changed"))
            return
        for token in self._readers.keys() & hold.request.tokens:
            self._readers[token].is_confirmed = True
        client.reply(request_id, [])

    def _cancel(self, cut: bytes) -> None:
        if self._hold is not None and self._hold.request.cut == cut:
            self._abandon_hold(Busy("the snapshot was cancelled"))
        elif self._confirmed is not None and self._confirmed.cut == cut:
            self._drop(self._confirmed.tokens)

    def role_changed(self) -> None:
        self._abandon_hold(Busy(f"the leader of group {self._machine.gid} has changed"))

    def _abandon_hold(self, refusal: RaftKVError) -> None:
        hold = self._hold
        if hold is not None:
            self._resume()
            self._drop(hold.request.tokens)
            if not hold.index:
                hold.client.refuse(hold.request_id, refusal)

    def _resume(self) -> None:
        replica = self._serving.replica
        self._hold = None
        replica.writes.hold_until(0)
        replica.wake()

    # ---- pins

    def _has_prepared(self) -> bool:
        return any(shard.locks.prepared for shard in self._machine.shards.serving.values())

    def _pin(self, tokens: list[bytes], is_confirmed: bool) -> None:
        self._serving.replica.check_readable()
        self._make_room(len(tokens))
        try:
            state = Pinned(self._machine.frozen(), self._store.engine.pin())
        except WriteStall:
            raise Busy("the storage engine is stalled") from None
        for token in tokens:
            self._readers[token] = _Reader(state, self._loop.time(), is_confirmed)
        if self._timer is None:
            self._timer = self._loop.call_later(PIN_RENEWAL_S, self._sweep)

    def _make_room(self, count: int) -> None:
        """Raise Busy unless there is room for so many more readers."""
        if self._lacks_disk_space():
            raise Busy(f"group {self._machine.gid} has too little free disk space for a snapshot")
        if self._is_full(count):
            self._drop_idle(ABANDONED_S)
        if self._is_full(count):
            raise Busy(f"too many snapshots are open in group {self._machine.gid}; close some")

    def _is_full(self, count: int) -> bool:
        return len(self._readers) + count > PINS_MAX or self._store.engine.pinned_bytes > PINNED_BYTES_MAX

    def _lacks_disk_space(self) -> bool:
        with suppress(OSError):
            return self._store.free_bytes() < FREE_BYTES_MIN
        return False

    def _sweep(self) -> None:
        self._drop_idle(0.0 if self._lacks_disk_space() else PIN_IDLE_S)
        self._timer = self._loop.call_later(PIN_RENEWAL_S, self._sweep) if self._readers else None

    def _drop_idle(self, idle_s: float) -> None:
        self._drop([token for token, reader in self._readers.items() if reader.used_s + idle_s <= self._loop.time()])

    def _drop(self, tokens: list[bytes]) -> None:
        for token in tokens:
            reader = self._readers.pop(token, None)
            if reader is not None and not any(other.state is reader.state for other in self._readers.values()):
                reader.state.rows.close()
