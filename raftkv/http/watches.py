"""The handlers that serve a watch as Server-Sent Events. An event's ID is its token, which any gateway accepts.

A commit is never split. A client discards an incomplete event, so it never sees half of a shard's commit.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator

import msgspec

import raftkv
from raftkv.http.exchange import Chunk, Request, Stream
from raftkv.http.limits import EVENT_ID_BYTES_MAX
from raftkv.http.messages import Resumption, WatchEvent, WatchQuery

EVENTS = "text/event-stream"
TOO_LARGE = "too-large"
"""The ID of an event whose token might not fit into a header. Resuming from it causes a reset."""
TOO_LARGE_REASON = "the token was too large for an event ID; to avoid this, POST the token in the event's data"


async def watch(request: Request, query: WatchQuery) -> Stream:
    """Stream the changes of a prefix or a key. Each event's data is a WatchEvent, or finally a Failure."""
    after = request.fields.get(b"last-event-id", b"").decode("latin-1") or query.after
    return Stream(EVENTS, _events(request, query, after), _failure, has_end=False)


async def resume(request: Request, query: WatchQuery, body: Resumption) -> Stream:
    """Like GET, with a token of any size in the body."""
    return Stream(EVENTS, _events(request, query, body.after), _failure, has_end=False)


async def _events(request: Request, query: WatchQuery, after: str | None) -> AsyncGenerator[Chunk, None]:
    resets = after == TOO_LARGE
    initial, after = query.initial or resets, None if resets else after
    watch = request.kv.watch(query.prefix, key=query.key, initial=initial, after=after, keys_only=query.keys_only)
    is_listing, body_bytes = initial and after is None, request.held_bytes
    with request.quotas.watchers.one():
        async with watch:
            yield _frame(WatchEvent("started", watch.token))
            if resets:
                yield _frame(WatchEvent("reset", watch.token, reason=TOO_LARGE_REASON))
            async for event in watch:
                if isinstance(event, raftkv.Changes):
                    with request.quotas.batches.pieces_of(event.changes, is_listing=is_listing) as pieces:
                        for last, json in pieces:
                            yield _frame(WatchEvent("changes", event.token_at(last)), b',"changes":[', json, b"]")
                    continue
                if not isinstance(event, raftkv.Progress):
                    is_listing = isinstance(event, raftkv.Reset)
                    request.hold(body_bytes)  # the pages of the listing have been sent
                yield _frame(_message(event))


def _message(event: raftkv.Event) -> WatchEvent:
    if isinstance(event, raftkv.Reset):
        return WatchEvent("reset", event.token, reason=event.reason)
    return WatchEvent("synced" if isinstance(event, raftkv.Synced) else "progress", event.token)


def _frame(message: WatchEvent, *members: bytes) -> Chunk:
    """`members` is JSON that is added to the message's, without being copied."""
    event_id = message.token if len(message.token) <= EVENT_ID_BYTES_MAX else TOO_LARGE
    fields = f"event: {message.event}\nid: {event_id}\ndata: ".encode()
    return fields, msgspec.json.encode(message).removesuffix(b"}"), *members, b"}\n\n"


def _failure(json: bytes) -> bytes:
    return b"event: problem\ndata: %s\n\n" % json
