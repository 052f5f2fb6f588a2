"""The `raftkv-kv` commands on key prefixes: Scan and Count."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Final

from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.interpreter.command_table import (
    Argument,
    Call,
    Command,
    Flag,
    InTransaction,
    Option,
    parse_bytes,
    parse_choice,
    parse_count,
)
from raftkv.cli.interpreter.denials import for_command
from raftkv.cli.interpreter.options import OUTPUT
from raftkv.cli.interpreter.words import WORDS_SHOWN, WordError, escape_bytes, show_word, show_words, unescape
from raftkv.cli.kv.key_hints import hint_at_glob, unescape_plain
from raftkv.cli.kv.options import FROM, SNAPSHOT, TO, has_bounds
from raftkv.cli.output.forms import LINES, PAIRS, Forms, json_bytes, one_line_of, printable
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Lines, Pairs, Result, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.kv import RaftKV
    from raftkv.client.txn.transaction import Transaction
    from raftkv.client.values import Value

    Pair = tuple[bytes, Value]


async def scan(session: Session, call: Call) -> Result:
    """Return the keys that begin with PREFIX, and their values, in key order."""
    prefix = call.words[0] if call.words else b""
    if call.get(NULL) and call.get(FORMAT):
        raise UsageError("Scan takes --null or --format, not both")
    if prefix == b"-0" and not call.is_literal(0):
        raise UsageError("Scan has no option -0; for `xargs -0`, use --null, or put -- before -0 if it is the prefix")
    if (after := call.get(AFTER)) is not None:
        after = _as_printed(call, after, call.get(OUTPUT) or session.settings.output)
    keys_only = call.get(KEYS_ONLY) or call.get(NULL)
    skipped = 0

    def skip(key: bytes) -> None:
        nonlocal skipped
        skipped += 1

    async def with_notes(pairs: AsyncIterator[Pair]) -> AsyncIterator[Pair]:
        is_empty = True
        async for pair in pairs:
            is_empty = False
            yield pair
        if skipped:
            advice = "`Scan --keys` lists keys of all types, and `Show KEY` prints one"
            note(f"{session.settings.program}: {call}: skipped {count(skipped, 'collection')}; {advice}")
        elif is_empty and not has_bounds(call) and after is None:  # else a bound may explain it
            hint_at_glob(session, prefix)

    async def read() -> AsyncIterator[Pair]:
        async with session.reader(call.options) as kv:
            async for pair in (txn or kv).scan(
                prefix,
                keys_only=keys_only,
                skipped=skip,
                after=after,
                limit=call.get(LIMIT),
                start=call.get(FROM),
                end=call.get(TO),
                reverse=call.get(REVERSE),
            ):
                yield pair

    txn = session.open_transaction(call.options)
    pairs = with_notes(read())
    if call.get(FORMAT):
        return Lines(_as_text(pairs, only_keys=call.get(KEYS_ONLY)))
    return Pairs((key, found.value) async for key, found in (_without_nul(pairs) if call.get(NULL) else pairs))


def _as_printed(call: Call, key: bytes, output: str) -> bytes:
    """Return the key that this call would print as `key`."""
    if call.get(FORMAT):
        try:
            return unescape(key)
        except WordError as error:
            raise UsageError(f"--after: {error}") from None
    return key if call.get(NULL) or output == "json" else unescape_plain(key)


async def _without_nul(pairs: AsyncIterator[Pair]) -> AsyncIterator[Pair]:
    """Omit the keys that contain NUL, which a reader would split into other keys. Then fail if there were any."""
    omitted, example = 0, b""
    async for key, found in pairs:
        if b"\0" in key:
            omitted, example = omitted + 1, example or key
        else:
            yield key, found
    if omitted:
        raise LocalFailure(
            f"Scan --null omitted {count(omitted, 'key')} with a NUL byte, such as {show_word(example)}; "
            "`Scan --keys -o json` lists all keys"
        )


async def _as_text(pairs: AsyncIterator[Pair], *, only_keys: bool) -> AsyncIterator[bytes]:
    """Yield the lines of `--format text`, which are those of Export."""
    from raftkv.cli.files.dialects import TEXT_HEADER, encode_text, readable, without_formula
    from raftkv.cli.kv.exporting import expiry_in_files

    yield TEXT_HEADER
    async for key, found in pairs:
        yield without_formula(readable(key)) if only_keys else encode_text(key, found.value, expiry_in_files(found))


async def count_keys(session: Session, call: Call) -> Result:
    """Return how many keys begin with PREFIX."""
    prefix = call.words[0] if call.words else b""
    number = await count_range(session, call, prefix)
    if number == 0 and not has_bounds(call):
        hint_at_glob(session, prefix)
    return Done({"count": number})


async def count_range(session: Session, call: Call, prefix: bytes) -> int:
    start, end = call.get(FROM), call.get(TO)
    txn = session.open_transaction(call.options)
    async with session.reader(call.options) as kv:
        if txn is not None:
            return await txn.count(prefix, start=start, end=end)
        with progress(str(call), None) as show:
            return await kv.count(prefix, progress=lambda number: show(number, ""), start=start, end=end)


async def sample_keys(
    reader: RaftKV | Transaction, prefix: bytes, start: bytes | None = None, end: bytes | None = None
) -> str:
    """Return the first few keys of a range as text for a confirmation."""
    pairs = reader.scan(prefix, keys_only=True, limit=WORDS_SHOWN + 1, start=start, end=end)
    return show_words([key async for key, _ in pairs])


def partial_failure(session: Session, call: Call, failure: Exception, advice: str) -> LocalFailure:
    """Return the error of a write in batches, which is safe to repeat. `advice` says how far it has come."""
    from raftkv.protocol.errors import CommitUnknown

    error = failure.__cause__ or failure  # the exit code is the cause's
    text = describe(for_command(call, error), controllers=session.settings.controllers, is_batch=True)
    if isinstance(error, CommitUnknown):  # its advice warns against a retry
        text = error.problem
    return LocalFailure(f"{call}: {text}" + (advice and f"; {advice}"), exit_code_of(error))


_KEY: Final = 0
"""The position of the key in a pair."""


KEYS = Forms(
    plain=lambda pair: [escape_bytes(pair[_KEY])],
    json=lambda pair: {"key": json_bytes(pair[_KEY])},
    table=lambda pair: [printable(pair[_KEY])],
)
"""How `Scan --keys` prints one key."""


NUL_TERMINATED_KEYS = Forms(plain=lambda pair: [pair[_KEY]], json=None, terminator=b"\0")
"""How `Scan --null` prints one key: unescaped, in all output formats."""


_PREFIX = Argument("PREFIX", required=False, completes="keys")
LIMIT = Option(("--limit",), "at most N pairs", parse_count, "N", variable=False)
FORMAT = Option(
    ("--format",),
    "text: Export's lossless text format, which leaves non-ASCII letters unescaped",
    partial(parse_choice, choices=("text",)),
    "FORM",
    variable=False,
    choices=("text",),
    forms=LINES,
)
NULL = Flag(
    ("-z", "--null"),
    "print only the keys, unescaped and NUL-terminated, for `xargs -0`",
    variable=False,
    forms=NUL_TERMINATED_KEYS,
)
KEYS_ONLY = Flag(("--keys",), "print only the keys, including those of collections", variable=False, forms=KEYS)
AFTER = Option(
    ("--after",),
    "continue after KEY, as this command prints it",
    parse_bytes,
    "KEY",
    variable=False,
    completes="keys",
)
REVERSE = Flag(("--reverse",), "in descending key order", variable=False)
RANGE_COMMANDS = (
    Command(
        "Scan",
        "print the keys that begin with PREFIX, with values",
        scan,
        (_PREFIX,),
        (LIMIT, FORMAT, NULL, KEYS_ONLY, FROM, TO, AFTER, REVERSE, SNAPSHOT),
        "Streams one KEY<TAB>VALUE line per key, in key order across all shards. Bytes outside printable ASCII are\n"
        "escaped as \\xHH; `--format text` and `-o json` are lossless. Collections are skipped, and counted on\n"
        "standard error.\n"
        "Each key is read linearizably, but the scan is consistent as a whole only with --snapshot, or in a\n"
        "transaction. There Commit fails if another client has inserted, changed or deleted a key in the range.",
        (
            "Scan user: --limit 10",
            "Scan user: --limit 10 --after user:10",
            "Scan log: --reverse --limit 20",
            "Scan --keys --from user:100 --to user:200",
            "Scan --snapshot -o json",
        ),
        forms=PAIRS,
        in_transaction=InTransaction.PART,
        topic="Ranges",
    ),
    Command(
        "Count",
        "print how many keys begin with PREFIX",
        count_keys,
        (_PREFIX,),
        (FROM, TO, SNAPSHOT),
        details="A collection is one key. The count is atomic only with --snapshot, or in a transaction.",
        examples=("Count", "Count user:", "Count user: --snapshot"),
        forms=one_line_of("{count}"),
        in_transaction=InTransaction.PART,
        topic="Ranges",
    ),
)
