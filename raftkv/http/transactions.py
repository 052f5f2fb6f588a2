"""The handler that runs a request's conditions and operations as one transaction. The SDK retries it on conflicts."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import assert_never

from msgspec import UNSET
from starlette.responses import Response

import raftkv
from raftkv.http import messages
from raftkv.http.exchange import COPIES, ITEM_BYTES, Request, check_read_bytes, deferred, item_of, ttl_s_of
from raftkv.http.messages import Append, Condition, Delete, Get, Incr, Put, Result, Scan, to_bytes
from raftkv.http.problems import Problem
from raftkv.http.ranges import Skipped


async def run(request: Request, query: messages.Input, body: messages.Txn) -> Response:
    """Check conditions, and read and write any keys, in one strictly serializable transaction."""
    if not body.conditions and not body.operations:
        raise Problem("bad_request", "the transaction has neither `conditions` nor `operations`")
    for index, each in enumerate(body.conditions):
        if each.version is UNSET and each.value is UNSET and each.exists is UNSET:
            raise Problem("bad_request", f"condition {index} needs a `version`, a `value` or `exists`")
    body_bytes = request.held_bytes
    return await request.kv.run_transaction(lambda txn: Attempt(request, txn, body_bytes).run(body))


class Attempt:
    """One attempt of the transaction. It builds the whole reply, because nothing may be refused after the commit."""

    def __init__(self, request: Request, txn: raftkv.Transaction, body_bytes: int) -> None:
        self._request = request
        self._txn = txn
        self._body_bytes = body_bytes
        self._read_bytes = 0

    async def run(self, body: messages.Txn) -> Response:
        self._request.hold(self._body_bytes)  # an earlier attempt is over
        reads = [each for each in body.operations if isinstance(each, Get | Append | Incr)]
        await self._txn.read_ahead(to_bytes(each.key) for each in body.conditions + reads)
        for index, condition in enumerate(body.conditions):
            await self._check(index, condition)
        return self._request.reply(messages.Results([await self._apply(each) for each in body.operations]))

    async def _check(self, index: int, condition: Condition) -> None:
        key = to_bytes(condition.key)
        try:
            found = await self._get(key)
        except raftkv.WrongType:
            if condition.value is not UNSET:
                raise
            found = await self._collection(key)
        version = 0 if found is None else found.version
        if condition.exists not in (UNSET, found is not None) or condition.version not in (UNSET, version):
            reason = f"is at version {version}"
        elif condition.value is not UNSET and (found is None or found.value != to_bytes(condition.value)):
            reason = "has another value"
        else:
            return
        detail = f"condition {index} failed: the key {reason if version else 'does not exist'}; nothing was written"
        raise Problem("condition_failed", detail, version=version, condition=index, key=condition.key)

    async def _apply(self, step: messages.TxnOperation) -> Result:
        if isinstance(step, Scan):
            return await self._scan(step)
        txn, key = self._txn, to_bytes(step.key)
        match step:
            case Get():
                found = await self._get(key)
                return Result(item=None if found is None else deferred(partial(item_of, key, found)))
            case Incr():
                ttl_s, max_ttl_s = ttl_s_of(step.ttl), ttl_s_of(step.max_ttl)
                return Result(value=await txn.incr(key, step.by, ttl_s=ttl_s, max_ttl_s=max_ttl_s))
            case Put():
                ttl_s = ttl_s_of(step.ttl, step.keep_ttl)
                if step.keep_ttl:
                    with suppress(raftkv.WrongType):
                        await self._get(key)
                await txn.put(key, to_bytes(step.value), ttl_s=ttl_s, keep_ttl=step.keep_ttl)
            case Append():
                found = await self._get(key)
                self._request.hold_more(0 if found is None else COPIES * len(found.value))  # it is written again
                await txn.append(key, to_bytes(step.value))
            case Delete():
                await txn.delete(key)
            case _:
                assert_never(step)
        return Result()

    async def _scan(self, step: Scan) -> Result:
        items, skipped = [], Skipped()
        async for key, found in self._txn.scan(
            to_bytes(step.prefix),
            start=None if step.start is UNSET else to_bytes(step.start),
            end=None if step.end is UNSET else to_bytes(step.end),
            limit=None if step.limit is UNSET else step.limit,
            reverse=step.reverse,
            keys_only=step.keys_only,
            skipped=skipped,
        ):
            self._count(len(key) + len(found.value))
            items.append(deferred(partial(item_of, key, found, keys_only=step.keys_only)))
        return Result(items=items, skipped=skipped.count)

    async def _get(self, key: bytes) -> raftkv.Value | None:
        found = await self._txn.get(key)
        self._count(0 if found is None else len(found.value))
        return found

    async def _collection(self, key: bytes) -> raftkv.Value | None:
        """Only a scan tells the version of a Redis collection. The key sorts first among those that it begins."""
        found = [value async for each, value in self._txn.scan(key, limit=1, keys_only=True) if each == key]
        return found[0] if found else None

    def _count(self, read_bytes: int) -> None:
        """The request counts what the SDK fetches. This adds repeated reads, which copy it on the event loop."""
        self._read_bytes += ITEM_BYTES + read_bytes
        check_read_bytes(self._read_bytes)
        self._request.hold_more(ITEM_BYTES)
