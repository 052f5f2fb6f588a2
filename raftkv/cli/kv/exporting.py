"""`Export` prints key-value pairs in a format that Import reads, or writes them to a directory.

By default it reads a snapshot, and writes `jsonl` between a header and an end record, which only a complete export
gets. `Scan --format text` shares its text format.
"""

from __future__ import annotations

import asyncio
import math
import os
import shlex
import stat
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, ExitStack, aclosing, closing, suppress
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, TextIO

from msgspec.structs import replace

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.files.dialects import TEXT_HEADER, encode_text, encode_tsv
from raftkv.cli.files.directories import DirectoryWriter
from raftkv.cli.files.documents import DOCUMENT_BYTES_MAX
from raftkv.cli.files.env import encode_env
from raftkv.cli.files.framing import encode_export_end, encode_export_header
from raftkv.cli.files.json_collections import encode_collection
from raftkv.cli.files.json_pairs import encode_jsonl
from raftkv.cli.files.records import Unwritable
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option, parse_choice
from raftkv.cli.interpreter.words import escape_exactly, show_word, unescape
from raftkv.cli.kv.options import SNAPSHOT
from raftkv.cli.output.forms import LINES, OK
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Lines, Result, count
from raftkv.client.collections import AT_ONCE_ELEMENTS, CHUNK_ELEMENTS, Collections
from raftkv.client.tasks import ReadAhead, gather_ordered
from raftkv.client.values import Collection, Value
from raftkv.protocol.errors import Conflict, Denied, NotAuthenticated, RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.kv import RaftKV
    from raftkv.client.ranges.groups import Pair

ENCODERS = {"tsv": encode_tsv, "text": encode_text, "jsonl": encode_jsonl, "env": encode_env}
DIRECTORY = "a directory"
"""Takes the place of a format's name."""
_RELATIVE = ("env", DIRECTORY)
"""These formats omit PREFIX from their keys."""
Encode = Callable[[bytes, bytes, int | None], bytes]
Expiry = Callable[[Value], int | None]
_WITH_TTLS = ("text", "jsonl")
KEYS_IN_FLIGHT = 16
"""The collections among this many consecutive keys are read concurrently."""
ATTEMPTS_MAX = 5
PAUSE_S = 0.1
SPOOLED_BYTES_MAX = 1 << 20


async def export(session: Session, call: Call) -> Result:
    """Return the pairs whose keys begin with PREFIX, as lines that Import reads."""
    prefix = call.words[0] if call.words else b""
    if call.get(SNAPSHOT) and call.get(NO_SNAPSHOT):
        raise UsageError("Export takes --snapshot or --no-snapshot, not both")
    if (path := call.get(TO_DIRECTORY)) is not None:
        return await _to_directory(session, call, prefix, path)
    session.kv(call.options)  # a missing cluster is reported before the header is printed
    form = call.get(FORMAT)
    lines = _from_reader(session, call, prefix, form, ENCODERS[form]) if form else _framed(session, call, prefix)
    return Lines(lines, reads_snapshot=not call.get(NO_SNAPSHOT))


async def _framed(session: Session, call: Call, prefix: bytes) -> AsyncIterator[bytes]:
    """The header comes before any request, so that an export that fails at once doesn't look like an empty file."""
    yield encode_export_header(call.get(AFTER))
    number = 0
    async with aclosing(_from_reader(session, call, prefix, "jsonl", encode_jsonl)) as parts:
        async for lines in parts:
            number += lines.count(b"\n") + 1
            yield lines
    yield encode_export_end(number)


async def _to_directory(session: Session, call: Call, prefix: bytes, path: Path) -> Done:
    if FORMAT in call.options:
        raise UsageError("Export takes --format or --directory, not both")
    shown = show_word(os.fsencode(path))
    try:
        with closing(DirectoryWriter(path)) as writer:
            async for _ in _from_reader(session, call, prefix, DIRECTORY, writer.add):
                pass
            writer.finish()
    except OSError as error:
        raise LocalFailure(f"{call}: can't export to {shown}: {error.strerror}") from None
    note(f"{session.settings.program}: {call}: {count(writer.files, 'file')} written to {shown}")
    return Done({"pairs": writer.files})


