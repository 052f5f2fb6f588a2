"""`Export` prints key-value pairs in a format that Import reads. `Scan --format text` shares its text format."""

from __future__ import annotations

import asyncio
import os
import stat
import sys
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import TYPE_CHECKING, TextIO

from raftkv.cli.command_table import Argument, Call, Command, InTransaction, Option, parse_choice
from raftkv.cli.commands.progress import progress
from raftkv.cli.exit_codes import LocalFailure, describe, exit_code_of
from raftkv.cli.files.dialects import TEXT_HEADER, encode_text, encode_tsv
from raftkv.cli.files.json_pairs import encode_jsonl
from raftkv.cli.forms import LINES
from raftkv.cli.printers import note
from raftkv.cli.results import Lines, Result, count
from raftkv.cli.words import escape_exactly, unescape

if TYPE_CHECKING:
    from raftkv.cli.session import Session, VersionedValue

ENCODERS = {"tsv": encode_tsv, "text": encode_text, "jsonl": encode_jsonl}
_FORM_OF_OUTPUT = {"plain": "tsv", "json": "jsonl", "table": "tsv"}
"""The format of exported lines for each output form. An Export without --format uses it."""
SHOWN_EVERY = 64


async def export(session: Session, call: Call) -> Result:
    """Return the pairs whose keys begin with PREFIX, as lines that Import reads."""
    prefix = call.words[0] if call.words else b""
    output = call.options.get("output", session.settings.output)
    form = call.options.get("format") or _FORM_OF_OUTPUT[output]
    return Lines(_exported(session, call, prefix, form))


async def _exported(session: Session, call: Call, prefix: bytes, form: str) -> AsyncIterator[bytes]:
    from raftkv.protocol.errors import RaftKVError

    encode = ENCODERS[form]
    last: bytes | None = call.options.get("after")
    number = size_bytes = expiring = 0
    if form == "text":
        yield TEXT_HEADER
    with progress(str(call), None, counted=False, wanted=_is_file(sys.stdout)) as show:
        try:
            async for key, found in session.kv(call.options).scan(prefix, after=last):
                expires_ms = expiry_in_files(found)
                line = encode(key, found.value, expires_ms)
                yield line
                last, number, size_bytes = key, number + 1, size_bytes + len(line) + 1
                expiring += expires_ms is not None
                if number % SHOWN_EVERY == 0:
                    show(size_bytes, f"{count(number, 'pair')}, {size_bytes / 1e6:.1f} MB")
        except asyncio.CancelledError:
            session.go_on = _go_on_after(last)
            raise
        except RaftKVError as error:
            text = describe(error, controllers=session.settings.controllers)
            raise LocalFailure(f"{call}: {text}; {_go_on_after(last)}", exit_code_of(error)) from None
    if expiring and form == "tsv":
        note(
            f"{session.settings.program}: {call}: the TTL of {count(expiring, 'key')} was omitted, because tsv can't "
            "store it; use --format text or jsonl"
        )


def expiry_in_files(found: VersionedValue) -> int | None:
    """Return when a value expires, as files have it: in Unix time, by this machine's clock."""
    return None if found.ttl_s is None else round((time.time() + found.ttl_s) * 1000)


def _is_file(stream: TextIO | None) -> bool:
    """Return whether the output goes to a regular file, so that Export may show a progress bar.

    At the end of a pipe there may be a pager, whose screen the bar would spoil.
    """
    try:
        return stream is not None and stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    except (OSError, ValueError):
        return False


def _go_on_after(last: bytes | None) -> str:
    import shlex

    if last is None:
        return "no key was read: start again"
    after = shlex.quote(escape_exactly(last).decode("ascii").replace("'", "\\x27"))
    return f"to resume, run the same command with --after {after} and append its output (>>)"


def _parse_key(text: str) -> bytes:
    return unescape(text.encode("utf-8", "surrogateescape"))


EXPORT = Command(
    "Export",
    "print keys and values in a format that Import reads",
    export,
    (Argument("PREFIX", required=False, completes="keys"),),
    (
        Option(
            ("--format",),
            "output format: tsv (the default), text or jsonl",
            partial(parse_choice, choices=tuple(ENCODERS)),
            "FORM",
            variable=False,
            choices=tuple(ENCODERS),
        ),
        Option(("--after",), "export only keys after KEY, which uses tsv escapes", _parse_key, "KEY", variable=False),
    ),
    "All formats are lossless for binary data:\n"
    "tsv is KEY<TAB>VALUE in ASCII, with the escapes \\\\ \\n \\r \\t \\0 \\xHH for other bytes.\n"
    "text is like tsv, but leaves non-ASCII letters unescaped and includes expiry times.\n"
    'jsonl is {"key": …, "value": …}, with {"b64": "…"} for non-UTF-8 data, and includes expiry times.\n'
    "Output is streamed in key order across all shards. Each shard is read linearizably, but the export is not a\n"
    "consistent snapshot (use `raftkv-ctl Backup` for that).\n"
    "From a shell: raftkv-kv export --format text > all.txt",
    ("Export", "Export user: --format text", "Export --after user:4711"),
    forms=LINES,
    in_transaction=InTransaction.REFUSED,
    topic="Files",
)
