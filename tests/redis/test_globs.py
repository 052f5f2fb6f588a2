"""The patterns of KEYS, SCAN and PSUBSCRIBE."""

from __future__ import annotations

from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.redis.wire.globs import Glob
from tests.virtual import count_calls


@pytest.mark.long
@given(st.text("ab*?", max_size=8), st.text("ab", max_size=8))
def test_stars_and_question_marks(pattern: str, key: str) -> None:
    assert Glob(pattern.encode()).matches(key.encode()) is fnmatchcase(key, pattern)


@pytest.mark.parametrize(
    ("pattern", "yes", "no"),
    [
        (b"h[ae]llo", [b"hello", b"hallo"], [b"hillo", b"hllo"]),
        (b"h[^e]llo", [b"hallo", b"h\xffllo"], [b"hello"]),
        (b"h[a-c]*", [b"ha", b"hcx"], [b"hd", b"h"]),
        (b"h[c-a]", [b"hb"], [b"hd"]),
        (b"\\*x\\?", [b"*x?"], [b"axb"]),
        (b"[\\]]", [b"]"], [b"\\"]),
        (b"[ab", [b"a"], [b"[ab"]),
        (b"[]x", [], [b"x", b"]x"]),
        (b"a.c+", [b"a.c+"], [b"abcc"]),
        (b"*\n*", [b"a\nb"], [b"ab"]),
        (b"\\", [b"\\"], [b""]),
    ],
)
def test_patterns(pattern: bytes, yes: list[bytes], no: list[bytes]) -> None:
    glob = Glob(pattern)
    assert all(glob.matches(key) for key in yes)
    assert not any(glob.matches(key) for key in no)


def test_a_pattern_s_literal_beginning_narrows_the_scan() -> None:
    assert Glob(b"user:*").prefix == b"user:"
    assert Glob(b"us\\*er?x").prefix == b"us*er"
    assert Glob(b"[u]ser").prefix == b""


def test_no_pattern_takes_exponential_time() -> None:
    """One search for each part between the stars. A backtracking regular expression would never finish."""
    glob = Glob(b"*a" * 30 + b"b")
    matches, calls = count_calls(lambda: glob.matches(b"a" * 8000))
    assert not matches
    assert calls < 3 * 30
