"""The events of Watch, and their output formats. Each change in one of the SDK's batches becomes an event."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec import Struct

from raftkv.cli.exit_codes import one_line
from raftkv.cli.interpreter.words import escape_exactly
from raftkv.cli.output.forms import Forms, json_bytes, pair_row
from raftkv.client.watch.events import Change, Changes, Event, Reset, Synced


class WatchEvent(Struct, frozen=True):
    """One event of Watch. Only changes have a `key`, and only a reset has a `reason`."""

    kind: str
    token: Callable[[], str]  # encoded on demand, because only JSON shows it
    key: bytes | None = None
    value: bytes | None = None
    revision: int | None = None
    shard: int | None = None
    ttl_s: float | None = None
    reason: str | None = None
    type: str | None = None
    operations: tuple[str, ...] = ()


def events_of(batch: Event, *, with_progress: bool) -> list[WatchEvent]:
    if isinstance(batch, Changes):
        return [_event_of(change, partial(batch.token_at, index)) for index, change in enumerate(batch)]
    if isinstance(batch, Reset):
        return [WatchEvent("reset", lambda: batch.token, reason=batch.reason)]
    if isinstance(batch, Synced):
        return [WatchEvent("synced", lambda: batch.token)]
    return [WatchEvent("progress", lambda: batch.token)] if with_progress else []


def _event_of(change: Change, token: Callable[[], str]) -> WatchEvent:
    """Each operation is named once: a batch may have thousands, which wouldn't fit into a command's environment."""
    kind, key, value, revision, shard, ttl_s, type_name, operations = change
    return WatchEvent(
        kind, token, key, value, revision, shard, ttl_s, None, type_name, tuple(dict.fromkeys(operations))
    )


def _event_object(event: WatchEvent) -> Mapping[str, Any]:
    members = {
        "event": event.kind,
        "key": None if event.key is None else json_bytes(event.key),
        "value": None if event.value is None else json_bytes(event.value),
        "revision": event.revision,
        "shard": event.shard,
        "ttl_s": event.ttl_s,
        "type": event.type,
        "operations": list(event.operations) or None,
        "reason": event.reason,
        "token": event.token(),
    }
    return {name: value for name, value in members.items() if value is not None}


def _event_line(event: WatchEvent) -> list[bytes]:
    fields = (escape_exactly(field) for field in (event.key, event.value) if field is not None)
    collection = [] if event.type is None else [b"", event.type.encode(), ",".join(event.operations).encode()]
    return [b"\t".join([event.kind.encode(), *fields, *collection])]


def _event_row(event: WatchEvent) -> list[str]:
    if event.key is None:
        return [f"{event.kind:<6}  {one_line(event.reason or '')}".rstrip()]
    expiry = f"  (TTL {event.ttl_s:.12g} s)" if event.ttl_s else "  (no TTL)" if event.kind == "ttl" else ""
    summary = ": ".join(filter(None, (event.type, ", ".join(event.operations))))
    shown = f"({summary})".encode() if summary else event.value or b""
    return [f"{event.kind:<6}  {pair_row(event.key, shown)}{expiry}"]


EVENTS = Forms(plain=_event_line, json=_event_object, table=_event_row)
"""How Watch prints one event: always as one line."""
