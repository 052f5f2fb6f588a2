"""The steps of `raftkv salvage`: check the arguments, examine the directories, report, and write the backup."""

from __future__ import annotations

import json
import logging
import shlex
import shutil
import sys
import tempfile
from contextlib import AsyncExitStack, closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

from raftkv.backup.errors import BackupError
from raftkv.backup.scratch import scratch_directory
from raftkv.backup.stream import write_stream
from raftkv.cli import interrupts
from raftkv.cli.commands.backing_up import bytes_bar, os_error_text, shown, size_text, terminated_as_by_ctrl_c
from raftkv.cli.commands.progress import progress
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.forms import ranges, shards_text
from raftkv.cli.results import count
from raftkv.cli.salvage import report
from raftkv.machines.rows import UnknownRowFormat
from raftkv.salvage import sources, writing
from raftkv.salvage.copies import Workspace
from raftkv.salvage.findings import Findings, examine
from raftkv.salvage.holders import Condition
from raftkv.storage.disk import FILL_BYTES, OsDisk
from raftkv.storage.errors import DiskFailed, StorageError
from raftkv.storage.rocks import RocksEngine

STREAM = "-"


class Request(NamedTuple):
    """The command's arguments. `target` is None for a dry run, and `shards` is None for all."""

    directories: tuple[str, ...]
    target: str | None
    allow_missing: bool
    shards: frozenset[int] | None
    as_json: bool


def run(request: Request) -> None:
    """Raise UsageError and LocalFailure."""
    if request.target == STREAM and (sys.stdout is None or sys.stdout.isatty()):
        raise UsageError("salvage: - (standard output) must be a pipe or a file, not a terminal")
    logging.getLogger("raftkv").addHandler(logging.NullHandler())  # the daemons' code logs
    try:
        interrupts.run(_salvage(request))
    except KeyboardInterrupt:
        raise LocalFailure("salvage: interrupted; no backup was made", ExitCode.INTERRUPTED) from None
    except DiskFailed as error:
        raise LocalFailure(f"salvage: {error.path}: {error.reason}; check $TMPDIR; no backup was made") from None
    except (BackupError, StorageError, UnknownRowFormat) as error:
        raise LocalFailure(f"salvage: {error}; no backup was made") from None
    except OSError as error:
        where = "standard output" if request.target == STREAM else request.target or tempfile.gettempdir()
        raise LocalFailure(f"salvage: {os_error_text(error, where)}; no backup was made") from None


async def _salvage(request: Request) -> None:
    directories = sources.find([Path(each) for each in request.directories])
    writing.check_outside(Path(tempfile.gettempdir()), directories)
    target = None if request.target in (None, STREAM) else Path(str(request.target))
    if target is not None:
        writing.check_outside(target, directories)
        writing.check_target(target)
    async with AsyncExitStack() as cleanup:
        cleanup.enter_context(terminated_as_by_ctrl_c())
        disk = cleanup.enter_context(closing(OsDisk()))
        found = cleanup.enter_context(sources.locked(disk, directories))
        engine = partial(RocksEngine, cache_bytes=FILL_BYTES)
        root = str(cleanup.enter_context(scratch_directory()))
        workspace = Workspace(disk, root, partial(engine, compacts=False), partial(engine, read_only=True))
        with progress("Salvage", None, counted=False) as show:
            findings = await cleanup.enter_async_context(examine(found, workspace, request.shards, partial(show, 0)))
        await _report_and_write(request, findings, target)


async def _report_and_write(request: Request, findings: Findings, target: Path | None) -> None:
    say = partial(print, file=sys.stderr if request.target == STREAM else sys.stdout, flush=True)
    fields = report.fields_of(findings)
    if not request.as_json:
        say(*report.lines_of(findings), sep="\n")
    try:
        if request.target is not None:
            _check_missing(request, findings)
            manifest = await _write(findings, target)
            fields |= {"manifest": manifest and shown(manifest), "bytes": findings.manifest.size_bytes}
            if not request.as_json:
                say("", *_closing_lines(findings, manifest), sep="\n")
        fields["ok"] = True
    finally:
        if request.as_json:
            say(json.dumps({"ok": False, **fields}))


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


def _check_space(target: Path, size_bytes: int) -> None:
    free_bytes = shutil.disk_usage(next(path for path in (target, *target.absolute().parents) if path.exists())).free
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
    with bytes_bar("Writing", findings.manifest.size_bytes) as advance:
        if target is not None:
            return await writing.write(findings, target, advance)
        await write_stream(findings, sys.stdout.fileno(), advance)
        return None


def _closing_lines(findings: Findings, manifest: Path | None) -> list[str]:
    summary = f"{count(sum(findings.keys), 'key')}, {size_text(findings.manifest.size_bytes)}"
    backup = "FILE" if manifest is None else shlex.quote(shown(manifest.parent))
    users = " --users" if findings.contents.users else ""
    held = [number for number, holding in enumerate(findings.holdings) if holding.gid]
    step = f"start a new cluster, join its groups, and run `raftkv-ctl restore {backup}{users}`"
    if findings.shards(Condition.OMITTED):
        step = f"declare the group lost, and run `raftkv-ctl restore {backup} --shards {ranges(held)}`"
    return [f"OK {summary}" if manifest is None else f"OK {shown(manifest)}: {summary}", f"Next: {step}."]
