"""`Import` bulk-loads key-value pairs from a file, a directory or a Redis server.

Nothing is stored until the start of the file has been parsed successfully. An import stops at the first line that can't
be read or written, and reports how many leading lines are stored. The user can resume after those lines, or start over,
since each line just stores its value again; the lines of a collection count as stored only together. Every skipped
record is reported with its line number.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from raftkv.cli.command_table import (
    Argument,
    Call,
    Command,
    InTransaction,
    Option,
    parse_bytes,
    parse_count,
)
from raftkv.cli.commands.data.bulk_writes import BulkWrites
from raftkv.cli.commands.data.sources import FILE_OPTIONS, opened, to_store, unreadable
from raftkv.cli.commands.progress import Show, progress
from raftkv.cli.denials import for_command
from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.files.json_collections import summary_of
from raftkv.cli.files.records import Misread, Record, Unreadable
from raftkv.cli.files.remarks import Refused, Remarks
from raftkv.cli.output.differences import DIFFERENCES_OR_OK
from raftkv.cli.output.forms import PAIRS
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, Pairs, Result, count

if TYPE_CHECKING:
    from raftkv.cli.commands.data.sources import Source
    from raftkv.cli.session import Session

DRY_RUN_PAIRS = 10
"""--dry-run prints this many pairs."""
PAUSE_S = 0.01
"""If the input stalls for this long, the buffered records are sent without waiting for more."""


class Import:
    """Stores the pairs of one file. `writes` tracks the stored records, and `remarks` the skipped ones."""

    def __init__(self, file: Source, writes: BulkWrites, remarks: Remarks, call: Call, show: Show) -> None:
        self.writes = writes
        self.remarks = remarks
        self.has_begun = False
        self.is_resumable = file.is_resumable
        self._file = file
        self._from_line = call.options.get("from_line", 1)
        self._show = show
        self._call = call

    async def run(self) -> None:
        """Store the pairs of the file, which is open.

        Raises Unreadable for a malformed line, the SDK's error for the first line that can't be written, OSError
        if the file can't be read, UsageError if the file ends before the line of --from-line, and Unsupported.
        """
        try:
            while (records := await self._next_records()) is not None:
                for record in to_store(records, self.remarks, self._call, self._call.options.get("prefix", b"")):
                    if record.value is None:
                        self.remarks.tell(f"{record.place}: deleting it, since its first part replaced any old value")
                    self.has_begun = True
                    if not self.writes.try_add(record, record.key, record.size_bytes):
                        await self.writes.add(record, record.key, record.size_bytes)
                self.writes.settle()
                if self.writes.last is not None:
                    _report(self._show, self._file, self.writes.last, self.pairs)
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


async def import_file(session: Session, call: Call) -> Result:
    """Store the pairs in a file, or in standard input, and return how many there were."""
    if call.options.get("atomic") or call.options.get("prune"):
        from raftkv.cli.commands.data.deploying import deploy

        return await deploy(session, call)
    if call.options.get("dry_run"):
        return Pairs(_first_pairs(session, call))
    client = session.kv(call.options)
    from_line = call.options.get("from_line", 1)
    async with opened(session, call, call.words[0]) as (file, remarks):
        with progress(str(call), file.size_bytes, counted=False) as show:
            writes = BulkWrites(client, session.collections(call.options), await client.shard_count(), from_line - 1)
            writes.may_scan = not session.may_be_restricted
            if file.has_distinct_keys:
                await writes.expect_distinct_keys(call.options.get("prefix", b""))
            run = Import(file, writes, remarks, call, show)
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
    fields = {"pairs": run.pairs, "lines": writes.lines, "new": writes.new, "replaced": writes.replaced}
    return Done(fields | remarks.refusal_counts())


def _report(show: Show, file: Source, record: Record, pairs: int) -> None:
    part = record.part
    within = f"; element {part.end:,} of {part.length:,}" if part is not None and part.end < part.length else ""
    show(file.position_of(record), count(pairs, "pair") + within)


async def _preview_pruning(session: Session, call: Call) -> Result:
    from raftkv.cli.commands.data.deploying import preview_pruning

    return await preview_pruning(session, call)


async def _first_pairs(session: Session, call: Call) -> AsyncIterator[tuple[bytes, bytes]]:
    """Yield the first pairs of the file, and read all others. Then report their number."""
    number = 0
    async with opened(session, call, call.words[0]) as (file, remarks), AsyncExitStack() as stack:
        show: Show | None = None
        try:
            while (records := await file.more()) is not None:
                record = None
                for record in to_store(records, remarks, call, call.options.get("prefix", b"")):
                    if record.value is None:  # its earlier parts were counted
                        number -= 1
                    elif not record.is_continuation and (number := number + 1) <= DRY_RUN_PAIRS:
                        yield record.key, record.value if record.part is None else summary_of(record.part).encode()
                if number > DRY_RUN_PAIRS + 1 and record is not None:  # nothing more is printed
                    show = show or stack.enter_context(progress(str(call), file.size_bytes, counted=False))
                    _report(show, file, record, number)
        except (Unreadable, OSError) as error:
            raise unreadable(call, error, f"it follows {count(number, 'pair')}") from None
    summary = "; ".join([count(number, "pair"), *remarks.skipped()])
    note(f"{session.settings.program}: {call}: {summary}; nothing was stored")


def _failure(session: Session, call: Call, run: Import, error: Exception) -> LocalFailure:
    """Return the error that says at which line the import ended, why, and how to continue it."""
    if isinstance(error, Misread):
        return unreadable(call, error, "earlier lines were stored as tsv and may be wrong: check them, and start again")
    if isinstance(error, Refused) and run.has_begun and not (run.is_resumable and run.writes.lines):
        return unreadable(call, error, f"{count(run.pairs, 'pair')} stored")
    if isinstance(error, Unreadable | OSError):
        return unreadable(call, error, _resume_advice(run))
    text = describe(for_command(call, error), controllers=session.settings.controllers)
    return LocalFailure(f"{call}: {run.writes.failed.place}: {text}; {_resume_advice(run)}", exit_code_of(error))


def _resume_advice(run: Import) -> str:
    """Return the advice on how to continue the import: the same command with another --from-line.

    It doesn't repeat the command's other options, since their texts may hold anything.
    """
    if not run.has_begun:
        return "nothing was stored"
    lines = run.writes.lines
    if not run.is_resumable or lines == 0:
        return "some keys may be stored; it is safe to run the same command again"
    return (
        f"lines up to {lines} are stored, later ones may be; to resume, run the same command with --from-line "
        f"{lines + 1}"
    )


def _summary(run: Import) -> str:
    """Summarise how many pairs an import has stored and skipped."""
    stored = f"{count(run.pairs, 'pair')} stored: {run.writes.new} new, {run.writes.replaced} replaced"
    return "; ".join([stored, *run.remarks.skipped()])


IMPORT: Command = Command(
    "Import",
    "load keys from a file, directory, Redis or - (stdin)",
    import_file,
    (Argument("PATH", completes="files"),),
    (
        Option(
            ("--atomic",),
            "write only the keys that differ, in one commit of at most 10,000 keys and 8 MiB",
            variable=False,
            forms=DIFFERENCES_OR_OK,
        ),
        Option(
            ("--prune",),
            "write only the keys that differ, and delete the others with the --prefix; prompts like Delete --prefix",
            variable=False,
            danger="the keys that the source lacks will be permanently deleted",
            preview=_preview_pruning,
            forms=DIFFERENCES_OR_OK,
        ),
        Option(("--yes",), "skip the confirmation prompt of --prune", variable=False),
        Option(
            ("--dry-run",),
            "store nothing; list the refused keys, and print the first pairs, or with --atomic or --prune the "
            "differences",
            variable=False,
            forms=PAIRS,
        ),
        *FILE_OPTIONS,
        Option(
            ("--prefix",),
            "prepend P to every key",
            parse_bytes,
            "P",
            variable=False,
            if_empty="stores the keys under their own names; the explicit form is to omit it",
        ),
        Option(("--from-line",), "start at line N (the first line is 1)", parse_count, "N", variable=False),
    ),
    "Reads the output of Export, Scan, `etcdctl get -w json` and `consul kv export`, CSV and tab-separated tables,\n"
    "JSON lines, a JSON object or array, and .env, TOML and YAML files, optionally compressed with gzip or zstd.\n"
    "Import reports the detected format, refuses an ambiguous file, and reports each skipped record with its line\n"
    "number. Nested names in TOML and YAML are joined by /, and values stay as they were typed.\n"
    "In a directory, each file's relative path is a key, and its content the value; .git is skipped.\n"
    "PATH may be redis://[USER:PASSWORD@]HOST:PORT[/DB] or rediss://…, a Redis or Valkey server or cluster, whose\n"
    "keys are copied with their types, TTLs and databases. The password can also be in REDISCLI_AUTH. This is not\n"
    "replication: stop the writers first. See `raftkv manual moving-in`.\n"
    "Existing keys are overwritten, in file order. If Import stops early, it prints how to resume. Importing a line\n"
    "again is safe unless another client has written that key since.",
    (
        "Import pairs.tsv",
        "Import users.csv --key id --value email",
        "Import users.csv --key id --record --prefix user:",
        "Import dump.jsonl.gz --dry-run",
        "Import conf/ --prefix app/",
        "Import settings.yaml --format yaml --prefix app/",
        "Import redis://localhost:6379 --dry-run",
        "Import -",
    ),
    writes=True,
    in_transaction=InTransaction.REFUSED,
    topic="Files",
)