async def _from_reader(
    session: Session, call: Call, prefix: bytes, form: str, encode: Encode
) -> AsyncGenerator[bytes, None]:
    async with AsyncExitStack() as stack:
        reader = session.reader(call.options.with_value(SNAPSHOT, not call.get(NO_SNAPSHOT)))
        try:
            kv = await stack.enter_async_context(reader)
        except (Denied, NotAuthenticated):
            raise
        except RaftKVError as error:
            text = describe(error, controllers=session.settings.controllers).removeprefix("snapshot: ")
            advice = "--no-snapshot exports without one, but may show half of a transaction"
            raise LocalFailure(f"{call}: can't take a snapshot: {text}; {advice}", exit_code_of(error)) from None
        async for line in await stack.enter_async_context(aclosing(_exported(session, call, kv, prefix, form, encode))):
            yield line


async def _exported(
    session: Session, call: Call, kv: RaftKV, prefix: bytes, form: str, encode: Encode
) -> AsyncGenerator[bytes, None]:
    omitted = prefix if form in _RELATIVE else b""
    outcome = "nothing was written" if form == DIRECTORY else "the output is incomplete"
    last = call.get(AFTER)
    number = size_bytes = skipped = refused = 0
    skips = call.get(SKIP_COLLECTIONS)
    expiry = _no_expiry if call.get(DROP_TTLS) else expiry_in_files
    size_bytes_max = DOCUMENT_BYTES_MAX if form == "env" else math.inf
    if form == "text":
        yield TEXT_HEADER
    with (
        progress(str(call), None, counted=False, wanted=form == DIRECTORY or _is_file(sys.stdout)) as show,
        session.on_interrupt(lambda: _resume_advice(call, last)),
    ):
        try:
            client = session.collections(call.options, kv)
            async with aclosing(client.scan(prefix, after=last)) as pages, aclosing(ReadAhead(pages)) as ahead:
                async for pairs, spool in _read(client, ahead, expiry, spools=form == "jsonl" and not skips):
                    lines: list[bytes] = []
                    done, failure = last, None
                    if form == DIRECTORY:  # `encode` writes the files
                        await ahead.settle()
                    try:
                        for key, found in pairs:
                            if type(found) is not Collection:
                                expires_ms = None if type(found) is Value else expiry(found)
                                if expires_ms is not None and form not in _WITH_TTLS:
                                    raise LocalFailure(
                                        f"{call}: key {show_word(key)} has a TTL, which {form} can't store, so "
                                        f"{outcome}; use --format jsonl, or --drop-ttls to export it as a permanent key"
                                    )
                                try:
                                    line = encode(key.removeprefix(omitted), found.value, expires_ms)
                                except Unwritable as error:
                                    _skip(session, call, key, error, form, outcome)
                                    refused += 1
                                    continue
                                size_bytes += len(line) + 1
                                if size_bytes > size_bytes_max:
                                    raise LocalFailure(
                                        f"{call}: env files are limited to {DOCUMENT_BYTES_MAX >> 20} MiB, so "
                                        f"{outcome}; use --format jsonl, or a longer PREFIX"
                                    )
                                lines.append(line)
                            elif skips:
                                skipped += 1
                            elif spool is None:
                                raise LocalFailure(
                                    f"{call}: key {show_word(key)} holds a {found.type_name}, which {form} can't "
                                    f"store, so {outcome}; use --format jsonl, or --skip-collections to export only "
                                    "strings"
                                )
                            done = key
                    except LocalFailure as error:
                        failure = error
                    await ahead.settle()
                    if lines:
                        yield b"\n".join(lines)
                    for line in spool or ():
                        size_bytes += len(line)
                        yield line[:-1]
                    if failure is not None:
                        raise failure
                    last, number = done, number + len(pairs)
                    show(size_bytes, f"{count(number, 'pair')}, {size_bytes / 1e6:.1f} MB")
        except Conflict as error:
            raise LocalFailure(
                f"{call}: key {show_word(error.keys[0])} is too large for one read, and changed during each of "
                f"{ATTEMPTS_MAX} attempts; pause its writers, or omit --no-snapshot; {_resume_advice(call, last)}",
                ExitCode.CONFLICT,
            ) from None
        except RaftKVError as error:
            text = describe(error, controllers=session.settings.controllers)
            raise LocalFailure(f"{call}: {text}; {_resume_advice(call, last)}", exit_code_of(error)) from None
        except OSError as error:
            if form == DIRECTORY:
                raise
            problem = f"can't buffer a collection: {error.strerror}; set TMPDIR"
            raise LocalFailure(f"{call}: {problem}; {_resume_advice(call, last)}") from None
    if skipped:
        note(f"{session.settings.program}: {call}: skipped {count(skipped, 'collection')}")
    if refused:
        note(f"{session.settings.program}: {call}: skipped {count(refused, 'key')} that {form} can't store")


