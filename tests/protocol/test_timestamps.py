"""Times are read as common tools print them, and ambiguous ones are refused."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator

import pytest

from raftkv.protocol.timestamps import parse_bound, parse_timestamp

UNIX_S = 1_801_387_800  # 2027-01-31T09:30:00Z
NOW_S = UNIX_S + 7_200


@pytest.fixture(autouse=True)
def chicago() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CST6CDT,M3.2.0,M11.1.0")
        time.tzset()
        yield
    time.tzset()


WHOLE = """\
2027-01-31T09:30:00Z
2027-01-31t09:30z
20270131T093000Z
2027-01-31 10:30:00+01:00
2027-01-31T15:00:00+0530
2027-01-31 09:30:00+00
2027-01-31 09:30:00 +0000 UTC
2027-01-31 06:30:00 -0300 -03
2027-01-31 17:30:00 +0800 CST m=+0.000012
2027-01-31T10:30+01:00[Europe/Paris]
Sun Jan 31 09:30:00 UTC 2027
Sun Jan 31 10:30:00 AM CET 2027
Sun 31 Jan 2027 06:30:00 PM JST
Sun Jan 31 03:30:00 CST 2027
Sun Jan 31 06:30:00 -03 2027
Sun, 31 Jan 2027 10:30:00 +0100
Sun, 31 Jan 2027 09:30:00 GMT
Sun Jan 31 10:30:00 2027 +0100
Sun Jan 31 2027 10:30:00 GMT+0100 (Central European Standard Time)
Sunday, January 31, 2027, 3:30 am
Jan 31 09:30:00 2027 GMT
Sun 2027-01-31 09:30:00 UTC
31/Jan/2027:09:30:00 +0000
2027/01/31 03:30:00
2027-01-31T03:30:00
Jan 31 03:30:00
03:30:00
09:30 UTC
@1801387800"""


def test_a_time_without_a_fraction_includes_its_second() -> None:
    for text in WHOLE.splitlines():
        assert parse_timestamp(f" {text}\n", NOW_S) == 1000 * UNIX_S + 999, text


def test_fractions_and_relative_times() -> None:
    for text in ("2027-01-31T09:30:00,120999999+00:00", "Jan 31 03:30:00.120000", "@1801387800.12"):
        assert parse_timestamp(text, NOW_S) == 1000 * UNIX_S + 120
    assert parse_timestamp("2 hours ago", NOW_S) == parse_timestamp("now", UNIX_S) == 1000 * UNIX_S


def test_the_local_abbreviation_resolves_a_repeated_hour() -> None:
    first, second = (parse_timestamp(f"Sun Nov  7 01:30:00 {zone} 2027") for zone in ("CDT", "CST"))
    assert second - first == 3_600_000


@pytest.mark.parametrize(
    ("text", "fix"),
    [
        ("01/02/2027", "YEAR-MONTH-DAY"),
        ("01.02.27 10:00 UTC", "YEAR-MONTH-DAY"),
        ("2027-01-15", "such as 2027-01-15T00:00:00Z"),
        ("1800000000", "write @1800000000"),
        ("1:30", "01:30 or 13:30"),
        ("Sun Jan 31 09:30:00 IST 2027", "its offset"),
        ("2027-07-01 09:30 CST", "its offset"),
        ("2027-03-14 02:30", "2027-03-14T02:30:00-06:00 or 2027-03-14T02:30:00-05:00"),
        ("2027-11-07 01:30", "2027-11-07T01:30:00-05:00 or 2027-11-07T01:30:00-06:00"),
        ("Dec 31 23:59:00", "add the date"),
        ("23:59:00", "add the date"),
        ("Mon Jan 31 09:30:00 UTC 2027", "is a Sunday"),
        ("1M ago", "1m for minutes"),
        *((text, "write it like") for text in ("", "2027-02-30T08:00:00Z", "@1801387800000", "09:30 UTC+1")),
        *((text, "write it like") for text in ("13:30 PM", "09:30+25", "01:30 +5", "0001-01-01 00:00", "09:30 (UTC)")),
        pytest.param("1:1" * 100_000, "write it like", id="long"),
    ],
)
def test_refusal_names_the_fix(text: str, fix: str) -> None:
    with pytest.raises(ValueError, match=re.escape(fix)):
        parse_timestamp(text, NOW_S)


@pytest.mark.parametrize(
    ("text", "start", "end"),
    [
        ("2027-01-31T09:30:00Z", "09:30:00", "09:30:00.999999"),
        ("2027-01-31T09:30:00.250Z", "09:30:00.250000", "09:30:00.250999"),
        ("03:30:00", "09:30:00", "09:30:00.999999"),
        ("2h", "09:30:00", "09:30:00.000999"),
        ("1h 30min ago", "10:00:00", "10:00:00.000999"),
    ],
)
def test_a_period_includes_both_of_its_bounds(text: str, start: str, end: str) -> None:
    found = [parse_bound(text, NOW_S, is_end=is_end).isoformat() for is_end in (False, True)]
    assert found == [f"2027-01-31T{each}+00:00" for each in (start, end)]


@pytest.mark.parametrize("text", ["10", "0.5", "1e3", "1801387800", "1801387800000", "-5m", "inf", "1M", "", "2:00:00"])
def test_an_ambiguous_bound_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a time"):
        parse_bound(text, NOW_S)
