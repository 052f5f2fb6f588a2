"""`Import` bulk-loads key-value pairs from a file.

Nothing is stored until the start of the file has been parsed successfully. An import stops at the first line that can't
be read or written, and reports how many leading lines are stored. The user can resume after those lines, or start over,
since each line just stores its value again; the lines of a collection count as stored only together. Every skipped
record is reported with its line number.
"""

from __future__ import annotations

import asyncio
import os
import stat
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import TYPE_CHECKING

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
from raftkv.cli.commands.data.bulk_writes import BulkWrites
from raftkv.cli.commands.progress import Show, progress
from raftkv.cli.denials import for_command
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.files.encodings import check_encoding
from raftkv.cli.files.json_collections import summary_of
from raftkv.cli.files.pair_file import PairFile
from raftkv.cli.files.recognition import FORMATS, Stated
from raftkv.cli.files.records import Misread, Record, Unreadable
from raftkv.cli.files.remarks import Remarks
from raftkv.cli.files.tables import SEPARATORS
from raftkv.cli.output.forms import PAIRS
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Pairs, Result, count
from raftkv.cli.words import show_word

if TYPE_CHECKING:
    from raftkv.cli.session import Session

DRY_RUN_PAIRS = 10
"""--dry-run prints this many pairs."""
STDIN = 0
PATH_MAX = 4096
PAUSE_S = 0.01
"""If the input stalls for this long, the buffered records are sent without waiting for more."""
NEEDS_UPGRADE = "collections need cluster version (level) 2: run `raftkv-ctl Upgrade` first"


class Unsupported(Unreadable):
    """A line has a collection, which the cluster version doesn't allow."""


class Import:
    """Stores the pairs of one file. `writes` tracks the stored records, and `remarks` the skipped ones."""

    def __init__(
        self, file: PairFile, writes: BulkWrites, remarks: Remarks, from_line: int, show: Show, prefix: bytes = b""
    ) -> None:
        self.writes = writes
        self.remarks = remarks
        self.has_begun = False
        self._file = file
        self._from_line = from_line
        self._show = show
        self._prefix = prefix

    async def run(self) -> None:
        """Store the pairs of the file, which is open.

        Raises Unreadable for a malformed line, the SDK's error for the first line that can't be written, OSError
        if the file can't be read, UsageError if the file ends before the line of --from-line, and Unsupported.
        """
        try:
            while (records := await self._next_records()) is not None:
                for record in _to_store(records, self.remarks, self._prefix):
                    if record.part is not None and not await self.writes.collections.are_supported():
                        raise Unsupported(NEEDS_UPGRADE, record.line)
                    self.has_begun = True
                    await self.writes.add(record, record.key, record.size_bytes)
                self.writes.settle()
                if self.writes.last is not None:
                    self._show(self._file.position_of(self.writes.last), count(self.pairs, "pair"))
            await self.writes.finish()
            if self._file.line < self._from_line - 1:
                raise UsageError(f"--from-line {self._from_line}: the file has only {count(self._file.line, 'line')}")
        except Unreadable:
            await self.writes.finish()  # the earlier lines; their error, if any, takes precedence
            raise
        finally:
            await self.writes.cancel()

    @property
    def pairs(self) -> int:
        """How many pairs this run has stored."""
        return self.writes.new + self.writes.replaced

    async def _next_records(self) -> Iterator[Record] | None:
        """Wait until more of the file can be read, and return its records; None at the end.

        Also raises the error of a write that fails meanwhile.
        """
        reading = asyncio.get_running_loop().create_task(self._file.more())
        try:
            await asyncio.wait([reading], timeout=PAUSE_S)
            while not reading.done():
                self.writes.send()
                self.writes.settle()
                first = self.writes.first_waiting
                await asyncio.wait([reading, *([first] if first else [])], return_when=asyncio.FIRST_COMPLETED)
            return reading.result()
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)


def _to_store(records: Iterator[Record], remarks: Remarks, prefix: bytes) -> Iterator[Record]:
    """Yield the records that are not skipped, with `prefix` before their keys."""
    for record in filter(remarks.admit, records):
        yield record._replace(key=prefix + record.key, size_bytes=len(prefix) + record.size_bytes) if prefix else record


