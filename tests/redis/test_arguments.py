"""The numbers in the arguments of commands on collections."""

import pytest

from raftkv.redis.commands.collections import arguments


@pytest.mark.parametrize(
    ("text", "number"),
    [(b"1.", 1), (b"-.5", -0.5), (b"1.5e1", 15), (b"0x1.", 1), (b"0x.8p1", 1), (b".", None), (b"0x.", None)],
)
def test_a_point_needs_a_digit_on_one_side(text, number):
    assert arguments.parse_double(text) == number


@pytest.mark.parametrize("head", [b"", b"0x"])
def test_an_invalid_number_is_refused_in_linear_time(head, monkeypatch):
    """Quadratic backtracking stalls a daemon for a second at the real limit, and this test for an hour."""
    monkeypatch.setattr(arguments, "_NUMBER_BYTES_MAX", 1 << 20)
    assert arguments.parse_double(head + b"1" * 300_000 + b"z") is None
