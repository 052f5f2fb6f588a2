"""The parser for the points in time that commands take. docs/using/scripts.md lists the spellings.

It never guesses: a text that may mean two instants is refused, and the message says how to write it.
"""

from __future__ import annotations

import re
import time
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

from raftkv.protocol.durations import DAY_S, parse_duration

_EXAMPLE = "write it like 2027-01-31T09:30:00Z, '2027-01-31 10:30:00 +0100' or '2h ago'"
_CHARS_MAX = 200
_AGO_S_MAX = 36_525 * DAY_S
_EPOCH = datetime.fromtimestamp(0, UTC)
_UNIX = re.compile(r"(@?)(\d{1,11})(?:\.(\d+))?", re.ASCII)
_COMPACT = re.compile(r"\A(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)", re.ASCII)
_PARTS = re.compile(
    r"""(?P<date>.*?),?[ T:]?(?<!\d)(?P<hour>\d\d?):(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?
    (?:\ ?(?P<half>[AP]M))?(?P<year>\ \d{4})?
    (?:\ ?(?:(?:GMT|UTC)(?=.\d\d:?\d\d))?(?P<offset>[+-]\d\d(?::?\d\d)?))?
    (?:\ ?(?P<zone>[A-Z]{1,5}))?(?P<late_year>\ \d{4})?
    (?(offset)(?:\ [+-]\d+)?(?:\ M=[+-][\d.]+|\ \(.*\)|\[.*\])?)  # what Go, JavaScript and Java add""",
    re.ASCII | re.VERBOSE,
)
_WEEKDAY = re.compile(r"(MON|TUE|WED|THU|FRI|SAT|SUN)[A-Z]*,? ")
_DATES = ("%Y-%m-%d", "%Y/%m/%d", "%d/%b/%Y", "%b %d %Y", "%d %b %Y", "%B %d %Y", "%d %B %Y")
_OFFSETS = {
    **dict.fromkeys(("Z", "UT", "UTC", "GMT", "WET"), "+00"),
    **{"WEST": "+01", "CET": "+01", "CEST": "+02", "EET": "+02", "EEST": "+03", "MSK": "+03", "HKT": "+08"},
    **{"JST": "+09", "KST": "+09", "AEST": "+10", "AEDT": "+11", "NZST": "+12", "NZDT": "+13"},
    **{"EDT": "-04", "EST": "-05", "MDT": "-06", "MST": "-07", "PDT": "-07"},
}
"""Abbreviations that have one meaning in today's tz database. BST, CST, IST and PST are not among them."""


class _Unclear(Exception):
    """The text says why a time is refused, and how to write it."""


def from_unix_us(unix_us: int) -> datetime:
    return _EPOCH + timedelta(microseconds=unix_us)


def format_exact(unix_us: int) -> str:
    """Return a Unix time in microseconds as UTC, rounded down to milliseconds: 2027-01-31T09:30:00.250Z."""
    return from_unix_us(unix_us).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def parse_bound(text: str, now_s: float | None = None, *, is_end: bool = False) -> datetime:
    """Convert the inclusive start or end of a period: a timestamp, or a duration that means so long ago.

    The period includes the whole second or millisecond that a timestamp names. `10:30:00` is a time of day, and a
    number without a unit is refused. Raises ValueError.
    """
    if ":" not in text and re.search(r"[^\W\d_]", text) and not re.fullmatch(r"[\d.]+[eE]\W?\d+", text.strip()):
        with suppress(ValueError):
            text = f"{parse_duration(text, _AGO_S_MAX, may_be_zero=True):f}s ago"
    unix_ms = parse_timestamp(text, now_s, default_fraction="999" if is_end else "0")
    try:
        return from_unix_us(1000 * unix_ms + 999 * is_end)
    except OverflowError:
        raise ValueError(f"{text!r} is out of range") from None


