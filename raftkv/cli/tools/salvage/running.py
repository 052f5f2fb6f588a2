"""The steps of `raftkv salvage`: check the arguments, examine the directories, report, and write the backup."""

from __future__ import annotations

import json
import logging
import os
import shlex
import shutil
import sys
import tempfile
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.backup.scratch import scratch_directory
from raftkv.backup.stream import write_stream
from raftkv.cli import interrupts
from raftkv.cli.ctl.backups.errors import os_error_text, termination_as_interrupt
from raftkv.cli.ctl.backups.files import path_text
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.output.forms import printable, ranges, shards_text
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import byte_progress, progress
from raftkv.cli.output.results import count, size_text
from raftkv.cli.tools.salvage import report
from raftkv.protocol.transport.descriptors import raise_limit
from raftkv.salvage import sources, writing
from raftkv.salvage.copies import Workspace
from raftkv.salvage.findings import Findings, examine
from raftkv.salvage.holders import Condition
from raftkv.storage.disk import FILL_BYTES, OsDisk
from raftkv.storage.errors import DiskFailed, StorageError
from raftkv.storage.rocks.engine import RocksEngine

STREAM = "-"
NO_BACKUP = "no backup was made"
SCRATCH_PREFIX = "raftkv-backup-"


class Request(NamedTuple):
    """The command's arguments. `target` is None for a dry run, and `shards` is None for all."""

    directories: tuple[str, ...]
    target: str | None
    allow_missing: bool
    shards: frozenset[int] | None
    as_json: bool
    allow_older: bool = False


def run(request: Request) -> None:
    """Raise UsageError and LocalFailure."""
    if request.target == STREAM and (sys.stdout is None or sys.stdout.isatty()):
        raise UsageError("salvage: - (standard output) must be a pipe or a file, not a terminal")
    logging.getLogger("raftkv").addHandler(logging.NullHandler())  # the daemons' code logs
    raise_limit()
    try:
        interrupts.run(_salvage(request))
    except KeyboardInterrupt:
        raise LocalFailure(f"salvage: interrupted; {NO_BACKUP}", ExitCode.INTERRUPTED) from None
    except OSError as error:
        raise LocalFailure(f"salvage: {_os_error_text(error)}; {NO_BACKUP}") from None
    except (BackupError, StorageError) as error:
        raise LocalFailure(f"salvage: {error}; {NO_BACKUP}") from None


def _temporary_root() -> Path:
    """`gettempdir` alone would write a test file into $TMPDIR, which may be inside a source."""
    return Path(os.environ.get("TMPDIR") or tempfile.gettempdir())


def _os_error_text(error: OSError) -> str:
    """Describe an error in a source or the target, or else in the working copies, whose names would only confuse."""
    root = _temporary_root().absolute()
    if error.filename is not None and not str(error.filename).startswith(str(root / SCRATCH_PREFIX)):
        return os_error_text(error, "")
    reason = error.reason if isinstance(error, DiskFailed) else error.strerror or error
    return f"can't write working copies in {root} ({reason}): set TMPDIR to another directory"


async def _salvage(request: Request) -> None:
    directories = sources.find([_path(each) for each in request.directories])
    writing.check_outside(_temporary_root(), directories, "set TMPDIR to another directory")
    if path_text(_temporary_root()) != str(_temporary_root()):  # RocksDB would refuse every copy, as if it were damaged
        raise BackupError(f"{path_text(_temporary_root())} is not a UTF-8 name: set TMPDIR to another directory")
    target = None if request.target in (None, STREAM) else _path(str(request.target))
    if target is not None:
        writing.check_outside(target, directories, "choose another directory")
        writing.check_target(target)
    async with AsyncExitStack() as cleanup:
        cleanup.enter_context(termination_as_interrupt())
        disk = cleanup.enter_context(closing(OsDisk()))
        found = cleanup.enter_context(sources.locked(disk, directories))
        engine = partial(RocksEngine, cache_bytes=FILL_BYTES)
        root = str(cleanup.enter_context(scratch_directory()))
        workspace = Workspace(
            disk, root, partial(engine, compacts=False), partial(engine, read_only=True), request.allow_older
        )
        with progress("Salvage", None, counted=False) as show:
            examining = examine(found, workspace, request.shards, lambda step: show(0, printable(os.fsencode(step))))
            findings = await cleanup.enter_async_context(examining)
        await _report_and_write(request, findings, target)


