"""The types of queries, bodies and replies. They decode the requests, and `openapi` publishes them with their docs."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from raftkv.http.limits import PAGE_ITEMS_MAX
from raftkv.protocol.limits import NUMBER_MAX, TXN_KEYS_MAX


class Input(Struct, forbid_unknown_fields=True):
    """A misspelt name is refused, because ignoring it could drop a condition or a TTL."""


class Base64(Input):
    """Bytes that need not be UTF-8."""

    b64: bytes


Data = str | Base64
Key = Annotated[bytes, Meta(description="Any bytes, percent-encoded.")]
Ttl = Annotated[str, Meta(description="Seconds, or a duration with units.", examples=["30", "1h30m"])]
Cursor = Annotated[str, Meta(description="The `next` of the previous page. Repeat the other parameters.")]
Limit = Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX)]
Step = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]


def to_data(raw: bytes) -> Data:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return Base64(raw)


def to_bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else data.b64


# ---- queries


class KeyQuery(Input):
    key: Key


class PutQuery(KeyQuery):
    ttl: Ttl | None = None
    keep_ttl: bool = False


class IncrQuery(KeyQuery):
    by: Step = 1
    ttl: Ttl | None = None
    max_ttl: Ttl | None = None


class RangeQuery(Input):
    prefix: Key = b""
    start: Key | None = None
    end: Key | None = None


class ScanQuery(RangeQuery):
    reverse: bool = False
    keys_only: bool = False


class PageQuery(ScanQuery):
    limit: Limit = 1_000
    cursor: Cursor | None = None


class NamesQuery(Input):
    prefix: Key = b""
    delimiter: Key | None = None
    limit: Limit = 1_000
    cursor: Cursor | None = None


class WatchQuery(Input):
    prefix: Key = b""
    key: Key | None = None
    initial: bool = False
    keys_only: bool = False
    after: Annotated[str, Meta(description="The token of an event. `Last-Event-ID` overrides it.")] | None = None


# ---- bodies


class Resumption(Input):
    """Continues a watch after the event with this token."""

    after: str


class Condition(Input):
    """Holds if all the given members do. A missing key has version 0."""

    key: Data
    version: Annotated[int, Meta(ge=0, le=NUMBER_MAX)] | UnsetType = UNSET
    value: Data | UnsetType = UNSET
    exists: bool | UnsetType = UNSET


class Get(Input, tag_field="op", tag="get"):
    key: Data


class Put(Input, tag_field="op", tag="put"):
    key: Data
    value: Data
    ttl: float | Ttl | UnsetType = UNSET
    keep_ttl: bool = False


class Delete(Input, tag_field="op", tag="delete"):
    key: Data


class Append(Input, tag_field="op", tag="append"):
    key: Data
    value: Data


class Incr(Input, tag_field="op", tag="incr"):
    key: Data
    by: Step = 1
    ttl: float | Ttl | UnsetType = UNSET
    max_ttl: float | Ttl | UnsetType = UNSET


class Scan(Input, tag_field="op", tag="scan"):
    """No other client can insert a key into the scanned range before the commit."""

    prefix: Data = ""
    start: Data | UnsetType = UNSET
    end: Data | UnsetType = UNSET
    limit: Limit | UnsetType = UNSET
    reverse: bool = False
    keys_only: bool = False


TxnOperation = Get | Put | Delete | Append | Incr | Scan


class Txn(Input):
    """If all conditions hold, the operations are applied in order, and atomically."""

    conditions: Annotated[list[Condition], Meta(max_length=TXN_KEYS_MAX)] = []
    operations: Annotated[list[TxnOperation], Meta(max_length=TXN_KEYS_MAX)] = []


# ---- replies


class Written(Struct):
    version: int


class Counter(Struct):
    value: int


class Count(Struct):
    count: int


class Health(Struct):
    ok: bool


class Item(Struct, omit_defaults=True):
    """`value` is absent with `keys_only`, and `ttl_s` if the key doesn't expire."""

    key: Data
    version: int
    value: Data | None = None
    ttl_s: float | None = None


class Page(Struct):
    """`next` is the `cursor` of the next page, or null. `skipped` counts Redis collections, which are left out."""

    items: list[Item]
    skipped: int
    next: str | None


class Name(Struct):
    name: Data
    is_prefix: bool


class Names(Struct):
    items: list[Name]
    next: str | None


class Total(Struct):
    """The last line of a complete snapshot."""

    count: int
    skipped: int


class Result(Struct):
    """A get has an `item`, which is null for a missing key. An incr has the new `value`, and a scan has `items`."""

    item: Item | UnsetType | None = UNSET
    value: int | UnsetType = UNSET
    items: list[Item] | UnsetType = UNSET
    skipped: int | UnsetType = UNSET


class Results(Struct):
    """One result for each operation. A key that the transaction itself has written is at version 0 there."""

    results: list[Result]


class KeyChange(Struct, omit_defaults=True):
    """`revision` is the key's new version. A Redis collection has a `type` and `operations` instead of a `value`."""

    event: Literal["put", "ttl", "delete", "expire"]
    key: Data
    revision: int
    shard: int
    value: Data | None = None
    ttl_s: float | None = None
    type: str | None = None
    operations: tuple[str, ...] = ()


class WatchEvent(Struct, omit_defaults=True):
    """The data of a Server-Sent Event. Only `changes` has `changes`, and only `reset` has a `reason`."""

    event: Literal["started", "changes", "reset", "synced", "progress"]
    token: str
    changes: list[KeyChange] | None = None
    reason: str | None = None


class ProblemDetails(Struct, omit_defaults=True):
    """An error (RFC 9457). After a status of 500 or 504 a write may apply. After any other, nothing was written.

    A failed condition has the key's current `version`. In a transaction it also has the `condition`'s index and `key`.
    """

    type: str
    title: str
    status: int
    code: str
    detail: str
    version: int | None = None
    condition: int | None = None
    key: Data | None = None
    txid: str | None = None


class Failure(Struct):
    """The last line or event of a stream that has failed."""

    event: Literal["problem"]
    problem: ProblemDetails
