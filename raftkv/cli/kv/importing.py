"""`Import` bulk-loads key-value pairs from a file, a directory or a Redis server.

Nothing is stored until the start of the file has been parsed successfully. An import stops at the first line that can't
be read or written, or whose key exists with another value, and reports how many leading lines are stored. The user can
resume after those lines, or start over, since keys that are equal to the source's are skipped. Every skipped record is
reported with its line number.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import AsyncExitStack, aclosing
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.files.json_collections import summary_of
from raftkv.cli.files.records import Incomplete, Part, Record, Unreadable
from raftkv.cli.files.remarks import Refused, Remarks
from raftkv.cli.interpreter.command_table import (
    Argument,
    Call,
    Command,
    InTransaction,
)
from raftkv.cli.interpreter.denials import for_command
from raftkv.cli.kv.bulk_writes import BulkWrites, KeyExists
from raftkv.cli.kv.import_options import ALL, ATOMIC, BARE_PREFIX, DRY_RUN, FROM_LINE, OVERWRITE, PREFIX, PRUNE, YES
from raftkv.cli.kv.incoming import Incoming
from raftkv.cli.kv.sources import FILE_OPTIONS, Renaming, opened, unreadable
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import Show, progress
from raftkv.cli.output.results import Done, Pairs, Result, count
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.cli.kv.sources import Source

DRY_RUN_PAIRS = 10
"""--dry-run prints this many pairs."""
PAUSE_S = 0.01
"""If the input stalls for this long, the buffered records are sent without waiting for more."""


class Import:
    """Stores the pairs of one open file, or in a dry run compares them with the stored keys."""

    def __init__(self, session: Session, call: Call, file: Source, remarks: Remarks) -> None:
        self.remarks = remarks
        self.has_begun = False
        self.is_resumable = file.is_resumable
        self.show: Show = lambda done, text: None
        self.incoming = Incoming(self._read)
        self.writes: BulkWrites | None = None
        """None in a dry run that doesn't need the cluster."""
        self.existing = 0
        """How many keys a dry run has found with other values."""
        self._session = session
        self._call = call
        self._file = file
        self._renaming = Renaming(call, call.get(PREFIX, b""))
        self._from_line = call.get(FROM_LINE, 1)

    async def connect(self) -> BulkWrites:
        session, call = self._session, self._call
        client, collections = session.kv(call.options), session.collections(call.options)
        writes = self.writes = BulkWrites(
            client, collections, self.incoming, await client.shard_count(), self._from_line - 1
        )
        writes.overwrites = call.get(OVERWRITE)
        writes.may_scan = not session.may_be_restricted
        writes.on_existing = self._report_existing if call.get(DRY_RUN) else None
        writes.on_part = self.report
        return writes

    @property
    def pairs(self) -> int:
        """How many pairs this run has stored, or found stored."""
        return 0 if self.writes is None else self.writes.new + self.writes.replaced + self.writes.unchanged

    async def run(self) -> AsyncGenerator[list[Record], None]:
        """Store the pairs, and yield their records as they are read.

        Raises Unreadable for a malformed line, KeyExists or the SDK's error for the first line that can't be written,
        OSError if the file can't be read, and UsageError if the file ends before the line of --from-line.
        """
        writes = self.writes
        try:
            while (records := await self._next_records()) is not None:
                yield records
                if writes is not None:
                    self.has_begun |= bool(records) and writes.on_existing is None
                    await writes.add_all(records)
                    writes.settle()
                else:
                    self.incoming.release(records)
            if writes is not None:
                await writes.finish()
            if self._file.line < self._from_line - 1:
                raise UsageError(f"--from-line {self._from_line}: the file has only {count(self._file.line, 'line')}")
        except Unreadable:
            if writes is not None:
                await writes.finish()  # the earlier lines; their error, if any, takes precedence
            raise
        finally:
            if writes is not None:
                await writes.cancel()
            await self.incoming.aclose()

    def report(self, record: Record, part: Part | None = None, pairs: int | None = None) -> None:
        within = f"; element {part.end:,} of {part.length:,}" if part is not None and part.end < part.length else ""
        self.show(self._file.position_of(record), count(pairs or self.pairs, "pair") + within)

    def _report_existing(self, error: KeyExists) -> None:
        self.existing += 1
        self.remarks.tell(f"{error.record.place}: {error}")

    async def _read(self) -> Iterator[Record] | None:
        records = await self._file.more()
        return records and self._renaming.to_store(records, self.remarks)

    async def _next_records(self) -> list[Record] | None:
        """Wait until more of the file can be read, and return its records; None at the end.

        Also raises the error of a write that fails meanwhile.
        """
        reading = asyncio.get_running_loop().create_task(self.incoming.next())
        try:
            await asyncio.wait([reading], timeout=PAUSE_S)
            while not reading.done() and self.writes is not None:
                self.writes.send()
                self.writes.settle()
                first = self.writes.first_waiting
                await asyncio.wait([reading, *([first] if first else [])], return_when=asyncio.FIRST_COMPLETED)
            return await reading
        finally:
            reading.cancel()
            await asyncio.gather(reading, return_exceptions=True)


