"""`Show` prints a key of any type: a string, or a collection that a Redis client has stored."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.files.json_collections import elements_in, id_text
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option, parse_count
from raftkv.cli.output.forms import CONTENTS
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Element, Lines, Missing, Result, Summary
from raftkv.client.values import Collection
from raftkv.machines.collections.operations import HASH, LIST, SET, SORTED_SET
from raftkv.protocol.errors import Conflict

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.collections import Contents
    from raftkv.client.values import Value

LIMIT_DEFAULT = 100


async def show(session: Session, call: Call) -> Result:
    """Return the type, length and TTL of a key, and its first elements."""
    from raftkv.client.collections import AT_ONCE_ELEMENTS

    (key,) = call.words
    if call.options.get("all") and "limit" in call.options:
        raise UsageError("Show takes --limit or --all, not both")
    limit = None if call.options.get("all") else call.options.get("limit", LIMIT_DEFAULT)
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


SHOW = Command(
    "Show",
    "print the type, length, TTL and elements of KEY",
    show,
    (Argument("KEY", completes="keys"),),
    (
        Option(
            ("--limit",),
            "at most N elements; 0 prints only the summary",
            partial(parse_count, least=0),
            "N",
            str(LIMIT_DEFAULT),
            variable=False,
        ),
        Flag(("--all",), "print all elements", variable=False),
    ),
    "Works on strings, and on the hashes, lists, sets, sorted sets and streams of Redis clients. The first line is\n"
    "TYPE<TAB>LENGTH<TAB>TTL. Each element follows on a line of its own, with tabs between its parts, and escaped as\n"
    "in Export's tsv. Exit code 4 if the key doesn't exist, and 7 if it is too large for one read and changes.",
    ("Show jobs", "Show jobs --limit 5", "Show user:1 --all -o json"),
    forms=CONTENTS,
    in_transaction=InTransaction.REFUSED,
    topic="Keys",
)
