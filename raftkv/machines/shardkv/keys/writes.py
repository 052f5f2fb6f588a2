"""Executes client writes outside transactions: checks locks and conditions, and calls the keyspace.

The caller has checked that the command is valid (`rules.py`), its shard is served, and it has no recorded reply.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftkv.machines.collections.operations import TYPE_NAMES
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import (
    EXTEND,
    REMOVE,
    SET_TTL,
    STORE,
    Append,
    AppendIf,
    Cas,
    Clear,
    Delete,
    DeleteIf,
    DeleteSlice,
    ExpireIf,
    Incr,
    IncrCapped,
    IncrExpiring,
    KeyWrite,
    Operate,
    Overwrite,
    Put,
    PutExpiring,
    Retain,
    RunStep,
    Set,
    SetTrail,
    ShardWrite,
    TrimTrail,
)
from raftkv.machines.counters import incremented
from raftkv.machines.records import Found
from raftkv.machines.results import CAS_MISMATCH, LOCKED, OK, TOO_LARGE, VERSION_MISMATCH, WRONG_TYPE, Result
from raftkv.machines.shardkv.keys.clearing import fit_in_result, held_keys
from raftkv.machines.shardkv.keys.slices import plan_slice
from raftkv.protocol import errors
from raftkv.protocol.limits import VALUE_BYTES_MAX
from raftkv.protocol.runtime.long_work import note_work

if TYPE_CHECKING:
    from raftkv.machines.shardkv.keys.collection_writes import CollectionWrites
    from raftkv.machines.shardkv.keys.keyspace import Keyspace
    from raftkv.machines.shardkv.migration.exports import Exports
    from raftkv.machines.shardkv.shards import Shard, Shards
    from raftkv.storage.engine import Overlay

CAS_CURRENT_BYTES_MAX: Final = 128
"""The reply to a failed `Cas` contains the current value only up to this size, because the session stores the reply.
A longer value is replaced by None, with a nonzero version."""


C = TypeVar("C", bound=ShardWrite)
Handler = Callable[["Overlay", "Shard", Any], Result]


def _on(kind: type[C], handler: Callable[[Overlay, Shard, C], Result]) -> tuple[type[Command], Handler]:
    return kind, handler


class Writes:
    """The write commands. `handlers` has those that belong to a client's session."""

    def __init__(self, shards: Shards, keyspace: Keyspace, exports: Exports, collections: CollectionWrites) -> None:
        self._shards = shards
        self._keyspace = keyspace
        self._exports = exports
        self.handlers = dict(
            [
                _on(Put, self._put),
                _on(PutExpiring, self._put_expiring),
                _on(Append, self._append),
                _on(AppendIf, self._append_if),
                _on(Incr, self._incr),
                _on(IncrExpiring, self._incr_expiring),
                _on(IncrCapped, self._incr_capped),
                _on(Cas, self._cas),
                _on(Overwrite, self._overwrite),
                _on(ExpireIf, self._expire_if),
                _on(Delete, self._delete),
                _on(DeleteIf, self._delete_if),
                _on(Clear, self._clear),
                _on(DeleteSlice, self._delete_slice),
                _on(Retain, self._retain),
                _on(SetTrail, shards.trails.set),
                _on(TrimTrail, shards.trails.trim),
                _on(Operate, collections.operate),
            ]
        )

    def execute(self, view: Overlay, shard: Shard, command: ShardWrite) -> Result:
        """Execute a command of a session. Refuse it while a transaction has locked its key; the client may retry."""
        if not shard.locks.is_free and isinstance(command, KeyWrite):
            holder = shard.locks.of_write(command.key, self._shards.cluster_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        return self.handlers[type(command)](view, shard, command)

    def execute_set(self, view: Overlay, shard: Shard, put: Set) -> Result:
        if not shard.locks.is_free:
            holder = shard.locks.of_write(put.key, self._shards.cluster_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        return [OK, self._keyspace.put(view, shard, put.key, put.value, put.ttl_ms, put.expires_ms)]

    def refuse_step(self, view: Overlay, shard: Shard, step: RunStep) -> Result | None:
        """Return the refusal of a `WriteRun` if the step's key is locked, or isn't at the required version."""
        if not shard.locks.is_free:
            holder = shard.locks.of_write(step.key, self._shards.cluster_time_ms)
            if holder is not None:
                return [LOCKED, holder]
        return self._refuse_version(view, shard, step.key, step.if_version)

    def execute_step(self, view: Overlay, shard: Shard, step: RunStep) -> bool:
        """Return whether the step has deleted a key. One that doesn't suit its key's value has no effect."""
        action, key = step.action, step.key
        note_work()
        if action == STORE:
            self._keyspace.put(view, shard, key, step.value, step.ttl_ms, step.expires_ms)
        elif action == REMOVE:
            return self._keyspace.delete(view, shard, key)
        elif action == EXTEND:
            self._extend(view, shard, key, step.value)
        elif action == SET_TTL and (found := self._keyspace.live(view, shard, key)).value is not None:
            self._keyspace.set_ttl(view, shard, key, found, step.ttl_ms)
        return False

    def _put(self, view: Overlay, shard: Shard, put: Put) -> Result:
        key = put.key
        refusal = self._refuse_version(view, shard, key, put.if_version)
        return refusal or [OK, self._keyspace.put(view, shard, key, put.value, 0, 0)]

    def _put_expiring(self, view: Overlay, shard: Shard, put: PutExpiring) -> Result:
        refusal = self._refuse_version(view, shard, put.key, put.if_version)
        return refusal or [OK, self._keyspace.put(view, shard, put.key, put.value, put.ttl_ms, put.expires_ms)]

    def _append(self, view: Overlay, shard: Shard, append: Append) -> Result:
        return self._extend(view, shard, append.key, append.suffix)

    def _append_if(self, view: Overlay, shard: Shard, append: AppendIf) -> Result:
        refusal = self._refuse_version(view, shard, append.key, append.if_version)
        return refusal or self._extend(view, shard, append.key, append.suffix)

    def _extend(self, view: Overlay, shard: Shard, key: bytes, suffix: bytes) -> Result:
        """Append `suffix` to the key's value, which keeps its expiry."""
        found = self._keyspace.live(view, shard, key)
        if found.kind:
            return [WRONG_TYPE, TYPE_NAMES[found.kind]]
        value = suffix if found.value is None else found.value + suffix
        if len(value) > VALUE_BYTES_MAX:
            return [TOO_LARGE, "the value with the suffix", VALUE_BYTES_MAX]
        return [OK, self._keyspace.put(view, shard, key, value, 0, found.expires_ms)]

    def _incr(self, view: Overlay, shard: Shard, incr: Incr) -> Result:
        return self._add(view, shard, incr.key, incr.by, 0)

    def _incr_expiring(self, view: Overlay, shard: Shard, incr: IncrExpiring) -> Result:
        return self._add(view, shard, incr.key, incr.by, incr.ttl_ms)

    def _incr_capped(self, view: Overlay, shard: Shard, incr: IncrCapped) -> Result:
        return self._add(view, shard, incr.key, incr.by, incr.ttl_ms, incr.ttl_ms_max)

    def _add(self, view: Overlay, shard: Shard, key: bytes, by: int, new_ttl_ms: int, ttl_ms_max: int = 0) -> Result:
        """The result is [0, sum, version]. `new_ttl_ms` applies only if the key is absent."""
        found = self._keyspace.live(view, shard, key)
        if found.kind:
            return [WRONG_TYPE, TYPE_NAMES[found.kind]]
        try:
            total = incremented(found.value, by)
        except errors.BadCounter as error:
            return error.to_result()
        ttl_ms, expires_ms = new_ttl_ms if found.value is None else 0, found.expires_ms
        if ttl_ms_max and not 0 < (ttl_ms or found.ttl_ms) <= ttl_ms_max:
            ttl_ms, expires_ms = ttl_ms_max, 0
        return [OK, total, self._keyspace.put(view, shard, key, str(total).encode(), ttl_ms, expires_ms)]

    def _cas(self, view: Overlay, shard: Shard, cas: Cas) -> Result:
        refusal = _refuse_value(self._keyspace.live(view, shard, cas.key), cas.expected)
        return refusal or [OK, self._keyspace.put(view, shard, cas.key, cas.new, 0, 0)]

    def _overwrite(self, view: Overlay, shard: Shard, put: Overwrite) -> Result:
        found = self._keyspace.live(view, shard, put.key)
        if put.if_version not in (None, found.version):
            return [VERSION_MISMATCH, found.version]
        refusal = None if put.expected is None else _refuse_value(found, put.expected)
        return refusal or [OK, self._keyspace.put(view, shard, put.key, put.value, 0, found.expires_ms)]

    def _expire_if(self, view: Overlay, shard: Shard, expire: ExpireIf) -> Result:
        found = self._keyspace.live(view, shard, expire.key)
        if found.value is None:
            return [VERSION_MISMATCH, 0]
        if expire.if_version not in (None, found.version):
            return [VERSION_MISMATCH, found.version]
        return [OK, self._keyspace.set_ttl(view, shard, expire.key, found, expire.ttl_ms)]

    def _delete(self, view: Overlay, shard: Shard, delete: Delete) -> Result:
        return self._remove(view, shard, delete.key)

    def _delete_if(self, view: Overlay, shard: Shard, delete: DeleteIf) -> Result:
        return self._refuse_version(view, shard, delete.key, delete.if_version) or self._remove(view, shard, delete.key)

    def _remove(self, view: Overlay, shard: Shard, key: bytes) -> Result:
        if self._keyspace.delete(view, shard, key):
            return [OK, True, shard.revision]
        return [OK, False, self._keyspace.version(view, shard, key)]

    def _clear(self, view: Overlay, shard: Shard, clear: Clear) -> Result:
        """See `clearing.py`. The result is [0, locked keys that remain, revision]."""
        prefix, spared = clear.prefix, clear.spared
        held = held_keys(shard.locks, prefix, spared, self._shards.cluster_time_ms)
        if not fit_in_result(held):
            return [LOCKED, shard.locks.of_write(held[0], self._shards.cluster_time_ms)]
        if self._keyspace.clear(view, shard, prefix, spared, held):
            self._exports.range_deleted(view, shard)
        return [OK, held, shard.revision]

    def _delete_slice(self, view: Overlay, shard: Shard, command: DeleteSlice) -> Result:
        """See `slices.py`. The result is [0, [number deleted, locked keys, resume key], revision]."""
        prefix, low, high, rows_max = command.prefix, command.low, command.high, command.rows_max
        plan = plan_slice(self._keyspace, view, shard, prefix, low, high, rows_max, self._shards.cluster_time_ms)
        self._keyspace.delete_rows(view, shard, plan.rows, plan.has_gaps)
        return [OK, [len(plan.rows), plan.locked, plan.resume], shard.revision]

    def _retain(self, view: Overlay, shard: Shard, command: Retain) -> Result:
        if not command.keep_ms:  # even without the rule, so that a migration's fate doesn't depend on journals
            self._exports.range_deleted(view, shard)
        return self._shards.journals.retain(view, shard, command)

    def _refuse_version(self, view: Overlay, shard: Shard, key: bytes, if_version: int | None) -> Result | None:
        """Return the refusal if the key isn't at a required version. Here an absent key counts as version 0."""
        if if_version is None:
            return None
        version = self._keyspace.live_version(view, shard, key)
        return None if version == if_version else [VERSION_MISMATCH, version]


def _refuse_value(found: Found, expected: bytes) -> Result | None:
    """Return the refusal of a compare-and-swap if the key doesn't have the expected value."""
    if found.value is None:
        return [CAS_MISMATCH, None, 0]
    if found.kind:
        return [WRONG_TYPE, TYPE_NAMES[found.kind]]
    if found.value != expected:
        return [CAS_MISMATCH, found.value if len(found.value) <= CAS_CURRENT_BYTES_MAX else None, found.version]
    return None