async def import_file(session: Session, call: Call) -> Result:
    """Store the pairs in a file, or in standard input, and return how many there were."""
    if call.options.get("dry_run"):
        return Pairs(_first_pairs(session, call))
    client = session.kv(call.options)
    from_line = call.options.get("from_line", 1)
    async with _opened(session, call) as (file, remarks):
        with progress(str(call), file.size_bytes, counted=False) as show:
            writes = BulkWrites(client, session.collections(call.options), await client.shard_count(), from_line - 1)
            run = Import(file, writes, remarks, from_line, show, call.options.get("prefix", b""))
            try:
                await run.run()
            except asyncio.CancelledError:
                session.interrupt_advice = _resume_advice(run)
                raise
            except UsageError:
                raise
            except Exception as error:
                raise _failure(session, call, run, error) from None
    note(f"{session.settings.program}: {call}: {_summary(run)}")
    return Done({"pairs": run.pairs, "lines": writes.lines, "new": writes.new, "replaced": writes.replaced})


async def _first_pairs(session: Session, call: Call) -> AsyncIterator[tuple[bytes, bytes]]:
    """Yield the first pairs of the file, and read all others. Then report their number."""
    number = 0
    async with _opened(session, call) as (file, remarks):
        try:
            while (records := await file.more()) is not None:
                for record in _to_store(records, remarks, call.options.get("prefix", b"")):
                    assert record.value is not None
                    number += not record.is_continuation
                    if number <= DRY_RUN_PAIRS and not record.is_continuation:
                        yield record.key, record.value if record.part is None else summary_of(record.part).encode()
        except (Unreadable, OSError) as error:
            raise _unreadable(call, error, f"there are {count(number, 'pair')} before it") from None
    note(f"{session.settings.program}: {call}: {count(number, 'pair')}; nothing was stored")


@asynccontextmanager
async def _opened(session: Session, call: Call) -> AsyncIterator[tuple[PairFile, Remarks]]:
    """Open the file, and tell the user how it is read. Raises LocalFailure if it is refused."""

    def tell(text: str) -> None:
        note(f"{session.settings.program}: {call}: {text}")

    descriptor = _open(session, call.words[0])
    try:
        with closing(PairFile(descriptor, _stated(call), call.options.get("from_line", 1))) as file:
            try:
                await file.open()
            except (Unreadable, OSError) as error:
                raise _unreadable(call, error, "nothing was stored") from None
            tell(file.how)
            is_id = call.options.get("key", "") not in ("", "key")  # the "key" of an export may be empty
            with closing(Remarks(tell, skips_blank_keys=is_id)) as remarks:
                yield file, remarks
    finally:
        if descriptor != STDIN:
            os.close(descriptor)


def _stated(call: Call) -> Stated:
    """Return the file's format as far as the options specify it."""
    options = call.options
    if options.get("header") and options.get("no_header"):
        raise UsageError("Import takes --header or --no-header, not both")
    header = True if options.get("header") else False if options.get("no_header") else None
    names = options.get("key", ""), options.get("value", "")
    whole_record = bool(options.get("record"))
    if whole_record and "value" in options:
        raise UsageError("Import takes --value or --record, not both")
    if whole_record and not options.get("key"):
        raise UsageError("Import --record needs --key NAME: the column or JSON member that holds the keys")
    strips_spaces = options["spaces"] == "strip" if "spaces" in options else None
    return Stated(
        options.get("format"),
        options.get("encoding"),
        options.get("separator"),
        *names,
        header,
        strips_spaces,
        whole_record,
    )


