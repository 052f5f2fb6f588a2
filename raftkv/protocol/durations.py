"""The parser for the durations in all options, variables and settings. docs/using/scripts.md lists the spellings.

The fast path of one-shot commands uses it, so it imports nothing, not even `re`.
"""

from __future__ import annotations

DAY_S = 86_400
LIFETIME_S_MAX = 36_525 * DAY_S
_UNITS_S = {
    name: seconds
    for names, seconds in (
        ("ns nsec nanosecond", 1e-9),
        ("us μs usec microsecond", 1e-6),
        ("ms msec millisecond", 0.001),
        ("s sec second", 1),
        ("m min minute", 60),
        ("h hr hour", 3_600),
        ("d day", DAY_S),
        ("w week", 7 * DAY_S),
    )
    for short in names.split()
    for name in ((short,) if len(short) == 1 or short.endswith("s") else (short, f"{short}s"))
}
_CALENDAR_UNITS = ("mo", "mon", "mons", "month", "months", "y", "yr", "yrs", "year", "years")
_CALENDAR = "months and years vary in length, so use days, such as 30d or 365d"
_USUAL = "use 30, 500ms, 90s, 1h30m or 7d"
_CHARS_MAX = 200


def parse_duration(
    text: str, most_s: float | None = None, *, may_be_zero: bool = False, bare_s: float = 1, noun: str = "duration"
) -> float:
    """Convert a duration such as `90`, `1h30m`, `2 weeks`, `PT1H30M` or `1 day, 2:00:00` to seconds.

    A number without a unit counts in `bare_s`. With `most_s`, the duration must be above 0, unless it `may_be_zero`,
    and at most that. Without, the caller checks the range: `-1` and `inf` are numbers too. Raises ValueError.
    """
    shown = repr(text if len(text) <= _CHARS_MAX else f"{text[:40]}…")
    try:
        seconds = _seconds(text, bare_s)
    except ValueError as error:
        raise ValueError(f"{shown} is not a {noun}; {error}") from None
    if most_s is not None and not (0 < seconds <= most_s or (may_be_zero and seconds == 0)):
        least = "at least 0" if may_be_zero else "more than 0"
        raise ValueError(f"{shown} is out of range: a {noun} must be {least} and at most {most_s / DAY_S:g}d")
    return seconds


def parse_lifetime(text: str) -> float:
    """Convert how long a key is to live to seconds. Raises ValueError."""
    return parse_duration(text, LIFETIME_S_MAX, noun="valid TTL")


def format_duration(seconds: float) -> str:
    """Return a duration in the largest unit that divides it, such as `7d` or `90m`."""
    for unit in "dhm":
        if seconds % _UNITS_S[unit] == 0:
            return f"{seconds / _UNITS_S[unit]:.0f}{unit}"
    return f"{seconds:.12g}s"


def _seconds(text: str, bare_s: float) -> float:
    for suffix, unit_s in (("ms", 0.001), ("s", 1), ("", bare_s)):
        if text.endswith(suffix):
            try:
                return float(text.removesuffix(suffix)) * unit_s
            except ValueError:
                break
    text = " ".join(text.split()).removeprefix("up ") if len(text) <= _CHARS_MAX else ""
    if text.startswith(("P", "p")):  # ISO 8601, where M means months before the T
        date, _, time = text[1:].lower().replace(",", ".").partition("t")
        text = date.replace("m", "mo") + time
    elif ":" in text:
        text = _without_colons(text)
    total_s, previous_s = 0.0, float("inf")
    for number, unit in _terms(text):
        if unit == "M":
            raise ValueError(f"M may mean minutes or months, so use {number}m for minutes, or days, such as 30d")
        name = unit.casefold()  # which also turns the micro sign into μ
        if name in _CALENDAR_UNITS:
            raise ValueError(_CALENDAR)
        if not number.replace(".", "", 1).isdigit() or _UNITS_S.get(name, previous_s) >= previous_s:
            raise ValueError(_USUAL)
        previous_s = _UNITS_S[name]
        total_s += float(number) * previous_s
    return total_s


def _without_colons(text: str) -> str:
    """Rewrite `2:00:00` with units. Days may precede it, as Python and PostgreSQL print them, or as ps does: `1-`."""
    days, _, clock = text.replace("-", "d ").rpartition(" ")
    hours, *rest = clock.split(":")
    if hours.isdigit() and len(rest) == 1:
        raise ValueError(f"it may mean {hours}h{rest[0]}m or {hours}m{rest[0]}s, so use one of these")
    if not hours.isdigit() or len(rest) != 2 or not all(len(each.split(".")[0]) == 2 and each < "6" for each in rest):
        raise ValueError(_USUAL)
    return f"{days}{hours}h{rest[0]}m{rest[1]}s"


def _terms(text: str) -> list[tuple[str, str]]:
    """Split `1 hour, 30min` into numbers and their units. A missing part is empty."""
    terms = [["", ""]]
    for char in text:
        is_digit = char in "0123456789."
        if is_digit and terms[-1][1]:
            terms.append(["", ""])
        terms[-1][not is_digit] += char
    return [(number, unit.removesuffix(" and ").rstrip(", ").lstrip()) for number, unit in terms]