def _skip(session: Session, call: Call, key: bytes, error: Unwritable, form: str, outcome: str) -> None:
    """Report a key that the format can't represent. Raises LocalFailure unless the user has asked to skip it."""
    prefix = call.words[0] if call.words else b""
    problem = f"{call}: can't export key {show_word(key)} to {form}: {error}"
    if not call.get(SKIP_REFUSED):
        lacks_slash = key.startswith(prefix + b"/") and prefix[-1:] not in (b"", b"/")
        advice = "--format jsonl can store any key, and --skip-refused skips such keys"
        raise LocalFailure(f"{problem}; {outcome}; {'end PREFIX with /' if lacks_slash else advice}")
    note(f"{session.settings.program}: {problem}; skipped")


async def _read(
    client: Collections, pages: ReadAhead[list[Pair]], expiry: Expiry, *, spools: bool
) -> AsyncIterator[tuple[list[Pair], IO[bytes] | None]]:
    """Yield consecutive pairs. If it `spools`, each collection comes alone, with a file that has its lines."""
    while (page := await pages.next()) is not None:
        if not spools or not any(type(found) is Collection for _, found in page):
            yield page, None
            continue
        from tempfile import SpooledTemporaryFile

        for at in range(0, len(page), KEYS_IN_FLIGHT):
            pairs = dict(page[at : at + KEYS_IN_FLIGHT])
            wanted = [key for key in pairs if type(pairs[key]) is Collection]
            with ExitStack() as stack:
                files = {key: stack.enter_context(SpooledTemporaryFile(SPOOLED_BYTES_MAX)) for key in wanted}
                reads = (_spool(client, key, pairs[key], expiry, files[key]) for key in wanted)
                failures = dict(zip(wanted, await gather_ordered(reads, KEYS_IN_FLIGHT), strict=True))
                for key, found in pairs.items():
                    if failures.get(key):
                        raise Conflict([key])
                    yield [(key, found)], files.get(key)


async def _spool(client: Collections, key: bytes, found: Value | None, expiry: Expiry, spool: IO[bytes]) -> bool:
    """Write the lines of one version of a key to `spool`, and rewind it. Return True if the key kept changing.

    The lines are buffered because printed ones could not be taken back for the next attempt.
    """
    for attempt in range(ATTEMPTS_MAX):
        if attempt:
            await asyncio.sleep(PAUSE_S * (attempt - 1))
            found = await client.get(key)
        with suppress(Conflict):
            if isinstance(found, Collection):
                contents = await client.contents(key, found, AT_ONCE_ELEMENTS if attempt else CHUNK_ELEMENTS)
                if contents is not None:
                    async for line in encode_collection(key, contents, expiry(contents.found)):
                        spool.write(line + b"\n")
            elif found is not None:
                spool.write(encode_jsonl(key, found.value, expiry(found)) + b"\n")
            spool.seek(0)
            return False
        spool.seek(0)
        spool.truncate()
    return True


def expiry_in_files(found: Value) -> int | None:
    """Return a value's expiry as export files store it: Unix time in ms, by this machine's clock."""
    return None if found.ttl_s is None else round((getattr(found, "_read_s", time.time()) + found.ttl_s) * 1000)


