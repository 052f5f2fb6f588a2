"""The table of the API's operations. `app` serves it, and `openapi` describes it, with the handlers' docstrings."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from starlette.responses import Response

from raftkv.http import keys, ranges, transactions, watches
from raftkv.http import messages as m
from raftkv.http.exchange import Stream

JSON = "application/json"
BYTES = "application/octet-stream"


class Operation(NamedTuple):
    """`handler` gets the request, the `query`, and the `body` if there is one. `bytes` stands for a value.

    If the query has a required `key`, the path may be followed by a slash and the key instead.
    """

    method: str
    path: str
    handler: Callable[..., Awaitable[Response | Stream]]
    query: type[m.Input]
    body: type[m.Input] | type[bytes] | None
    replies: tuple[type, ...]
    media_type: str = JSON
    is_conditional: bool = False

    @property
    def has_key(self) -> bool:
        return issubclass(self.query, m.KeyQuery)

    @property
    def is_write(self) -> bool:
        return self.method != "GET" and self.media_type == JSON


OPERATIONS = (
    Operation("GET", "/v1/kv", keys.get, m.KeyQuery, None, (bytes,), BYTES, is_conditional=True),
    Operation("PUT", "/v1/kv", keys.put, m.PutQuery, bytes, (m.Written,), is_conditional=True),
    Operation("DELETE", "/v1/kv", keys.delete, m.KeyQuery, None, (), is_conditional=True),
    Operation("POST", "/v1/append", keys.append, m.KeyQuery, bytes, (m.Written,), is_conditional=True),
    Operation("POST", "/v1/incr", keys.incr, m.IncrQuery, None, (m.Counter,)),
    Operation("POST", "/v1/txn", transactions.run, m.Input, m.Txn, (m.Results,)),
    Operation("GET", "/v1/keys", ranges.page, m.PageQuery, None, (m.Page,)),
    Operation("GET", "/v1/ls", ranges.ls, m.NamesQuery, None, (m.Names,)),
    Operation("GET", "/v1/count", ranges.count, m.RangeQuery, None, (m.Count,)),
    Operation("GET", "/v1/snapshot", ranges.snapshot, m.ScanQuery, None, (m.Item, m.Total, m.Failure), ranges.LINES),
    Operation("GET", "/v1/watch", watches.watch, m.WatchQuery, None, (m.WatchEvent, m.Failure), watches.EVENTS),
    Operation(
        "POST", "/v1/watch", watches.resume, m.WatchQuery, m.Resumption, (m.WatchEvent, m.Failure), watches.EVENTS
    ),
)
