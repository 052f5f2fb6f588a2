"""How Diff, and the dry run of an Import that compares, print a key that differs."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from raftkv.cli.interpreter.words import escape_bytes
from raftkv.cli.output.forms import LINE_END, OK, Forms, json_bytes, printable
from raftkv.cli.output.results import Done, count

if TYPE_CHECKING:
    from raftkv.client.values import Value

ADDED, REMOVED, CHANGED = "added", "removed", "changed"
CONTEXT_LINES = 2
LINES_MAX = 200
"""A terminal shows at most this many lines of a changed value, and a tenth as many of an added or removed one."""
LINE_CHARS_MAX = 400
ALIGNED_LINES_MAX = 1_000
"""More lines between the first change and the last are not aligned, which could take quadratic time."""

_MARKS = {ADDED: "+", REMOVED: "-", CHANGED: "~"}
_COLOURS = {"+": 32, "-": 31, "~": 33}
_INDENT = "    "


class Difference(NamedTuple):
    """The values of the key `name`, which lacks its prefix. None stands for an absent key."""

    name: bytes
    old: Value | None
    new: Value | None

    @property
    def change(self) -> str:
        return ADDED if self.old is None else REMOVED if self.new is None else CHANGED


def summary_of(counts: Counter[str]) -> str:
    """Return how many differences of each kind there are."""
    return ", ".join(f"{counts[change]} {change}" for change in _MARKS if counts[change]) or "no differences"


def _type_of(value: Value) -> str:
    return getattr(value, "type_name", "string")


def _details(value: Value) -> list[str]:
    """Return the type of a collection and the TTL, as far as the value has them."""
    ttl = [] if value.ttl_s is None else [f"TTL {math.ceil(value.ttl_s)} s"]
    return ttl if _type_of(value) == "string" else [_type_of(value), *ttl]


def _data(value: Value) -> bytes:
    return value.value if _type_of(value) == "string" else b""


def _plain(difference: Difference) -> Iterator[bytes]:
    name = escape_bytes(difference.name)
    for mark, value in ((b"- ", difference.old), (b"+ ", difference.new)):
        if value is not None:
            details = _details(value)
            yield (
                mark
                + name
                + b"\t"
                + escape_bytes(_data(value))
                + (f"\t({', '.join(details)})".encode() if details else b"")
            )


def _key_object(difference: Difference) -> Mapping[str, Any]:
    return {"key": json_bytes(difference.name), "change": difference.change}


def _object(difference: Difference) -> Mapping[str, Any]:
    def side(value: Value | None) -> Mapping[str, Any] | None:
        if value is None:
            return None
        data = json_bytes(value.value) if _type_of(value) == "string" else None
        return {"type": _type_of(value), "value": data, "ttl_s": value.ttl_s}

    return {**_key_object(difference), "old": side(difference.old), "new": side(difference.new)}


def _heading(difference: Difference) -> str:
    return f"{_MARKS[difference.change]} {printable(difference.name)}"


def _table(difference: Difference) -> Iterator[str]:
    _, old, new = difference
    yield _heading(difference)
    if old is None or new is None:
        value = new if old is None else old
        assert value is not None
        lines = [f"{_MARKS[difference.change]} {line}" for line in _lines(value, marks_end=False)]
    else:
        lines = _changed_lines(old, new)
    shown = lines[: LINES_MAX if difference.change == CHANGED else LINES_MAX // 10]
    yield from (_INDENT + (line if len(line) <= LINE_CHARS_MAX else f"{line[:LINE_CHARS_MAX]}…") for line in shown)
    if len(lines) > len(shown):
        yield f"{_INDENT}  … and {count(len(lines) - len(shown), 'more line')}"


def _lines(value: Value, *, marks_end: bool) -> list[str]:
    """Return a value as lines in which every byte is visible. With `marks_end`, so is a final line end."""
    data, details = _data(value), [f"({detail})" for detail in _details(value)]
    if _type_of(value) != "string":
        return details
    if b"\0" in data:
        from zlib import crc32

        return [f"({count(len(data), 'byte')} of binary data, CRC {crc32(data):08x})", *details]
    lines = [printable(line) for line in data.removesuffix(b"\n").split(b"\n")] if data else ["(empty)"]
    lines = [line.rstrip(" ").ljust(len(line), "\N{OPEN BOX}") for line in lines]
    if marks_end and data.endswith(b"\n"):
        lines[-1] += LINE_END
    return lines + details


def _changed_lines(old: Value, new: Value) -> list[str]:
    from raftkv.cli.output.json_values import indented

    marks_end = _data(old).endswith(b"\n") != _data(new).endswith(b"\n")
    before, after = _lines(old, marks_end=marks_end), _lines(new, marks_end=marks_end)
    if len(before) == len(after) == 1:  # JSON on one line is easier to compare member by member
        old_json, new_json = indented(_data(old)), indented(_data(new))
        if old_json and new_json and old_json != new_json:
            before, after = ([printable(line.encode()) for line in lines] for lines in (old_json, new_json))
    if before == after:
        return [f"  ({'the elements differ; Show prints them' if _type_of(old) != 'string' else 'see -o json'})"]
    return list(_unified(before, after))


def _unified(before: Sequence[str], after: Sequence[str]) -> Iterator[str]:
    """Yield the changed lines with some context. `…` stands for the lines between two changes."""
    from difflib import SequenceMatcher

    first = _shared(before, after)
    start = max(0, first - CONTEXT_LINES)
    cut = max(0, _shared(before[first:][::-1], after[first:][::-1]) - CONTEXT_LINES)
    before, after = before[start : len(before) - cut], after[start : len(after) - cut]
    if max(len(before), len(after)) > ALIGNED_LINES_MAX:
        half = LINES_MAX // 2 - 1
        yield from (*(f"- {line}" for line in before[:half]), "  …", *(f"+ {line}" for line in after[:half]), "  …")
        return
    for number, group in enumerate(SequenceMatcher(None, before, after).get_grouped_opcodes(CONTEXT_LINES)):
        if number:
            yield "  …"
        for tag, old_start, old_end, new_start, new_end in group:
            if tag == "equal":
                yield from (f"  {line}" for line in before[old_start:old_end])
                continue
            olds, news = before[old_start:old_end], after[new_start:new_end]
            hidden = max(0, _shared(olds[0], news[0]) - 40) if olds and news and len(olds[0]) > LINE_CHARS_MAX else 0
            for mark, lines in (("-", olds), ("+", news)):  # the first change must not be cut off with a long line
                for at, line in enumerate(lines):
                    yield f"{mark} …{line[hidden:]}" if hidden and not at else f"{mark} {line}"


def _shared(one: Sequence[object], other: Sequence[object]) -> int:
    """Return the length of the common beginning."""
    return next((at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))


def _coloured(line: str) -> str:
    colour = _COLOURS.get(line.removeprefix(_INDENT)[:1])
    return line if colour is None else f"\x1b[{'' if line.startswith(_INDENT) else '1;'}{colour}m{line}\x1b[0m"


DIFFERENCES = Forms(
    plain=_plain, json=_object, table=lambda part: [part] if isinstance(part, str) else _table(part), coloured=_coloured
)
"""The last part of a table is a summary."""
DIFFERENCES_OR_OK = Forms(
    plain=lambda part: OK.plain(part) if isinstance(part, Done) else _plain(part),
    json=lambda part: {"ok": True, **part.fields} if isinstance(part, Done) else _object(part),
    table=lambda part: OK.plain(part) if isinstance(part, Done) else _table(part),
    coloured=_coloured,
)
"""For a command that prints differences only in a dry run."""
DIFFERENT_KEYS = Forms(
    plain=lambda difference: [f"{_MARKS[difference.change]} ".encode() + escape_bytes(difference.name)],
    json=_key_object,
    table=lambda part: [part if isinstance(part, str) else _heading(part)],
    coloured=_coloured,
)
