"""`Changes` lists past changes, and the values that they replaced."""

from __future__ import annotations

import math
import sys
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.files.dialects import readable
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Option, parse_bytes, parse_count
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.undo.advice import not_retained
from raftkv.cli.output.forms import KEY_COLUMNS, LINE_END, Forms, PairRow, cell, json_bytes
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Lines, Result
from raftkv.protocol.errors import NotRetained
from raftkv.protocol.timestamps import format_exact, parse_bound

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.undo.changes import PastChange


async def changes(session: Session, call: Call) -> Result:
    """Return the retained changes of a prefix or a key, newest first."""
    if call.words and KEY in call.options:
        raise UsageError("Changes takes a PREFIX or --key, not both")
    prefix, kv = call.words[0] if call.words else b"", session.kv(call.options)

    async def read() -> AsyncIterator[PastChange]:
        is_empty = True
        try:
            async for change in kv.changes(prefix, key=call.get(KEY), since=call.get(SINCE), limit=call.get(LIMIT)):
                is_empty = False
                yield change
        except NotRetained as error:
            raise await not_retained(session, call, error, call.get(KEY, prefix), KEY in call.options) from None
        if is_empty:
            hint_at_glob(session, prefix)
            if sys.stdout.isatty():
                note(f"{session.settings.program}: {call}: no changes were found")

    return Lines(read())


def _time(change: PastChange) -> str:
    return format_exact(round(change.time * 1e6))


def _remark(change: PastChange) -> str:
    if change.replaced != "string":
        return f"({change.replaced.replace('_', ' ')})"
    return "" if change.old_ttl_s is None else f"(TTL {math.ceil(change.old_ttl_s)} s)"


def _line(change: PastChange) -> list[bytes]:
    fields = [_time(change).encode(), change.kind.encode(), readable(change.key), b"%d" % change.old_version]
    remark = _remark(change).encode()
    return [b"\t".join([*fields, readable(change.old_value or b""), *([remark] if remark else [])])]


def _row(change: PastChange) -> list[str]:
    start = f"{_time(change)}  {change.kind:<6}  "
    old = " ".join(filter(None, ("was", f"v{change.old_version}" if change.old_version else "", _remark(change))))
    value = "" if change.old_value is None else f": {cell(change.old_value, LINE_END)}"
    return [PairRow((start + cell(change.key), old + value), (len(start) + KEY_COLUMNS, 0))]


def _object(change: PastChange) -> Mapping[str, Any]:
    return {
        "time": _time(change),
        "event": change.kind,
        "key": json_bytes(change.key),
        "revision": change.revision,
        "replaced": change.replaced,
        "old_version": change.old_version,
        "old_value": None if change.old_value is None else json_bytes(change.old_value),
        "old_ttl_s": change.old_ttl_s,
    }


PAST_CHANGES = Forms(plain=_line, json=_object, table=_row)


TOPIC = "Old values"
ABOUT_TIMES = (
    "T is a duration such as 10m, which means so long ago, or a timestamp, such as one that Changes prints.\n"
    "Only prefixes with a rule of `raftkv-ctl Retain` have old values."
)
SINCE = Option(("--since",), "start of the period (inclusive)", parse_bound, "T", variable=False)
KEY = Option(("--key",), "only the changes of exactly this key", parse_bytes, "KEY", completes="keys", variable=False)
LIMIT = Option(("--limit",), "at most N changes", parse_count, "N", variable=False)

CHANGES = Command(
    "Changes",
    "list past changes, and the values that they replaced",
    changes,
    (Argument("PREFIX", required=False, completes="keys"),),
    (KEY, SINCE, LIMIT),
    "Streams the changes of PREFIX, or of all retained prefixes, newest first. In a pipe, prints the time,\n"
    "event, key, and the replaced version and value, separated by tabs and escaped as by\n"
    "`Scan --format text`. An absent key has version 0. A sixth field notes a TTL, or why there is no value.\n"
    + ABOUT_TIMES,
    ("Changes app/ --since 10m", "Changes --key app/url", "Changes --limit 20 -o json"),
    forms=PAST_CHANGES,
    topic=TOPIC,
)