def _open(session: Session, name: bytes) -> int:
    """Return a descriptor of the file to import; the name `-` is standard input.

    Raises UsageError if it can't be read.
    """
    if name == b"-":
        if not session.one_shot:
            raise UsageError("Import: - (standard input) can't be used in a script or the shell: specify a file")
        if sys.stdin is None:
            raise UsageError("Import: standard input is closed: specify a file")
        return STDIN
    try:
        descriptor = os.open(os.fsdecode(name), os.O_RDONLY | os.O_CLOEXEC)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise UsageError(
            f"Import: can't read {show_word(name, PATH_MAX)}: {reason}; use - for standard input"
        ) from None
    if stat.S_ISDIR(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise UsageError(f"Import: {show_word(name, PATH_MAX)} is a directory: specify a file, or - for standard input")
    return descriptor


def _failure(session: Session, call: Call, run: Import, error: Exception) -> LocalFailure:
    """Return the error that says at which line the import ended, why, and how to continue it."""
    if isinstance(error, Misread):
        return _unreadable(
            call, error, "earlier lines were stored as tsv and may be wrong: check them, and start again"
        )
    if isinstance(error, Unreadable | OSError):
        return _unreadable(call, error, _resume_advice(run))
    text = describe(for_command(call, error), controllers=session.settings.controllers)
    return LocalFailure(f"{call}: line {run.writes.failed_line}: {text}; {_resume_advice(run)}", exit_code_of(error))


def _unreadable(call: Call, error: Unreadable | OSError, rest: str) -> LocalFailure:
    if isinstance(error, OSError):
        return LocalFailure(f"{call}: can't read the file: {error.strerror}; {rest}")
    where = f"{call}: line {error.line}" if error.line else str(call)
    return LocalFailure(f"{where}: {error}; {rest}", ExitCode.REFUSED if type(error) is Unsupported else ExitCode.USAGE)


def _resume_advice(run: Import) -> str:
    """Return the advice on how to continue the import: the same command with another --from-line.

    It doesn't repeat the command's other options, since their texts may hold anything.
    """
    if not run.has_begun:
        return "nothing was stored"
    lines = run.writes.lines
    if lines == 0:
        return "no line is known to be stored: start again"
    return (
        f"lines up to {lines} are stored, later ones may be; to resume, run the same command with --from-line "
        f"{lines + 1}"
    )


def _summary(run: Import) -> str:
    """Summarise how many pairs an import has stored and skipped."""
    parts = [f"{count(run.pairs, 'pair')} stored: {run.writes.new} new, {run.writes.replaced} replaced"]
    if run.remarks.absent:
        parts.append(f"{run.remarks.absent} skipped (no value)")
    if run.remarks.expired:
        parts.append(f"{run.remarks.expired} skipped (expired)")
    if run.remarks.blank:
        parts.append(f"{run.remarks.blank} skipped (blank key)")
    return "; ".join(parts)


def _parse_separator(text: str) -> str:
    found = SEPARATORS.get(text.lower(), text)
    if found not in SEPARATORS.values():
        raise ValueError(f"{text!r} is not one of {', '.join(SEPARATORS)}")
    return found


_SPACES = ("keep", "strip")

IMPORT: Command = Command(
    "Import",
    "load keys and values from FILE (- is standard input)",
    import_file,
    (Argument("FILE", completes="files"),),
    (
        Option(
            ("--dry-run",),
            "print the first key-value pairs and the total count; store nothing",
            variable=False,
            forms=PAIRS,
        ),
        Option(
            ("--format",),
            "input format: " + ", ".join(FORMATS),
            partial(parse_choice, choices=FORMATS),
            "FORM",
            "auto-detected",
            variable=False,
            choices=FORMATS,
        ),
        Option(("--key",), "the column or JSON member that holds the keys", str, "NAME", variable=False),
        Option(("--value",), "the column or JSON member that holds the values", str, "NAME", variable=False),
        Option(("--record",), "store each whole row or object as JSON under its --key", variable=False),
        Option(
            ("--prefix",),
            "prepend P to every key",
            parse_bytes,
            "P",
            variable=False,
            if_empty="stores the keys under their own names; the explicit form is to omit it",
        ),
        Option(("--header",), "the first row of a table is a header", variable=False),
        Option(("--no-header",), "the first row of a table is data", variable=False),
        Option(
            ("--separator",), "field delimiter: comma, semicolon, tab or pipe", _parse_separator, "CHAR", variable=False
        ),
        Option(
            ("--spaces",),
            "keep or strip leading spaces in a table's fields",
            partial(parse_choice, choices=_SPACES),
            "HOW",
            variable=False,
            choices=_SPACES,
        ),
        Option(
            ("--encoding",),
            "character encoding, such as windows-1252; raw leaves the bytes unchanged",
            check_encoding,
            "NAME",
            "utf-8",
            variable=False,
        ),
        Option(("--from-line",), "start at line N (the first line is 1)", parse_count, "N", variable=False),
    ),
    "Reads the output of Export, Scan, `etcdctl get -w json` and `consul kv export`, CSV and tab-separated tables,\n"
    "JSON lines, and a JSON object or array, optionally compressed with gzip or zstd. Import reports the detected\n"
    "format, refuses an ambiguous file, and reports each skipped record with its line number. Existing keys are\n"
    "overwritten, in file order. If Import stops early, it prints how to resume. Importing a line again is safe\n"
    "unless another client has written that key since.",
    (
        "Import pairs.tsv",
        "Import users.csv --key id --value email",
        "Import users.csv --key id --record --prefix user:",
        "Import dump.jsonl.gz --dry-run",
        "Import -",
    ),
    writes=True,
    in_transaction=InTransaction.REFUSED,
    topic="Files",
)
