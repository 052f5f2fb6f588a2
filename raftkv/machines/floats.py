"""The arithmetic of INCRBYFLOAT and HINCRBYFLOAT, with the same results as Redis on x86: 0.1 + 0.2 is 0.3.

Redis adds in C's `long double`, which has a 64-bit significand on x86, and prints 17 decimals. Python's float has only
53 bits, so this module uses fractions and rounds them as `long double` would.
"""

from __future__ import annotations

import re
from decimal import Decimal
from fractions import Fraction

_DIGITS = 64
_EXPONENTS = range(-16_445, 16_384)
"""The powers of two that a long double can reach."""
_DECIMALS = 17
_TEXT_BYTES_MAX = 5 * 1024 - 1

_DECIMAL = re.compile(rb"[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?0*\d{1,4})?", re.IGNORECASE)
_HEXADECIMAL = re.compile(rb"([-+]?)0x(?=\.?[\da-f])([\da-f]*)(?:\.([\da-f]*))?(?:p([-+]?\d{1,5}))?", re.IGNORECASE)
_INFINITE = re.compile(rb"[-+]?inf(inity)?", re.IGNORECASE)
_POWER = re.compile(rb"[ep][-+]?0*(\d{1,5})$", re.IGNORECASE)


def added(value: bytes, by: bytes) -> bytes | None:
    """Return the sum as text; None if it isn't finite. Raise ValueError if a text is not a number."""
    before, step = parse(value), parse(by)
    if before is None or step is None or _exponent(total := _rounded(before + step)) >= _EXPONENTS.stop:
        return None
    sign, digits, _ = Decimal(round(total * 10**_DECIMALS)).as_tuple()
    return f"{Decimal((sign, digits, -_DECIMALS)):f}".rstrip("0").rstrip(".").encode()


def digits_of(text: bytes) -> int:
    """Return about how many digits a number has without an exponent. The time to parse it grows with them."""
    power = _POWER.search(text) if len(text) <= _TEXT_BYTES_MAX else None
    return min(len(text), _TEXT_BYTES_MAX) + (0 if power is None else int(power[1]))


def parse(text: bytes) -> Fraction | None:
    """Return the long double that is nearest to `text`; None for infinity. Raise ValueError if there is none."""
    if len(text) > _TEXT_BYTES_MAX:
        raise ValueError("not a float")
    if _INFINITE.fullmatch(text):
        return None
    if _DECIMAL.fullmatch(text):
        number = Fraction(Decimal(text.decode()))
    elif found := _HEXADECIMAL.fullmatch(text):
        sign, whole, part, power = found.groups(b"")
        number = int(sign + whole + part, 16) * Fraction(2) ** (int(power or 0) - 4 * len(part))
    else:
        raise ValueError("not a float")
    if _exponent(number) not in _EXPONENTS:
        raise ValueError("not a float")
    return _rounded(number)


def _exponent(number: Fraction) -> int:
    """Return the power of two for which the number's first binary digit stands."""
    power = number.numerator.bit_length() - number.denominator.bit_length()
    return power - 1 if abs(number) < Fraction(2) ** power else power


def _rounded(number: Fraction) -> Fraction:
    last_digit = Fraction(2) ** (_exponent(number) + 1 - _DIGITS)
    return round(number / last_digit) * last_digit
