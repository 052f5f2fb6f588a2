"""What a terminal shows of a changed value."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.output.differences import DIFFERENCES, LINES_MAX, Difference
from raftkv.client.values import Value


def shown(old, new):
    difference = Difference(b"k", *(None if data is None else Value(data, 1) for data in (old, new)))
    heading, *lines = (line.decode() for line in DIFFERENCES.lines(difference, "table"))
    assert heading[1:] == " k"
    return [line.removeprefix("    ") for line in lines]


def numbers(count, **changed):
    return "".join(f"{changed.get(f'n{number}', number)}\n" for number in range(count)).encode()


@pytest.mark.parametrize(
    ("old", "new", "lines"),
    [
        (numbers(30), numbers(30, n1="a", n20="b"), "  0|- 1|+ a|  2|  3|  …|  18|  19|- 20|+ b|  21|  22"),
        (b"v", b"v\n", "- v|+ v↵"),
        (b"v\n", b"v \n", "- v|+ v␣"),
        (b"v\n", b"v\r\n", "- v|+ v\\r"),
        (b"", b"\x1b[2J", "- (empty)|+ \\x1b[2J"),
        (b'{"a":1,"b":2}', b'{"a":1,"b":3}', '  {|    "a": 1,|-   "b": 2|+   "b": 3|  }'),
        (b"[1,2]", b"[1, 2]", "- [1,2]|+ [1, 2]"),
        (b"\0a", None, "- (2 bytes of binary data, CRC 7b6c4331)"),
    ],
)
def test_changed_lines_are_shown_with_context(old, new, lines):
    assert shown(old, new) == lines.split("|")


def test_a_change_at_the_end_of_a_long_line_is_visible():
    old, new = shown(b"x" * 9_000 + b"a", b"x" * 9_000 + b"b")
    assert old.endswith("xa") and new.endswith("xb") and len(old) < 80


def test_large_values_are_cut():
    assert shown(None, numbers(100))[-1] == "  … and 80 more lines"
    lines = shown(b"a\nb\n" * 200_000, b"b\nc\n" * 200_000)
    assert len(lines) <= LINES_MAX and lines[0] == "- a" and "+ c" in lines


@given(st.binary(max_size=8), st.binary(max_size=8))
def test_no_control_character_reaches_the_terminal(old, new):
    lines = shown(old, new)
    assert lines and all(line.isprintable() for line in lines)
