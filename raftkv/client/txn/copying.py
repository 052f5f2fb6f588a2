"""`Copy`: copies or moves keys within one transaction. `ranges/copying.py` runs it, atomically or in batches.

A source key is deleted only by a commit that has validated its version and writes its target. So no interruption and no
concurrent write loses a value.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.client.collections import Collections
from raftkv.client.ranges.comparing import Match, Side, is_equal
from raftkv.client.ranges.scan import key_range
from raftkv.client.txn.core import TransactionCore
from raftkv.client.txn.replacing import BY_EXPORT, collections_of, replace, with_elements
from raftkv.client.txn.scanned import ScanOptions
from raftkv.client.values import Value, as_key
from raftkv.protocol.errors import BadRequest, Conflict, TargetExists, TooLarge, show

IN_BATCHES = "pass batches=True, which is not atomic"


class Step(NamedTuple):
    """One key of a copy."""

    source: bytes
    target: bytes


class Copy(NamedTuple):
    """The arguments of `copy` or `move`. With `recursive`, `source` and `target` are prefixes."""

    source: bytes
    target: bytes
    recursive: bool
    overwrite: bool
    moves: bool

    @classmethod
    def of(cls, source: bytes | str, target: bytes | str, recursive: bool, overwrite: bool, moves: bool) -> Copy:
        """Validate the arguments. Raise TypeError, TooLarge or BadRequest."""
        source, target = as_key(source, "source"), as_key(target, "target")
        if recursive and (source.startswith(target) or target.startswith(source)):
            raise BadRequest(f"the prefixes {show(source)} and {show(target)} overlap: one begins with the other")
        if not target:
            raise BadRequest("the target is empty; name the key to write to")
        if source == target:
            raise BadRequest(f"the source and the target are the same key, {show(source)}")
        return cls(source, target, recursive, overwrite, moves)

    def target_of(self, key: bytes) -> bytes:
        return as_key(self.target + key[len(self.source) :])

    def sides(self, collections: Collections) -> tuple[Side, Side]:
        return Side.scanned(collections, self.source), Side.scanned(collections, self.target)

    async def within(self, txn: TransactionCore, *, dry_run: bool = False) -> list[Step]:
        """Add the whole copy to a transaction, or raise and add no write."""
        try:
            while True:
                own = self._own_writes(txn)
                if self.recursive:
                    keys = [key for key, _ in await txn._scan(key_range(self.source), ScanOptions(None, False, False))]
                else:
                    keys = [self.source]
                values = await self._read(txn, keys)
                if own == self._own_writes(txn):  # else another task has written one of the keys meanwhile
                    return self._write(txn, values, dry_run)
        except TooLarge as error:
            if error.advice != BY_EXPORT:
                error.advice = IN_BATCHES if self.recursive and error.what != "the key" else ""
            raise

    def _own_writes(self, txn: TransactionCore) -> dict[bytes, object]:
        return {key: item for key, item in txn._writes.items() if key.startswith((self.source, self.target))}

    async def _read(self, txn: TransactionCore, keys: list[bytes], *, resumes: bool = False) -> dict[bytes, Value]:
        """Return the values of the keys that exist. Raise TargetExists, but if it `resumes`, not for an equal one."""
        await txn.read_ahead([*keys, *(() if self.overwrite else map(self.target_of, keys))])
        values = {key: found for key in keys if (found := await txn._get(key)) is not None}
        sides = self.sides(collections_of(txn))
        for key in () if self.overwrite else list(values):
            if (target := await txn._get(self.target_of(key))) is not None:
                if not resumes or not await is_equal(*sides, Match(key[len(self.source) :], values[key], target)):
                    raise TargetExists(target.version, self.target_of(key))
                del values[key]
        try:
            return await with_elements(txn, values)
        except Conflict as conflict:
            await txn._fail(conflict)

    def _write(self, txn: TransactionCore, values: dict[bytes, Value], dry_run: bool) -> list[Step]:
        steps = [Step(key, self.target_of(key)) for key in values]
        writes: dict[bytes, Value | None] = {target: values[source] for source, target in steps}
        replace(txn, writes | dict.fromkeys(values if self.moves else ()), dry_run=dry_run)
        return steps
