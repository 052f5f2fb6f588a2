"""The handlers for ranges of keys. A cursor holds the last key of its page, so the gateway keeps nothing."""

from __future__ import annotations

import base64
import zlib
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial

import msgspec
from starlette.responses import Response

import raftkv
from raftkv.http import messages
from raftkv.http.exchange import ITEM_BYTES, Chunk, Request, Stream, deferred, item_of, json_reply
from raftkv.http.limits import PAGE_BYTES_MAX
from raftkv.http.messages import NamesQuery, PageQuery, RangeQuery, ScanQuery, to_data
from raftkv.http.problems import Problem

LINES = "application/x-ndjson"
CHUNK_BYTES = 64 * 1024


class Skipped:
    """Counts the collections that a scan leaves out."""

    count = 0

    def __call__(self, key: bytes) -> None:
        self.count += 1


async def page(request: Request, query: PageQuery) -> Response:
    """List keys and values in byte order. This is not atomic. A page of large values has fewer than `limit` items."""
    selection = query.prefix, query.start, query.end, query.reverse
    after, skipped, size = _last_key(query.cursor, selection), Skipped(), 0
    reply = messages.Page([], 0, None)
    async with aclosing(_scan(request.kv, query, skipped, after, query.limit + 1)) as pairs:
        async for key, found in pairs:
            if len(reply.items) == query.limit or size >= PAGE_BYTES_MAX:
                reply.next = _cursor(after or b"", selection)
                return request.reply(reply)
            request.hold_more(item_bytes := ITEM_BYTES + len(key) + len(found.value))
            after, size = key, size + item_bytes
            reply.items.append(deferred(partial(item_of, key, found, keys_only=query.keys_only)))
            reply.skipped = skipped.count  # the next page counts those after its last item
    reply.skipped = skipped.count
    return request.reply(reply)


async def ls(request: Request, query: NamesQuery) -> Response:
    """List the names one level below a prefix. `/` and `:` are both delimiters, unless `delimiter` is given."""
    prefix, delimiter = selection = query.prefix, query.delimiter
    after, size = _last_key(query.cursor, selection), 0
    reply = messages.Names([], None)
    async with aclosing(request.kv.ls(prefix, delimiter=delimiter, after=after, limit=query.limit + 1)) as names:
        async for name in names:
            if len(reply.items) == query.limit or size >= PAGE_BYTES_MAX:
                reply.next = _cursor(after or b"", selection)
                break
            request.hold_more(item_bytes := ITEM_BYTES + len(name))
            after, size = name, size + item_bytes
            reply.items.append(deferred(partial(_name, name, name.endswith(delimiter or (b"/", b":"), len(prefix)))))
    return request.reply(reply)


async def count(request: Request, query: RangeQuery) -> Response:
    """Count keys of any type. This is not atomic."""
    return json_reply(messages.Count(await request.kv.count(query.prefix, start=query.start, end=query.end)))


async def snapshot(request: Request, query: ScanQuery) -> Stream:
    """Stream a consistent snapshot of a range: one Item per line, and then a Total or a Failure."""

    async def chunks() -> AsyncGenerator[Chunk, None]:
        chunk, items, skipped = bytearray(), 0, Skipped()
        with request.quotas.snapshots.one():
            async with request.kv.snapshot() as view, aclosing(_scan(view, query, skipped)) as pairs:
                async for key, found in pairs:
                    items += 1
                    chunk += _line(msgspec.json.encode(item_of(key, found, keys_only=query.keys_only)))
                    if len(chunk) >= CHUNK_BYTES:
                        full, chunk = bytes(chunk), bytearray()
                        request.hold_more(len(full))
                        yield (full,)
                        request.hold_more(-len(full))
        yield bytes(chunk), _line(msgspec.json.encode(messages.Total(items, skipped.count)))

    return Stream(LINES, chunks(), _line, has_end=True)


def _name(name: bytes, is_prefix: bool) -> messages.Name:
    return messages.Name(to_data(name), is_prefix)


def _line(json: bytes) -> bytes:
    return json + b"\n"


def _scan(
    source: raftkv.RaftKV | raftkv.Snapshot,
    query: ScanQuery,
    skipped: Skipped,
    after: bytes | None = None,
    limit: int | None = None,
) -> AsyncGenerator[tuple[bytes, raftkv.Value], None]:
    return source.scan(
        query.prefix,
        start=query.start,
        end=query.end,
        reverse=query.reverse,
        keys_only=query.keys_only,
        after=after,
        limit=limit,
        skipped=skipped,
    )


def _cursor(last_key: bytes, selection: tuple[object, ...]) -> str:
    """The checksum detects both a damaged cursor, and a client that hasn't repeated the parameters."""
    checksum = zlib.crc32(msgspec.json.encode([last_key, selection]))
    return base64.urlsafe_b64encode(checksum.to_bytes(4) + last_key).rstrip(b"=").decode()


def _last_key(cursor: str | None, selection: tuple[object, ...]) -> bytes | None:
    if cursor is None:
        return None
    with suppress(ValueError):
        last_key = base64.b64decode(cursor.replace("-", "+").replace("_", "/") + "==")[4:]
        if _cursor(last_key, selection) == cursor:
            return last_key
    detail = "the cursor is damaged, or belongs to another listing; send `next` with the first page's parameters"
    raise Problem("bad_request", detail)