def _no_expiry(found: Value) -> None:
    return None


def _is_file(stream: TextIO | None) -> bool:
    """Return whether the output goes to a regular file, so that Export may show a progress bar.

    A pipe may lead to a pager, whose screen the bar would corrupt.
    """
    try:
        return stream is not None and stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    except (OSError, ValueError):
        return False


def _resume_advice(call: Call, last: bytes | None) -> str:
    if TO_DIRECTORY in call.options:
        return "nothing was written: start again"
    if not call.get(NO_SNAPSHOT):
        return "the output is incomplete: start again; only an export with --no-snapshot can be resumed"
    if last is None:
        return "no key was read: start again"
    after = shlex.quote(escape_exactly(last).decode("ascii").replace("'", "\\x27"))
    return f"to resume, run the same command with --after {after} and append its output (>>)"


def parse_key(text: str) -> bytes:
    return unescape(text.encode("utf-8", "surrogateescape"))


def _parse_directory(text: str) -> Path:
    if not text or "\0" in text:
        raise ValueError("expected the path of a new or empty directory")
    return Path(text)


FORMAT = Option(
    ("--format",),
    "write plain tsv, text, jsonl or env, without the header and the end record",
    partial(parse_choice, choices=tuple(ENCODERS)),
    "FORM",
    variable=False,
    choices=tuple(ENCODERS),
)
TO_DIRECTORY = Option(
    ("--directory",),
    "write one file per key into DIR, which must be new or empty",
    _parse_directory,
    "DIR",
    variable=False,
    forms=OK,
)
AFTER = Option(
    ("--after",),
    "export only keys after KEY, which uses tsv escapes",
    parse_key,
    "KEY",
    variable=False,
    completes="keys",
)
SKIP_COLLECTIONS = Flag(
    ("--skip-collections",), "export only strings, and report how many keys were skipped", variable=False
)
SKIP_REFUSED = Flag(
    ("--skip-refused",), "list and skip the keys that env or --directory can't represent", variable=False
)
DROP_TTLS = Flag(("--drop-ttls",), "export keys that have a TTL as permanent keys", variable=False)
NO_SNAPSHOT = Flag(
    ("--no-snapshot",),
    "read each key at its own time; this can be resumed, but may show half of a transaction",
    variable=False,
)
EXPORT = Command(
    "Export",
    "print keys and values in a format that Import reads",
    export,
    (Argument("PREFIX", required=False, completes="keys"),),
    (
        FORMAT,
        TO_DIRECTORY,
        AFTER,
        SKIP_COLLECTIONS,
        SKIP_REFUSED,
        DROP_TTLS,
        NO_SNAPSHOT,
        replace(SNAPSHOT, help="read from a consistent snapshot, which is the default"),
    ),
    "Without --format, Export keeps every key with its type and TTL. It prints jsonl between a header and an end\n"
    "record, by which Import detects a truncated export. tsv, text and jsonl are lossless for binary data:\n"
    "tsv is KEY<TAB>VALUE in ASCII, with the escapes \\\\ \\n \\r \\t \\0 \\xHH for other bytes.\n"
    "text is like tsv, but leaves non-ASCII letters unescaped and includes expiry times.\n"
    "Both also escape what a spreadsheet would take for a formula, such as the = of =1+1.\n"
    'jsonl is {"key": …, "value": …}, with {"b64": "…"} for non-UTF-8 data, and includes expiry times.\n'
    "env is NAME=VALUE, quoted for sh. env and --directory omit PREFIX, and fail at a key that they can't represent.\n"
    "Only jsonl can store hashes, lists, sets, sorted sets and streams; the other formats fail at such a key.\n"
    "tsv, env and --directory also fail at a key with a TTL, unless you pass --drop-ttls.\n"
    "Output is streamed in key order, from a snapshot. With several groups, a snapshot needs coordinators.\n"
    "From a shell: raftkv-kv export > all.jsonl",
    ("Export", "Export user: --format text", "Export --no-snapshot --after user:4711", "Export app/ --directory conf"),
    forms=LINES,
    in_transaction=InTransaction.REFUSED,
    topic="Files",
)