async def import_file(session: Session, call: Call) -> Result:
    """Store the pairs in a file, or in standard input, and return how many there were."""
    if not call.get(PRUNE) and (given := [each for each in (ALL, BARE_PREFIX) if call.get(each)]):
        raise UsageError(f"Import takes {given[0].names[0]} only with --prune")
    if call.get(ATOMIC) or call.get(PRUNE):
        from raftkv.cli.kv.deploying import deploy

        return await deploy(session, call)
    if call.get(DRY_RUN):
        return Pairs(_first_pairs(session, call))
    session.kv(call.options)  # a missing cluster is reported before the source is read
    async with opened(session, call, call.words[0]) as (file, remarks):
        run = Import(session, call, file, remarks)
        with progress(str(call), file.size_bytes, counted=False) as run.show:
            writes = await run.connect()
            try:
                with session.on_interrupt(lambda: _resume_advice(run)):
                    async with aclosing(run.run()) as steps:
                        async for _ in steps:
                            if writes.last is not None:
                                run.report(writes.last)
            except UsageError:
                raise
            except Exception as error:
                raise _failure(session, call, run, error) from None
    counts = {"new": writes.new, "replaced": writes.replaced, "unchanged": writes.unchanged}
    shown = ", ".join(f"{number} {name}" for name, number in counts.items() if number or name != "unchanged")
    summary = "; ".join([f"{count(run.pairs, 'pair')} stored: {shown}", *remarks.skipped()])
    note(f"{session.settings.program}: {call}: {summary}")
    return Done({"pairs": run.pairs, "lines": writes.lines, **counts, **remarks.refusal_counts()})


async def _preview_pruning(session: Session, call: Call) -> Result:
    from raftkv.cli.kv.deploying import preview_pruning

    return await preview_pruning(session, call)


async def _first_pairs(session: Session, call: Call) -> AsyncIterator[tuple[bytes, bytes]]:
    """Yield the first pairs of the file, and read all others. Then report their number, or why it would stop."""
    number = 0
    async with opened(session, call, call.words[0]) as (file, remarks), AsyncExitStack() as stack:
        run, has_bar = Import(session, call, file, remarks), False
        try:
            if not call.get(OVERWRITE) and session.settings.controllers:
                await run.connect()
            elif not call.get(OVERWRITE):
                remarks.tell("no cluster is configured, so existing keys are not checked")
            async for records in await stack.enter_async_context(aclosing(run.run())):
                for record in records[: max(0, DRY_RUN_PAIRS - number)]:
                    yield record.key, record.value or b"" if record.part is None else summary_of(record.part).encode()
                number += len(records)
                if number > DRY_RUN_PAIRS + 1 and records:  # nothing more is printed
                    if not has_bar:
                        run.show, has_bar = (
                            stack.enter_context(progress(str(call), file.size_bytes, counted=False)),
                            True,
                        )
                    run.report(records[-1], pairs=number)
        except (Unreadable, OSError) as error:
            raise unreadable(call, error, f"it follows {count(number, 'pair')}") from None
        except RaftKVError as error:
            text = describe(error, controllers=session.settings.controllers)
            advice = "with --overwrite, a dry run doesn't read the cluster"
            raise LocalFailure(
                f"{call}: can't check the existing keys: {text}; {advice}", exit_code_of(error)
            ) from None
    if run.existing:
        would_stop = f"the import would stop, because it has other values for {count(run.existing, 'existing key')}"
        raise LocalFailure(f"{call}: {would_stop}; --overwrite replaces them; nothing was stored")
    summary = "; ".join([count(number, "pair"), *remarks.skipped()])
    note(f"{session.settings.program}: {call}: {summary}; nothing was stored")


