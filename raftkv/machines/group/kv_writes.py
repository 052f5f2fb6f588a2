"""Executes client writes outside transactions: checks locks and conditions, and calls the keyspace.

The caller has checked that the command is well-formed (`shapes.py`), its shard is served, and it has no recorded reply.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftkv.machines.collections.operations import TYPE_NAMES
from raftkv.machines.commands import (
    APPEND,
    APPEND_IF,
    CAS,
    CLEAR,
    DELETE,
    DELETE_IF,
    DELETE_SLICE,
    EXPIRE_IF,
    INCR,
    OPERATE,
    PUT,
    PUT_EXPIRING,
)
from raftkv.machines.counters import incremented
from raftkv.machines.group.clearing import fit_in_result, held_keys
from raftkv.machines.group.slices import plan_slice
from raftkv.machines.header import KEY, NUMBER
from raftkv.machines.machine import Command
from raftkv.machines.results import CAS_MISMATCH, LOCKED, OK, TOO_LARGE, VERSION_MISMATCH, WRONG_TYPE, Result
from raftkv.protocol import errors
from raftkv.protocol.limits import VALUE_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.machines.group.collection_writes import CollectionWrites
    from raftkv.machines.group.exports import Exports
    from raftkv.machines.group.keyspace import Keyspace
    from raftkv.machines.group.shards import Shard, Shards
    from raftkv.storage.engine import Overlay

CAS_CURRENT_BYTES_MAX: Final = 128
"""The reply to a failed CAS contains the current value only up to this size, because the session's row keeps the reply.
A longer value is replaced by None, with a nonzero version."""


class Writes:
    """The write commands. `handlers` has those that belong to a client's session, by number."""

    def __init__(self, shards: Shards, keyspace: Keyspace, exports: Exports, collections: CollectionWrites) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self._exports = exports
        self.handlers: dict[int, Callable[[Overlay, Shard, Command], Result]] = {
            PUT: self._put,
            PUT_EXPIRING: self._put_expiring,
            APPEND: self._append,
            APPEND_IF: self._append_if,
            INCR: self._incr,
            CAS: self._cas,
            EXPIRE_IF: self._expire_if,
            DELETE: self._delete,
            DELETE_IF: self._delete_if,
            CLEAR: self._clear,
            DELETE_SLICE: self._delete_slice,
            OPERATE: collections.operate,
        }

    def execute(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Execute a command of a session. Refuse it while a transaction has locked its key; the client may retry."""
        if not shard.locks.is_free and command[NUMBER] not in (CLEAR, DELETE_SLICE):
            holder = shard.locks.of_write(command[KEY], self._shards.map_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        return self.handlers[command[NUMBER]](view, shard, command)

    def execute_set(
        self, view: Overlay, shard: Shard, key: bytes, value: bytes, ttl_ms: int, expires_ms: int
    ) -> Result:
        """Execute SET, which is a PUT without a session: its sender never retries it."""
        if not shard.locks.is_free:
            holder = shard.locks.of_write(key, self._shards.map_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        return [OK, self._keyspace.put(view, shard, key, value, ttl_ms, expires_ms)]

    def _put(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, value, if_version = command
        refusal = None if if_version is None else self._refuse_version(view, shard, key, if_version)
        return refusal or [OK, self._keyspace.put(view, shard, key, value, 0, 0)]

    def _put_expiring(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, value, if_version, ttl_ms, expires_ms = command
        refusal = None if if_version is None else self._refuse_version(view, shard, key, if_version)
        return refusal or [OK, self._keyspace.put(view, shard, key, value, ttl_ms, expires_ms)]

    def _append(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, suffix = command
        return self._extend(view, shard, key, suffix)

    def _append_if(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Append conditionally. A conditional PUT would have the same effect, but would log the whole value."""
        _, _, _, _, _, _, key, suffix, if_version = command
        refusal = None if if_version is None else self._refuse_version(view, shard, key, if_version)
        return refusal or self._extend(view, shard, key, suffix)

    def _extend(self, view: Overlay, shard: Shard, key: bytes, suffix: bytes) -> Result:
        """Append `suffix` to the key's value, which keeps its expiry."""
        found = self._keyspace.live(view, shard, key)
        if found.kind:
            return [WRONG_TYPE, TYPE_NAMES[found.kind]]
        value = suffix if found.value is None else found.value + suffix
        if len(value) > VALUE_BYTES_MAX:
            return [TOO_LARGE, "the value with the suffix", VALUE_BYTES_MAX]
        return [OK, self._keyspace.put(view, shard, key, value, 0, found.expires_ms)]

    def _incr(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Add to the key's counter, which keeps its expiry. The result is [0, sum, version]."""
        _, _, _, _, _, _, key, by = command
        found = self._keyspace.live(view, shard, key)
        if found.kind:
            return [WRONG_TYPE, TYPE_NAMES[found.kind]]
        try:
            total = incremented(found.value, by)
        except errors.BadCounter as error:
            return error.to_result()
        return [OK, total, self._keyspace.put(view, shard, key, str(total).encode(), 0, found.expires_ms)]

    def _cas(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, expected, new = command
        found = self._keyspace.live(view, shard, key)
        if found.value is None:
            return [CAS_MISMATCH, None, 0]
        if found.kind:
            return [WRONG_TYPE, TYPE_NAMES[found.kind]]
        if found.value != expected:
            return [CAS_MISMATCH, found.value if len(found.value) <= CAS_CURRENT_BYTES_MAX else None, found.version]
        return [OK, self._keyspace.put(view, shard, key, new, 0, 0)]

    def _expire_if(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Set the key's time to live, or remove it if `ttl_ms` is 0. Unlike a PUT, this doesn't log the value."""
        _, _, _, _, _, _, key, if_version, ttl_ms = command
        found = self._keyspace.live(view, shard, key)
        if found.value is None:
            return [VERSION_MISMATCH, 0]
        if if_version not in (None, found.version):
            return [VERSION_MISMATCH, found.version]
        return [OK, self._keyspace.set_ttl(view, shard, key, found, ttl_ms)]

    def _delete(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key = command
        return self._remove(view, shard, key)

    def _delete_if(self, view: Overlay, shard: Shard, command: Command) -> Result:
        _, _, _, _, _, _, key, if_version = command
        return self._refuse_version(view, shard, key, if_version) or self._remove(view, shard, key)

    def _remove(self, view: Overlay, shard: Shard, key: bytes) -> Result:
        if self._keyspace.delete(view, shard, key):
            return [OK, True, shard.revision]
        return [OK, False, self._keyspace.version(view, shard, key)]

    def _clear(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Delete the keys with a prefix (`clearing.py`). The result is [0, locked keys that remain, revision]."""
        _, _, _, _, _, _, prefix, spared = command
        held = held_keys(shard.locks, prefix, spared, self._shards.map_time_ms)
        if not fit_in_result(held):
            return [LOCKED, shard.locks.of_write(held[0], self._shards.map_time_ms)]
        if self._keyspace.clear(view, shard, prefix, spared, held):
            self._exports.range_deleted(view, shard)
        return [OK, held, shard.revision]

    def _delete_slice(self, view: Overlay, shard: Shard, command: Command) -> Result:
        """Execute a slice (`slices.py`). The result is [0, [number deleted, locked keys, resume key], revision]."""
        _, _, _, _, _, _, prefix, low, high, rows_max = command
        plan = plan_slice(self._keyspace, view, shard, prefix, low, high, rows_max, self._shards.map_time_ms)
        self._keyspace.delete_rows(view, shard, plan.rows)
        return [OK, [len(plan.rows), plan.locked, plan.resume], shard.revision]

    def _refuse_version(self, view: Overlay, shard: Shard, key: bytes, if_version: int) -> Result | None:
        """Return the refusal unless the key is at `if_version`. Here an absent key counts as version 0."""
        version = self._keyspace.live_version(view, shard, key)
        return None if version == if_version else [VERSION_MISMATCH, version]