def _path(name: str) -> Path:
    return Path(os.path.expanduser(name))  # noqa: PTH111 - Path's own fails for an unknown user


async def _report_and_write(request: Request, findings: Findings, target: Path | None) -> None:
    fields = report.fields_of(findings)
    if not request.as_json:
        _say(request, report.lines_of(findings), NO_BACKUP)
    lines, advice = [], NO_BACKUP
    if request.target is not None:
        try:
            _check_missing(request, findings)
            manifest = await _write(findings, target)
        except BaseException:
            with suppress(LocalFailure):
                _say(request, [json.dumps({"ok": False, **fields})] if request.as_json else [], NO_BACKUP)
            raise
        fields |= {"manifest": manifest and path_text(manifest), "bytes": findings.manifest.size_bytes}
        lines, advice = ["", *_closing_lines(findings, manifest)], "the backup is complete"
    _say(request, [json.dumps({"ok": True, **fields})] if request.as_json else lines, advice)
    if request.target is not None and findings.shards(Condition.OMITTED):
        note("raftkv salvage: declare a group lost with `leave GID --lost --salvaged DIR`, which keeps its commits")


def _say(request: Request, lines: list[str], advice: str) -> None:
    """Print to standard output, or to standard error beside a stream. Raise LocalFailure, ending with `advice`."""
    stream = sys.stderr if request.target == STREAM else sys.stdout
    if stream is None or not lines:
        return
    try:
        text = "\n".join(lines).encode(stream.encoding, "backslashreplace").decode(stream.encoding)
        print(text, file=stream, flush=True)
    except OSError as error:
        if request.target != STREAM and not (request.target is None and isinstance(error, BrokenPipeError)):
            raise LocalFailure(f"salvage: {os_error_text(error, 'standard output')}; {advice}") from None


def _check_missing(request: Request, findings: Findings) -> None:
    missing = findings.shards(Condition.MISSING)
    held = [number for number, holding in enumerate(findings.holdings) if holding.gid]
    if missing and not held:
        raise BackupError("none of the shards has a copy")
    if missing and not request.allow_missing:
        raise BackupError(
            f"no copy of {shards_text(missing)}: add more data directories, accept the loss with "
            f"--allow-missing, or use --shards {ranges(held)} if the rest of the cluster still runs"
        )
    if (damaged := findings.shards(Condition.DAMAGED)) and not request.allow_missing:
        raise BackupError(
            f"no intact copy of {shards_text(damaged)}: add more data directories, or accept the loss with "
            "--allow-missing"
        )


def _check_space(target: Path, size_bytes: int) -> None:
    free_bytes = shutil.disk_usage(writing.nearest_existing(target)).free
    if free_bytes < size_bytes:
        raise BackupError(
            f"{target} needs {size_text(size_bytes)}, but its disk has {size_text(free_bytes)} free: free some disk "
            "space, or choose another directory"
        )


async def _write(findings: Findings, target: Path | None) -> Path | None:
    if target is not None:
        _check_space(target, findings.size_bytes)
    with progress("Computing checksums", None, counted=False):
        await findings.describe_files()
    with byte_progress("Writing", findings.manifest.size_bytes) as advance:
        try:
            if target is not None:
                return await writing.write(findings, target, advance)
            await write_stream(findings, sys.stdout.fileno(), advance)
        except OSError as error:
            raise BackupError(os_error_text(error, "standard output" if target is None else str(target))) from None
    return None


def _closing_lines(findings: Findings, manifest: Path | None) -> list[str]:
    summary = f"{count(sum(findings.keys), 'key')}, {size_text(findings.manifest.size_bytes)}"
    directory = "FILE" if manifest is None else printable(os.fsencode(manifest.parent))
    backup = shlex.quote(f"./{directory}" if directory.startswith("-") else directory)
    users = " --users" if findings.contents.users else ""
    held = findings.shards(Condition.COMPLETE, Condition.STALE, Condition.DAMAGED)
    create = "start a new cluster, join its groups"
    if all(sources.is_on_node(Path(each.candidate.source.path)) for each in findings.survivors):
        create = "start nodes with empty data directories, run `raftkv-ctl init`"
    step = f"{create}, and run `raftkv-ctl restore {backup}{users}`"
    if findings.shards(Condition.OMITTED):
        step = f"declare the group lost, and run `raftkv-ctl restore {backup} --shards {ranges(held)}`"
    where = "" if manifest is None else f"{printable(os.fsencode(manifest))}: "
    return [f"OK {where}{summary}", f"Next: {step}."]
