"""The command table entry of `Watch`. Its implementation is imported on demand, so other commands don't load it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option, parse_bytes
from raftkv.cli.kv.locks_table import KILL_MODE, check_kill_mode
from raftkv.cli.output.forms import EVENTS
from raftkv.cli.output.results import Feed, Result
from raftkv.protocol.local_paths import check_local

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session


async def watch(session: Session, call: Call) -> Result:
    """Return the endless stream of the changes of a key or prefix."""
    from raftkv.cli.kv.jobs.executables import check_program
    from raftkv.cli.kv.watch import Delivery

    if call.words and "key" in call.options:
        raise UsageError("Watch takes PREFIX or --key, not both")
    if "after" in call.options and "state" in call.options:
        raise UsageError("Watch takes --after or --state, not both")
    check_kill_mode(call)
    if call.program:
        check_program(call.program[0])
    return Feed(Delivery(session, call).run)


def _parse_file(text: str) -> str:
    if text in ("", "-") or "\0" in text:
        raise ValueError(f"{text!r} is not a file name; specify the file that keeps the token")
    return check_local(text)


WATCH = Command(
    "Watch",
    "stream the changes of keys that begin with PREFIX",
    watch,
    (Argument("PREFIX", required=False, completes="keys"),),
    (
        Option(("--key",), "watch only this key", parse_bytes, "KEY", variable=False, completes="keys"),
        Flag(("--initial",), "list the current pairs first, unless the watch resumes", variable=False),
        Flag(("--keys",), "omit the values", variable=False),
        Flag(("--progress",), "also report progress events, about every 2 seconds", variable=False),
        Option(("--after",), "resume after the event with this token (see -o json)", str, "TOKEN", variable=False),
        Option(("--state",), "save the token in FILE, and resume from it", _parse_file, "FILE", variable=False),
        Flag(("--keep-waiting",), "wait through outages, instead of exiting after --timeout", variable=False),
        KILL_MODE,
    ),
    "Prints one line per event until Ctrl-C: put, ttl, delete or expire, in order per shard. `reset` means that\n"
    "changes were missed: discard what you know. The current pairs follow it, and `synced` ends each listing.\n"
    "With COMMAND, runs that for each event in turn instead, with RAFTKV_EVENT, RAFTKV_KEY and RAFTKV_REVISION in its\n"
    "environment and the value on its standard input. If it fails, the watch stops with exit code 1.\n"
    "A collection has no value here, but its type and operations; COMMAND gets RAFTKV_TYPE and RAFTKV_OPERATIONS.\n"
    "Without --keep-waiting, exits with 3 if the cluster doesn't confirm within --timeout that it is up to date.",
    ("Watch user:", "Watch --key config --initial -o json", "Watch jobs/ --state jobs.token -- ./handle-job"),
    forms=EVENTS,
    in_transaction=InTransaction.REFUSED,
    topic="Ranges",
    takes_program=True,
)
