"""Reading a request's body."""

import asyncio
from types import SimpleNamespace

from raftkv.http.decoding import decode_body
from raftkv.http.operations import OPERATIONS
from tests.virtual import peak_bytes


def test_a_body_that_arrives_in_tiny_pieces_takes_no_more_memory():
    value, bodies = bytes(range(200)) * 500, []
    offsets = iter(range(0, len(value), 2))

    async def receive():
        at = next(offsets)
        return {"type": "http.request", "body": value[at : at + 2], "more_body": at + 2 < len(value)}

    request = SimpleNamespace(fields={}, receive=receive, hold=lambda size_bytes: None)
    put = next(each for each in OPERATIONS if each.body is bytes)
    assert peak_bytes(lambda: bodies.append(asyncio.run(decode_body(request, put)))) < 10 * len(value)
    assert bodies == [value]
