"""Durations are read as common tools print them, and ambiguous ones are refused."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client.settings import age_text
from raftkv.protocol.durations import format_duration, parse_duration

SPELLINGS = {
    5_400: "5400|5400s|5.4e3|5_400|+5400| 5400 |5400 s|5400000ms|5.4e6ms|90m|1.5h|1h30m0s|1h 30min|1 h 30 min|1H30m|"
    "90 Minutes|1 hour and 30 minutes|1 hr, 30 mins|PT1H30M|pt1,5h|P0DT1H30M0S|1:30:00|01:30:00.000|1h\xa030m",
    93_600: "1d2h|1d02h|1 day, 2:00:00|1 day 02:00:00|1 days 02:00:00|1-02:00:00|26:00:00|P1DT2H",
    1_209_600: "2w|2 weeks|P2W|1w7d|1 week, 7 days|up 2 weeks",
    0.00025: "250us|250\N{MICRO SIGN}s|250\N{GREEK SMALL LETTER MU}s|250000ns|.25ms|250 usec|0:00:00.000250",
}


@pytest.mark.parametrize("seconds", SPELLINGS)
def test_spellings(seconds: float) -> None:
    for text in SPELLINGS[seconds].split("|"):
        assert parse_duration(text) == pytest.approx(seconds), text


@pytest.mark.parametrize(
    ("texts", "fix"),
    [
        ("1M|1 M|1h1M", "use 1m for minutes"),
        ("1y|1month|P1M|P1Y|2 years", "use days"),
        ("1:30", "1h30m or 1m30s"),
        ("|s|P|PT|1h30|1,5h|1,500|-1h|1h-5m|1m1h|5m5m|1..5h|h1|1:60:00|1:2:3|1.02:00:00|-1:00:00|1mss|²h", "use 30"),
        ("-1 day, 23:00:00|1:00:00:00|1h 1:00:00|5 hours ago|" + "1h" * 100_000, "use 30"),
    ],
    ids=range(5),
)
def test_refusal_names_the_fix(texts: str, fix: str) -> None:
    for text in texts.split("|"):
        with pytest.raises(ValueError, match=f"^.{{,60}} is not a duration; .*{fix}"):
            parse_duration(text)


def test_range() -> None:
    assert parse_duration("1d", 86_400) == 86_400 and parse_duration("0h", 86_400, may_be_zero=True) == 0
    for text in ("0", "0h", "-1", "1d1ms", "nan", "inf"):
        with pytest.raises(ValueError, match="must be more than 0 and at most 1d"):
            parse_duration(text, 86_400)


@given(st.timedeltas(timedelta(0), timedelta(days=40_000)))
def test_printed_durations_are_read_back(duration: timedelta) -> None:
    seconds = duration.total_seconds()
    assert parse_duration(str(duration)) == pytest.approx(seconds)
    assert 0.95 * int(seconds) <= parse_duration(age_text(1000 * int(seconds))) <= seconds


@given(st.text("0123456789.,:- PTMdhms²", max_size=12))
def test_any_text_gets_a_number_or_advice(text: str) -> None:
    with suppress(ValueError):
        parse_duration(text)
        return
    with pytest.raises(ValueError, match=r"is not a duration; .*use "):
        parse_duration(text)


@pytest.mark.parametrize("text", ["3650d", "36h", "90m", "61s", "1.001s", "315359999.999s"])
def test_a_formatted_duration_is_exact(text: str) -> None:
    assert format_duration(parse_duration(text)) == text
