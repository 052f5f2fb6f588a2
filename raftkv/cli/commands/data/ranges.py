"""The `raftkv-kv` commands on key prefixes: Scan, Count and `Delete --prefix`."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.cli.command_table import (
    Argument,
    Call,
    Command,
    InTransaction,
    Option,
    parse_bytes,
    parse_choice,
    parse_count,
)
from raftkv.cli.commands.data.exporting import SNAPSHOT, expiry_in_files
from raftkv.cli.commands.data.key_hints import hint_at_escapes, unescape_plain
from raftkv.cli.commands.data.undo.deletions import preview_undo, with_undo_hint
from raftkv.cli.commands.progress import progress
from raftkv.cli.denials import for_command
from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.files.dialects import TEXT_HEADER, encode_text, readable
from raftkv.cli.output.forms import KEYS, LINES, NUL_TERMINATED_KEYS, PAIRS, one_line_of
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Lines, Pairs, Previewed, Result, count
from raftkv.cli.words import WORDS_SHOWN, WordError, show_word, show_words, unescape

if TYPE_CHECKING:
    from raftkv.cli.session import Session
    from raftkv.client.kv import RaftKV
    from raftkv.client.transactions import Transaction
    from raftkv.client.values import Value

    Pair = tuple[bytes, Value]


async def scan(session: Session, call: Call) -> Result:
    """Return the keys that begin with PREFIX, and their values, in key order."""
    prefix = call.words[0] if call.words else b""
    option = call.options.get
    if option("null") and option("format"):
        raise UsageError("Scan takes --null or --format, not both")
    bounds = {"limit": option("limit"), **_bounds(call), **_given(call, reverse="reverse")}
    if "after" in call.options:
        bounds["after"] = _as_printed(call, call.options["after"], option("output") or session.settings.output)
    keys_only = bool(option("keys") or option("null"))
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
        elif is_empty and prefix == b"-0":
            note(f"{session.settings.program}: -0 was taken as the prefix; for `xargs -0`, use --null")
        elif is_empty and call.options.keys().isdisjoint(("from", "to", "after")):  # else a bound may explain it
            hint_at_glob(session, prefix)

    async def read() -> AsyncIterator[Pair]:
        async with session.reader(call.options) as kv:
            async for pair in (txn or kv).scan(prefix, keys_only=keys_only, skipped=skip, **bounds):
                yield pair

    txn = session.open_transaction(call.options)
    pairs = with_notes(read())
    if call.options.get("format"):
        return Lines(_as_text(pairs, only_keys=call.options.get("keys", False)))
    return Pairs((key, found.value) async for key, found in (_without_nul(pairs) if option("null") else pairs))


def _as_printed(call: Call, key: bytes, output: str) -> bytes:
    """Return the key that this call would print as `key`."""
    if call.options.get("format"):
        try:
            return unescape(key)
        except WordError as error:
            raise UsageError(f"--after: {error}") from None
    return key if call.options.get("null") or output == "json" else unescape_plain(key)


def _given(call: Call, **names: str) -> dict[str, Any]:
    """Return the options that the call has, as keyword arguments. `names` has the option for each argument."""
    return {argument: call.options[name] for argument, name in names.items() if name in call.options}


def _bounds(call: Call) -> dict[str, Any]:
    return _given(call, start="from", end="to")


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


def hint_at_glob(session: Session, prefix: bytes, *, suggest: bool = True) -> None:
    """Explain on standard error why `prefix` matched no key, if it looks like a glob pattern or escaped.

    Delete must not `suggest` the part before the wildcard: it may match more keys than the pattern was meant to.
    """
    hint_at_escapes(session.settings.program, prefix)
    wildcard = re.search(rb"[*?\[]", prefix)
    if wildcard is None:
        return
    stem = prefix[: wildcard.start()]
    advice = f"; try {show_word(stem)}" if stem else "; omit it to match all keys"
    hint = f"{show_word(prefix)} is a literal prefix, not a glob pattern{advice if suggest else ''}"
    note(f"{session.settings.program}: {hint}")


async def _as_text(pairs: AsyncIterator[Pair], *, only_keys: bool) -> AsyncIterator[bytes]:
    """Yield the lines of `--format text`, which are those of Export."""
    yield TEXT_HEADER
    async for key, found in pairs:
        yield readable(key) if only_keys else encode_text(key, found.value, expiry_in_files(found))


async def count_keys(session: Session, call: Call) -> Result:
    """Return how many keys begin with PREFIX."""
    prefix = call.words[0] if call.words else b""
    number = await _count(session, call, prefix)
    if number == 0 and not _bounds(call):
        hint_at_glob(session, prefix)
    return Done({"count": number})


async def _count(session: Session, call: Call, prefix: bytes) -> int:
    txn = session.open_transaction(call.options)
    async with session.reader(call.options) as kv:
        if txn is not None:
            return await txn.count(prefix, **_bounds(call))
        with progress(str(call), None) as show:
            return await kv.count(prefix, progress=lambda number: show(number, ""), **_bounds(call))


async def sample_keys(reader: RaftKV | Transaction, prefix: bytes, **bounds: Any) -> str:
    """Return the first few keys of a range as text for a confirmation."""
    return show_words([key async for key, _ in reader.scan(prefix, keys_only=True, limit=WORDS_SHOWN + 1, **bounds)])


async def preview_prefix_deletion(session: Session, call: Call) -> Result:
    """Tell the user how many and which keys `Delete --prefix` would delete, before it is confirmed.

    If there are none, return the final result. The deletion must not run then: it would find keys created since.
    """
    prefix = _prefix_to_delete(call)
    number = await _count(session, call, prefix)
    keys = (
        f"{count(number, 'key')} begin{'s' if number == 1 else ''} with {show_word(prefix)}"
        if prefix
        else (f"there {'is' if number == 1 else 'are'} {count(number, 'key')} in total")
    )
    reader = session.open_transaction(call.options) or session.kv(call.options)
    sample = f": {await sample_keys(reader, prefix, **_bounds(call))}" if number else ""
    note(f"{session.settings.program}: {keys}{' (within the bounds)' if _bounds(call) else ''}{sample}")
    if number == 0:
        hint_at_glob(session, prefix, suggest=False)
        return Done({"deleted": 0})
    return Previewed(await preview_undo(session, call, prefix))


async def delete_prefix(session: Session, call: Call) -> Result:
    """Delete all keys that begin with --prefix, in batches. Return how many there were."""
    prefix = _prefix_to_delete(call)
    txn = session.open_transaction(call.options)
    if txn is not None:
        return Done({"deleted": await txn.delete_prefix(prefix, **_bounds(call))})
    return await with_undo_hint(session, call, prefix, partial(_delete_in_batches, session, call, prefix))


async def _delete_in_batches(session: Session, call: Call, prefix: bytes) -> Done:
    from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError

    client, deleted = session.kv(call.options), 0

    def resume_advice() -> str:
        return f"at least {count(deleted, 'key')} deleted; run the same command again to delete the rest"

    with progress(str(call), None) as show:

        def note_deleted(number: int) -> None:
            nonlocal deleted
            deleted = number
            show(number, "")

        try:
            deleted = await client.delete_prefix(prefix, progress=note_deleted, **_bounds(call))
        except asyncio.CancelledError:
            session.interrupt_advice = resume_advice()
            raise
        except RaftKVError as failure:
            is_refused = isinstance(failure, Denied | NotAuthenticated) and not deleted
            raise partial_failure(session, call, failure, "" if is_refused else resume_advice()) from None
    if deleted == 0:
        hint_at_glob(session, prefix, suggest=False)
    return Done({"deleted": deleted})


def partial_failure(session: Session, call: Call, failure: Exception, advice: str) -> LocalFailure:
    """Return the error of a write in batches, which is safe to repeat. `advice` says how far it has come."""
    from raftkv.protocol.errors import CommitUnknown

    error = failure.__cause__ or failure  # the exit code is the cause's
    text = describe(for_command(call, error), controllers=session.settings.controllers)
    if isinstance(error, CommitUnknown):  # its advice warns against a retry
        text = error.problem
    text = text.replace("; nothing was written", "")  # true only of one batch
    return LocalFailure(f"{call}: {text}" + (advice and f"; {advice}"), exit_code_of(error))


def _prefix_to_delete(call: Call) -> bytes:
    """Return the prefix of a Delete with --prefix or --all. Raise UsageError if it also selects keys otherwise."""
    if "all" in call.options and (call.words or call.options.keys() & {"prefix", "from", "to", "if_version"}):
        raise UsageError("Delete --all deletes all keys, so it takes no KEY, --prefix, --from, --to or --if-version")
    if call.words:
        raise UsageError("Delete takes keys or --prefix, not both")
    if "if_version" in call.options:
        raise UsageError("Delete takes --if-version or --prefix, not both")
    return bytes(call.options.get("prefix", b""))


_PREFIX = Argument("PREFIX", required=False, completes="keys")
_BOUNDS = (
    Option(
        ("--from",),
        "start of the key range (inclusive)",
        parse_bytes,
        "KEY",
        variable=False,
        if_empty="starts at the first key; the explicit form is to omit it",
    ),
    Option(
        ("--to",),
        "end of the key range (exclusive)",
        parse_bytes,
        "KEY",
        variable=False,
        if_empty="selects no key; omit it for a range without an end",
    ),
)

PREFIX_OPTIONS = (
    Option(
        ("--prefix",),
        "delete all keys that begin with P; reports their number and prompts on a terminal, otherwise requires --yes",
        parse_bytes,
        "P",
        variable=False,
        completes="keys",
        danger="these keys will be permanently deleted",
        preview=preview_prefix_deletion,
    ),
    Option(
        ("--all",),
        "delete all keys, in all Redis databases, even if the cluster is protected; prompts like --prefix",
        variable=False,
        danger="all keys will be permanently deleted",
        preview=preview_prefix_deletion,
    ),
    Option(("--yes",), "skip the confirmation prompt of --prefix and --all", variable=False),
    *_BOUNDS,
)

RANGE_COMMANDS = (
    Command(
        "Scan",
        "print the keys that begin with PREFIX, with values",
        scan,
        (_PREFIX,),
        (
            Option(("--limit",), "at most N pairs", parse_count, "N", variable=False),
            Option(
                ("--format",),
                "text: Export's lossless text format, which leaves non-ASCII letters unescaped",
                partial(parse_choice, choices=("text",)),
                "FORM",
                variable=False,
                choices=("text",),
                forms=LINES,
            ),
            Option(
                ("-z", "--null"),
                "print only the keys, unescaped and NUL-terminated, for `xargs -0`",
                variable=False,
                forms=NUL_TERMINATED_KEYS,
            ),
            Option(("--keys",), "print only the keys, including those of collections", variable=False, forms=KEYS),
            *_BOUNDS,
            Option(("--after",), "continue after KEY, as this command prints it", parse_bytes, "KEY", variable=False),
            Option(("--reverse",), "in descending key order", variable=False),
            SNAPSHOT,
        ),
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
        (*_BOUNDS, SNAPSHOT),
        details="A collection is one key. The count is atomic only with --snapshot, or in a transaction.",
        examples=("Count", "Count user:", "Count user: --snapshot"),
        forms=one_line_of("{count}"),
        in_transaction=InTransaction.PART,
        topic="Ranges",
    ),
)
