"""`Show` prints a key of any type: a string, or a collection that a Redis client has stored."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.files.json_collections import elements_in, id_text
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option, parse_count
from raftkv.cli.interpreter.words import escape_exactly
from raftkv.cli.kv.expiry import ttl_text
from raftkv.cli.output.forms import (
    LINE_END,
    Forms,
    OutputLines,
    cell,
    coloured_json,
    json_bytes,
    json_score,
    pair_row,
    terminal_value_lines,
    value_lines,
)
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Lines, Missing, Result, count
from raftkv.client.collections import AT_ONCE_ELEMENTS, Contents
from raftkv.client.values import Collection, Value
from raftkv.machines.collections.operations import HASH, LIST, SET, SORTED_SET
from raftkv.protocol.errors import Conflict

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

LIMIT_DEFAULT = 100


class Summary(Struct, frozen=True):
    """What Show prints first. `length` is the number of elements, or of a string's bytes."""

    key: bytes
    type_name: str
    length: int
    ttl_s: float | None
    version: int


Element = Mapping[str, Any]
"""An element that Show prints. Its members depend on the type: index, field, value, member, score, id, fields."""


async def show(session: Session, call: Call) -> Result:
    """Return the type, length and TTL of a key, and its first elements."""
    (key,) = call.words
    if call.get(ALL) and LIMIT in call.options:
        raise UsageError("Show takes --limit or --all, not both")
    limit = None if call.get(ALL) else call.get(LIMIT, LIMIT_DEFAULT)
    client = session.collections(call.options)
    found = await client.get(key)
    if not isinstance(found, Collection):
        return Missing(key) if found is None else Lines(_string(key, found, limit))
    try:
        contents = await client.contents(key, found, AT_ONCE_ELEMENTS if limit is None else max(1, limit))
    except Conflict:
        raise _concurrent_change_error(call) from None
    return Missing(key) if contents is None else Lines(_collection(session, call, contents, limit))


async def _string(key: bytes, found: Value, limit: int | None) -> AsyncIterator[Summary | Element]:
    yield Summary(key, "string", len(found.value), found.ttl_s, found.version)
    if limit != 0:
        yield {"value": found.value}


async def _collection(
    session: Session, call: Call, contents: Contents, limit: int | None
) -> AsyncIterator[Summary | Element]:
    found, length = contents.found, contents.length
    yield Summary(call.words[0], found.type_name, length, found.ttl_s, found.version)
    wanted, shown = length if limit is None else min(length, limit), 0
    try:
        while shown < wanted:
            for element in list(elements_in(found.kind, await anext(contents.chunks)))[: wanted - shown]:
                yield _as_element(found.kind, shown, element)
                shown += 1
    except Conflict:
        raise _concurrent_change_error(call) from None
    finally:
        await contents.chunks.aclose()
    if 0 < shown < length:
        note(f"{session.settings.program}: {call}: showing {shown} of {length} elements; use --limit N or --all")


def _as_element(kind: int, index: int, element: Any) -> Element:
    if kind in (LIST, SET):
        return {"index": index, "value": element} if kind == LIST else {"member": element}
    first, second = element
    if kind in (HASH, SORTED_SET):
        return {"field": first, "value": second} if kind == HASH else {"member": first, "score": second}
    return {"id": id_text(first), "fields": [second[at : at + 2] for at in range(0, len(second), 2)]}


def _concurrent_change_error(call: Call) -> LocalFailure:
    text = "another client changed the key while it was read, so the output is incomplete; retry, or lower --limit"
    return LocalFailure(f"{call}: {text}", ExitCode.CONFLICT)


def _member_json(member: Any) -> Any:
    if isinstance(member, list):
        return [_member_json(item) for item in member]
    if isinstance(member, bytes):
        return json_bytes(member)
    return json_score(member) if isinstance(member, float) else member


def _contents_object(part: Summary | Element | Missing) -> Mapping[str, Any]:
    if isinstance(part, Missing):
        return {"key": json_bytes(part.key), "type": None}
    if isinstance(part, Summary):
        key = json_bytes(part.key)
        return {"key": key, "type": part.type_name, "length": part.length, "ttl_s": part.ttl_s, "version": part.version}
    return {name: _member_json(member) for name, member in part.items()}


def _columns(element: Element) -> list[bytes]:
    columns: list[bytes] = []
    for member in element.values():
        if isinstance(member, list):
            columns += [item for pair in member for item in pair]
        else:
            columns.append(member if isinstance(member, bytes) else str(member).removesuffix(".0").encode())
    return columns


def _contents_line(part: Summary | Element | Missing) -> OutputLines:
    if isinstance(part, Missing):
        return []
    if isinstance(part, Summary):
        return [f"{part.type_name}\t{part.length}\t{ttl_text(part.ttl_s)}"]
    return [b"\t".join(map(escape_exactly, _columns(part)))]


def _contents_rows(
    part: Summary | Element | Missing, lines_of: Callable[[bytes], Sequence[str]] = value_lines
) -> OutputLines:
    if isinstance(part, Missing):
        return []
    if isinstance(part, Summary):
        length = count(part.length, "byte" if part.type_name == "string" else "element")
        return [f"{part.type_name}, {length}, {'no TTL' if part.ttl_s is None else f'TTL {math.ceil(part.ttl_s)} s'}"]
    first, *rest = _columns(part)
    if "fields" in part:
        return [first.decode(), *(pair_row(b"  " + field, value) for field, value in part["fields"])]
    if "index" in part:
        return [f"{first.decode():>4}  {cell(rest[0], LINE_END)}"]
    if rest:
        return [pair_row(first, rest[0])]
    return lines_of(first) if "value" in part else [cell(first, LINE_END)]


CONTENTS = Forms(
    plain=_contents_line,
    json=_contents_object,
    table=_contents_rows,
    terminal=lambda part: _contents_rows(part, terminal_value_lines),
    coloured=coloured_json,
)
"""How Show prints the summary of a key, and then each element."""


LIMIT = Option(
    ("--limit",),
    "at most N elements; 0 prints only the summary",
    partial(parse_count, least=0),
    "N",
    str(LIMIT_DEFAULT),
    variable=False,
)
ALL = Flag(("--all",), "print all elements", variable=False)
SHOW = Command(
    "Show",
    "print the type, length, TTL and elements of KEY",
    show,
    (Argument("KEY", completes="keys"),),
    (LIMIT, ALL),
    "Works on strings, and on the hashes, lists, sets, sorted sets and streams of Redis clients. The first line is\n"
    "TYPE<TAB>LENGTH<TAB>TTL. Each element follows on a line of its own, with tabs between its parts, and escaped as\n"
    "in Export's tsv. Exit code 4 if the key doesn't exist, and 7 if it is too large for one read and changes.",
    ("Show jobs", "Show jobs --limit 5", "Show user:1 --all -o json"),
    forms=CONTENTS,
    in_transaction=InTransaction.REFUSED,
    topic="Keys",
)