def parse_timestamp(text: str, now_s: float | None = None, *, default_fraction: str = "999") -> int:
    """Convert a time to Unix milliseconds. `now_s` is the current Unix time. Raises ValueError.

    By default a time without a fraction includes its whole second, because the times of backups are printed so.
    """
    now = datetime.fromtimestamp(time.time() if now_s is None else now_s, UTC)
    words = " ".join(text.split()) if len(text) <= _CHARS_MAX else ""
    if words.lower() == "now" or words.lower().endswith(" ago"):
        ago_s = parse_duration(words[:-4] or "0", _AGO_S_MAX, may_be_zero=True)
        return int(1000 * (now.timestamp() - ago_s))
    try:
        moment, fraction = _moment(words.upper(), now)
    except (_Unclear, ValueError, OverflowError, OSError) as error:
        shown = text if len(text) <= _CHARS_MAX else f"{text[:40]}…"
        raise ValueError(f"{shown!r} is not a time; {error if isinstance(error, _Unclear) else _EXAMPLE}") from None
    return (moment - _EPOCH) // timedelta(milliseconds=1) + int((fraction or default_fraction).ljust(3, "0")[:3])


def _moment(text: str, now: datetime) -> tuple[datetime, str | None]:
    """Return the whole second that `text` names, and the digits of its fraction."""
    if unix := _UNIX.fullmatch(text):
        if not unix[1]:
            raise _Unclear(f"write @{text} for Unix seconds, or '{text}s ago'")
        return datetime.fromtimestamp(int(unix[2]), UTC), unix[3]
    found = _PARTS.fullmatch(_COMPACT.sub(r"\1-\2-\3T\4:\5:\6", text))
    if not text:
        raise _Unclear(_EXAMPLE)
    if found is None:
        raise _Unclear(f"add a time of day, such as {_date(text, now.date())[0]}T00:00:00Z")
    hour, zone = int(found["hour"]), found["zone"] or ""
    if found["half"]:
        hour = datetime.strptime(f"{hour} {found['half']}", "%I %p").hour
    elif len(found["hour"]) == 1 and not found["date"]:
        raise _Unclear(f"write 0{hour}:{found['minute']} or {hour + 12}:{found['minute']}")
    offset = found["offset"] or _OFFSETS.get(zone, "")
    today = now.astimezone(datetime.fromisoformat(f"2000-01-01T00:00{offset}").tzinfo).date()
    day, is_complete = _date(found["date"] + (found["year"] or "") + (found["late_year"] or ""), today)
    moment = datetime.fromisoformat(f"{day}T{hour:02}:{found['minute']}:{found['second'] or '00'}{offset}")
    if not offset:
        moment = _local(moment, zone)
    if not is_complete and moment > now:
        raise _Unclear(f"{moment.isoformat()} is in the future, so add the date with its year")
    return moment, found["fraction"]


def _date(text: str, today: date) -> tuple[date, bool]:
    """Return a date, and whether `text` has all its parts. The others are those of `today`."""
    if not text:
        return today, False
    if re.fullmatch(r"\d\d?[-/.]\d\d?[-/.]\d+", text):
        raise _Unclear("the order of day and month varies, so write the date as YEAR-MONTH-DAY")
    weekday = _WEEKDAY.match(text)
    rest = text[weekday.end() if weekday else 0 :].replace(",", "")
    for year in ("", f" {today.year}"):
        for form in _DATES:
            with suppress(ValueError):
                day = datetime.strptime(rest + year, form).date()
                if weekday and weekday[1] != f"{day:%a}".upper():
                    raise _Unclear(f"{day} is a {day:%A}, so correct the date or the weekday")
                return day, not year
    raise _Unclear(_EXAMPLE)


def _local(wall: datetime, zone: str) -> datetime:
    """Return the instant at which this machine's clock shows `wall`, and the abbreviation `zone` if there is one."""
    near = {datetime.fromtimestamp(wall.replace(fold=fold).timestamp(), UTC).astimezone() for fold in (0, 1)}
    named = sorted(each for each in near if zone in ("", (each.tzname() or "").upper()))
    if not named:
        raise _Unclear(f"the time zone {zone} is ambiguous or unknown, so replace it with its offset, such as -06:00")
    if len(named) > 1 or named[0].replace(tzinfo=None) != wall:
        choices = " or ".join(wall.replace(tzinfo=each.tzinfo).isoformat() for each in sorted(near))
        raise _Unclear(f"a clock change skips or repeats that local time, so write {choices}")
    return named[0]