def _failure(session: Session, call: Call, run: Import, error: Exception) -> LocalFailure:
    """Return the error that says at which line the import ended, why, and how to continue it."""
    assert run.writes is not None
    if isinstance(error, KeyExists):
        advice = "--dry-run lists all such keys, and --overwrite replaces them"
        if FROM_LINE in call.options:
            advice += "; if an earlier line has this key too, omit --from-line"
        return LocalFailure(f"{call}: {error.record.place}: {error}; other keys may be stored; {advice}")
    if isinstance(error, Unreadable | OSError):
        is_stuck = isinstance(error, Refused) and not (run.is_resumable and run.writes.lines)
        if run.has_begun and (is_stuck or isinstance(error, Incomplete)):
            return unreadable(call, error, f"{count(run.pairs, 'pair')} stored")
        return unreadable(call, error, _resume_advice(run))
    text = describe(for_command(call, error), controllers=session.settings.controllers)
    return LocalFailure(f"{call}: {run.writes.failed.place}: {text}; {_resume_advice(run)}", exit_code_of(error))


def _resume_advice(run: Import) -> str:
    """Return the advice on how to continue the import: the same command with another --from-line.

    It doesn't repeat the command's other options, since their texts may hold anything.
    """
    if not run.has_begun or run.writes is None:
        return "nothing was stored"
    lines = run.writes.lines
    if not run.is_resumable or lines == 0:
        return "some keys may be stored; it is safe to run the same command again"
    return (
        f"lines up to {lines} are stored, later ones may be; to resume, run the same command with --from-line "
        f"{lines + 1}"
    )


IMPORT: Command = Command(
    "Import",
    "load keys from a file, directory, Redis or - (stdin)",
    import_file,
    (Argument("PATH", completes="files"),),
    (
        OVERWRITE,
        ATOMIC,
        replace(PRUNE, preview=_preview_pruning),
        ALL,
        BARE_PREFIX,
        YES,
        DRY_RUN,
        *FILE_OPTIONS,
        PREFIX,
        FROM_LINE,
    ),
    "Reads the output of Export, Scan, `etcdctl get -w json` and `consul kv export`, CSV and tab-separated tables,\n"
    "JSON lines, a JSON object or array, and .env, TOML and YAML files, optionally compressed with gzip or zstd.\n"
    "The file's name selects the format. Import refuses a file that can be read in two ways, and names the option\n"
    "to add. It reports each skipped record. Nested names in TOML and YAML are joined by /.\n"
    "In a directory, each file's relative path is a key, and its content the value. .git is skipped, and other\n"
    "hidden entries need --hidden. --prune takes only a source whose end is known, unless --trust-end.\n"
    "PATH may be redis://[USER:PASSWORD@]HOST:PORT[/DB] or rediss://…, a Redis or Valkey server or cluster, whose\n"
    "keys are copied with their types, TTLs and databases. The password can also be in REDISCLI_AUTH. Stop the\n"
    "writers first, or Import exits with 5. See `raftkv manual moving-in`.\n"
    "Import stops with exit code 1 at a key that exists with another value or TTL, unless you pass --overwrite or\n"
    "--prune. It skips equal keys, so it is safe to repeat. If the source has a key twice, the last value wins.",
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
