"""The command table entries of Changes and Undo."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from raftkv.cli.interpreter.command_table import (
    AnyOption,
    Argument,
    Call,
    Command,
    Flag,
    Option,
    parse_bytes,
    parse_count,
)
from raftkv.cli.output.differences import DIFFERENCES
from raftkv.cli.output.forms import OK, Forms
from raftkv.cli.output.past_changes import PAST_CHANGES
from raftkv.cli.output.results import Done, Result, count

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

_TOPIC = "Old values"
_TIMES = (
    "T is a duration such as 10m, which means so long ago, or a timestamp, such as one that Changes prints.\n"
    "Only prefixes with a rule of `raftkv-ctl Retain` have old values."
)


async def _changes(session: Session, call: Call) -> Result:
    from raftkv.cli.kv.undo.reading import changes

    return await changes(session, call)


async def _undo(session: Session, call: Call, *, is_preview: bool = False) -> Result:
    from raftkv.cli.kv.undo.undoing import undo

    return await undo(session, call, is_preview)


def _parse_bound(text: str, *, is_end: bool = False) -> Any:
    from raftkv.protocol.timestamps import parse_bound

    return parse_bound(text, is_end=is_end)


def _totals(done: Done) -> list[str]:
    numbers = {verb: number for verb in ("restored", "deleted", "skipped") if (number := done.fields.get(verb))}
    return [", ".join(f"{count(number, 'key')} {verb}" for verb, number in numbers.items()) or "0 keys changed"]


_option = partial(AnyOption, variable=False)
_SINCE = _option(("--since",), "start of the period (inclusive)", _parse_bound, "T")
_CONFIRMED: dict[str, Any] = {
    "danger": "these keys will be reverted",
    "preview": partial(_undo, is_preview=True),
    "variable": False,
}

UNDO_COMMANDS = (
    Command(
        "Changes",
        "list past changes, and the values that they replaced",
        _changes,
        (Argument("PREFIX", required=False, completes="keys"),),
        (
            _option(("--key",), "only the changes of exactly this key", parse_bytes, "KEY", completes="keys"),
            _SINCE,
            _option(("--limit",), "at most N changes", parse_count, "N"),
        ),
        "Streams the changes of PREFIX, or of all retained prefixes, newest first. In a pipe, prints the time,\n"
        "event, key, and the replaced version and value, separated by tabs and escaped as by\n"
        "`Scan --format text`. An absent key has version 0. A sixth field notes a TTL, or why there is no value.\n"
        + _TIMES,
        ("Changes app/ --since 10m", "Changes --key app/url", "Changes --limit 20 -o json"),
        forms=PAST_CHANGES,
        topic=_TOPIC,
    ),
    Command(
        "Undo",
        "revert a key's last change, or a --prefix to a time",
        _undo,
        (Argument("KEY", required=False, completes="keys"),),
        (
            _option(("--to-version",), "restore the value that KEY had at version N", parse_count, "N"),
            Option(
                ("--prefix",),
                "undo the changes of all keys that begin with P; prompts on a terminal, otherwise requires --yes",
                parse_bytes,
                "P",
                completes="keys",
                if_empty="undo the changes of all keys; write `Undo --all` if that is meant",
                **_CONFIRMED,
            ),
            Flag(("--all",), "like --prefix, for all keys", **_CONFIRMED),
            _SINCE,
            _option(
                ("--until",), "end of the period (inclusive)", partial(_parse_bound, is_end=True), "T", default="now"
            ),
            _option(("--dry-run",), "print the differences, as Diff does; write nothing", forms=DIFFERENCES),
            _option(("--yes",), "skip the confirmation prompt of --prefix and --all"),
            _option(("--skip",), "leave the keys that can't be undone as they are; this can split transactions"),
            _option(
                ("--with-ttl",), "also recreate or delete keys with a TTL, and take back renewals; they may be locks"
            ),
        ),
        "An undo is a new write, and can be undone too. With --prefix it needs --since, and reverts each transaction\n"
        "completely or not at all. It is atomic up to 10,000 keys and 8 MiB, if it replaces at most 16 MiB. Beyond\n"
        "that it writes batches, and first prints the command that resumes it.\n"
        "Writes nothing, and exits with 1, if a key changed after --until, is a collection that may have changed,\n"
        "or lacks its old value. Exits with 7 if a key changes while the undo runs.\n" + _TIMES,
        (
            "Undo app/url",
            "Undo app/url --to-version 12",
            "Undo --prefix app/ --since 10m --dry-run",
            "Undo --prefix app/ --since 2h --until 90m --skip",
        ),
        writes=True,
        forms=Forms(plain=OK.plain, json=OK.json, terminal=_totals),
        topic=_TOPIC,
    ),
)
