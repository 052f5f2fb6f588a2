"""`Ls` lists the names one level below a prefix."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import TYPE_CHECKING

from raftkv.cli.interpreter.command_table import Argument, Call, Command, Option, parse_bytes
from raftkv.cli.interpreter.words import escape_bytes
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.output.forms import Forms, json_bytes, printable
from raftkv.cli.output.results import Lines, Result
from raftkv.client.ranges.names import Name, delimiters_of
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def ls(session: Session, call: Call) -> Result:
    """Return the names one level below PREFIX."""
    prefix = call.words[0] if call.words else b""

    async def names() -> AsyncIterator[Name]:
        is_empty = True
        async with aclosing(session.kv(call.options)._names(prefix, call.get(DELIMITER))) as batches:
            async for batch in batches:
                is_empty = False
                for name in batch:
                    yield name
        if is_empty:
            hint_at_glob(session, prefix)

    return Lines(names())


def _parse_delimiter(text: str) -> bytes:
    try:
        return delimiters_of(parse_bytes(text))[0]
    except RaftKVError as error:
        raise ValueError(str(error)) from None


class _PrefixLine(str):
    """A name with keys below it."""


_NAMES = Forms(
    plain=lambda each: [escape_bytes(each.name)],
    json=lambda each: {"name": json_bytes(each.name), "is_prefix": each.is_prefix},
    table=lambda each: [(_PrefixLine if each.is_prefix else str)(printable(each.name))],
    coloured=lambda line: f"\x1b[1;34m{line}\x1b[0m" if isinstance(line, _PrefixLine) else line,
)


DELIMITER = Option(("--delimiter",), "the text that ends a name", _parse_delimiter, "D", "both / and :", variable=False)
LS = Command(
    "Ls",
    "list the names one level below PREFIX",
    ls,
    (Argument("PREFIX", required=False, completes="keys"),),
    (DELIMITER,),
    "Prints one full name per line, in byte order and escaped as by Scan. A name is a key of any type, cut after\n"
    "the first delimiter that follows PREFIX. A name costs at most one seek in each shard, however many keys are\n"
    "below it. The listing is not atomic. In a transaction, use `Scan --keys` instead.",
    ("Ls", "Ls user:", "Ls com.example. --delimiter ."),
    forms=_NAMES,
    topic="Ranges",
)
