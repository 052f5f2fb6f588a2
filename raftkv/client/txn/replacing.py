"""Replaces keys of any type in a transaction, for copies and atomic imports.

A collection is written as the operations that build it. Its elements must be in `Collection.chunks`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NoReturn

from raftkv.client.collections import Collections
from raftkv.client.core import ClientCore
from raftkv.client.txn.core import TransactionCore
from raftkv.client.values import Collection, Value, as_key, as_ttl_ms, as_value, expiring
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.copying import operations_adding
from raftkv.machines.collections.editor import ABSENT, Editor, digest_of
from raftkv.machines.collections.pages import ELEMENT_WORK_BYTES, WORK_BYTES_MAX, Budget
from raftkv.protocol.errors import BadRequest, TooLarge, show
from raftkv.protocol.limits import TXN_BYTES_MAX
from raftkv.protocol.parts import WireItem

ELEMENTS_MAX = WORK_BYTES_MAX // ELEMENT_WORK_BYTES
"""A field and its value count as two elements, and so do a member and its score."""
BY_EXPORT = "no transaction can write a collection of this size: use raftkv-kv's `export --format jsonl` and `import`"


class _Reader(ClientCore):
    """A client that reads where a transaction does, which may be a snapshot."""

    def __init__(self, txn: TransactionCore) -> None:
        super().__init__(txn._cluster)
        self._read = txn._read_at  # type: ignore[method-assign, assignment]


def collections_of(txn: TransactionCore) -> Collections:
    return Collections(_Reader(txn))


async def with_elements(txn: TransactionCore, values: Mapping[bytes, Value]) -> dict[bytes, Value]:
    """Return the values that `txn` has read, with the elements of collections. Raise Conflict or TooLarge."""
    loaded, elements, size_bytes = dict(values), 0, 0
    for key, found in values.items():
        if type(found) is Collection:
            chunks, is_alone = [], not elements
            async for chunk in collections_of(txn).chunks(key, found):
                chunks.append(chunk)
                elements, size_bytes = elements + len(chunk), size_bytes + len(op.encode_operations([chunk]))
                if elements > ELEMENTS_MAX:
                    raise _too_large(f"the number of elements to copy, with {show(key)},", ELEMENTS_MAX, is_alone)
                if size_bytes > TXN_BYTES_MAX:
                    raise _too_large(f"the transaction, with {show(key)},", TXN_BYTES_MAX, is_alone)
            loaded[key] = Collection.of(found.kind, chunks, found.ttl_s)
    return loaded


def replace(txn: TransactionCore, values: Mapping[bytes, Value | None], *, dry_run: bool = False) -> None:
    """Write all values, or raise TooLarge and write none. None deletes a key.

    Each value keeps its remaining TTL. Its expiry time would only be valid on the clock of its own shard.
    """
    collections = {key: found for key, found in values.items() if type(found) is Collection}
    budget = Budget()  # the servers would report an exceeded budget as a conflict
    if collections:
        budget.work_bytes = sum(found.work_bytes for key, found in txn._copies().items() if key not in values)
    items = {as_key(key): _item(key, found, budget) for key, found in values.items()}
    txn._write_all(items, dry_run=dry_run)
    if not dry_run:
        txn._values.update(collections)


def _item(key: bytes, found: Value | None, budget: Budget) -> WireItem:
    if found is None:
        return None
    ttl_s = None if found.ttl_s is None else max(found.ttl_s, 0.001)
    if type(found) is not Collection:
        return expiring(as_value(found.value, f"the value of {show(key)}"), ttl_s, None)
    assert found.chunks is not None
    operations = [[op.DELETE], *(each for chunk in found.chunks for each in operations_adding(found.kind, chunk))]
    if ttl_s is not None:
        operations.append([op.EXPIRE, as_ttl_ms(ttl_s)])
    editor, spent_bytes = Editor(ABSENT, b"", _no_page), budget.work_bytes
    for operation in operations:
        op.check_operation(operation)
    try:
        replies = [editor.apply(operation, budget) for operation in operations]
    except TooLarge:
        raise _too_large(f"the number of elements to write, with {show(key)},", ELEMENTS_MAX, not spent_bytes) from None
    if any(type(reply) is str for reply in replies):
        raise BadRequest(f"the elements of {show(key)} are not a valid {found.type_name}")
    found.work_bytes = budget.work_bytes - spent_bytes
    if len(encoded := op.encode_operations(operations)) > TXN_BYTES_MAX:
        raise _too_large(f"the transaction, with {show(key)},", TXN_BYTES_MAX, is_alone=True)
    return [encoded, digest_of(replies)]


def _too_large(what: str, limit: int, is_alone: bool) -> TooLarge:
    error = TooLarge(what, limit)
    error.advice = BY_EXPORT if is_alone else ""
    return error


def _no_page(number: int, siblings: list[int]) -> NoReturn:
    raise AssertionError("a new collection has no stored pages")
