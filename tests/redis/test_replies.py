"""The encoding of replies in RESP2 and RESP3."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.redis.wire.replies import NO_ARRAY, OK, Refusal, Status, encode


@pytest.mark.parametrize(
    ("value", "resp2", "resp3"),
    [
        (b"a\r\n", b"$3\r\na\r\n\r\n", b"$3\r\na\r\n\r\n"),
        (None, b"$-1\r\n", b"_\r\n"),
        (NO_ARRAY, b"*-1\r\n", b"_\r\n"),
        (-5, b":-5\r\n", b":-5\r\n"),
        (OK, b"+OK\r\n", b"+OK\r\n"),
        ([1, [b"x", None]], b"*2\r\n:1\r\n*2\r\n$1\r\nx\r\n$-1\r\n", b"*2\r\n:1\r\n*2\r\n$1\r\nx\r\n_\r\n"),
        ({b"a": 1}, b"*2\r\n$1\r\na\r\n:1\r\n", b"%1\r\n$1\r\na\r\n:1\r\n"),
        (Refusal("ERR two\r\nlines"), b"-ERR two  lines\r\n", b"-ERR two  lines\r\n"),
    ],
)
def test_replies(value: Any, resp2: bytes, resp3: bytes) -> None:
    assert encode(value, False) == resp2
    assert encode(value, True) == resp3


def test_what_is_no_reply_is_a_bug() -> None:
    with pytest.raises(TypeError):
        encode("text", False)


def test_status_is_no_bulk_string() -> None:
    assert encode(Status(b"PONG"), False) == b"+PONG\r\n"
