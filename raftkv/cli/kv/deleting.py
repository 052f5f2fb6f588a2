"""`Delete`, of keys or of a prefix."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option, parse_bytes
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.kv.key_hints import about_escapes, hint_at_escapes, hint_at_glob, looks_escaped
from raftkv.cli.kv.options import FROM, IF_VERSION, KEYS_IN_FLIGHT, TO, check_if_version, has_bounds
from raftkv.cli.kv.ranges import count_range, partial_failure, sample_keys
from raftkv.cli.kv.undo.deletions import preview_undo, with_undo_hint, with_undo_hint_for_keys
from raftkv.cli.output.forms import OK, Forms
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Previewed, Result, count
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import as_keys
from raftkv.protocol.errors import Denied, NotAuthenticated, RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

_KEY_ADVICE = "use --prefix without the *, or put -- before it if it is a key"


async def delete(session: Session, call: Call) -> Result:
    """Remove keys."""
    if PREFIX in call.options or call.get(ALL) or has_bounds(call):
        return await delete_prefix(session, call)
    if not call.words:
        raise UsageError(f"Delete needs more arguments: usage: {call.command.usage}")
    if_version = call.get(IF_VERSION)
    if if_version is not None and len(call.words) > 1:
        raise UsageError("Delete --if-version takes one key; for several, use one Delete each in a transaction")
    txn = session.open_transaction(call.options)
    await check_if_version(session, call, txn)
    doubtful = call.words[: len(call.words) - call.literal]
    patterns = {key for key in doubtful if key.endswith(b"*") or looks_escaped(key)}
    if txn is not None:
        for key in sorted(patterns):
            if await session.look_up(call.options, key) is None:
                _refuse_pattern(call, key, _KEY_ADVICE)
        for key in call.words:
            await txn.delete(key)
        return Done()
    client = session.kv(call.options)
    deleted: list[bytes] = []

    async def delete_one(key: bytes) -> None:
        if await client.delete(key, if_version=if_version):
            deleted.append(key)
        elif key not in patterns:
            hint_at_escapes(session.settings.program, key)

    def check_patterns() -> None:
        for key in sorted(patterns.difference(deleted)):
            _refuse_pattern(call, key, _KEY_ADVICE)

    if len(call.words) == 1:
        await delete_one(call.words[0])
        check_patterns()
        return with_undo_hint_for_keys(session, call, Done({"existed": bool(deleted)}), deleted)
    keys = as_keys(call.words)  # a key that is too large must be refused before any other is deleted
    await gather_ordered((delete_one(key) for key in keys), KEYS_IN_FLIGHT)
    check_patterns()
    return with_undo_hint_for_keys(session, call, Done({"deleted": len(deleted)}), sorted(deleted))


async def preview_prefix_deletion(session: Session, call: Call) -> Result:
    """Tell the user how many and which keys `Delete --prefix` would delete, before it is confirmed.

    If there are none, return the final result. The deletion must not run then: it would find keys created since.
    """
    prefix = _prefix_to_delete(call)
    number = await count_range(session, call, prefix)
    keys = (
        f"{count(number, 'key')} begin{'s' if number == 1 else ''} with {show_word(prefix)}"
        if prefix
        else (f"there {'is' if number == 1 else 'are'} {count(number, 'key')} in total")
    )
    reader = session.open_transaction(call.options) or session.kv(call.options)
    sample = f": {await sample_keys(reader, prefix, call.get(FROM), call.get(TO))}" if number else ""
    note(f"{session.settings.program}: {keys}{' (within the bounds)' if has_bounds(call) else ''}{sample}")
    if number == 0:
        _refuse_pattern(call, prefix, "omit the *")
        hint_at_glob(session, prefix, suggest=False)
        return Done({"deleted": 0})
    return Previewed(await preview_undo(session, call, prefix))


async def delete_prefix(session: Session, call: Call) -> Result:
    """Delete all keys that begin with --prefix, in batches. Return how many there were."""
    prefix = _prefix_to_delete(call)
    txn = session.open_transaction(call.options)
    if txn is not None:
        if not (deleted := await _delete_range(txn.delete_prefix, call, prefix)):
            _refuse_pattern(call, prefix, "omit the *")
        return Done({"deleted": deleted})
    return await with_undo_hint(session, call, prefix, partial(_delete_in_batches, session, call, prefix))


async def _delete_in_batches(session: Session, call: Call, prefix: bytes) -> Done:
    client, deleted = session.kv(call.options), 0

    def resume_advice() -> str:
        return f"at least {count(deleted, 'key')} deleted; run the same command again to delete the rest"

    with progress(str(call), None) as show:

        def note_deleted(number: int) -> None:
            nonlocal deleted
            deleted = number
            show(number, "")

        try:
            with session.on_interrupt(resume_advice):
                deleted = await _delete_range(partial(client.delete_prefix, progress=note_deleted), call, prefix)
        except RaftKVError as failure:
            is_refused = isinstance(failure, Denied | NotAuthenticated) and not deleted
            raise partial_failure(session, call, failure, "" if is_refused else resume_advice()) from None
    if deleted == 0:
        _refuse_pattern(call, prefix, "omit the *")
        hint_at_glob(session, prefix, suggest=False)
    return Done({"deleted": deleted})


def _delete_range(delete_prefix: Callable[..., Awaitable[int]], call: Call, prefix: bytes) -> Awaitable[int]:
    """Call the SDK's `delete_prefix`, which refuses an empty prefix."""
    if not has_bounds(call):
        return delete_prefix(prefix) if prefix else delete_prefix(all=True)
    start, end = call.get(FROM), call.get(TO)
    return delete_prefix(prefix, start=start, end=end) if prefix else delete_prefix(start=start, end=end)


def _refuse_pattern(call: Call, text: bytes, advice: str) -> None:
    """Raise if a key or prefix that matched nothing looks like a glob pattern or escaped: the intended keys remain."""
    if text.endswith(b"*"):
        problem = f"{show_word(text)} matches no key, because it is not a glob pattern; {advice}"
    elif looks_escaped(text):
        problem = about_escapes(text)
    else:
        return
    raise LocalFailure(f"{call.command.name}: {problem}", ExitCode.NOT_FOUND)


def _prefix_to_delete(call: Call) -> bytes:
    """Return the prefix of a Delete of a range. Raise UsageError if it also selects keys otherwise."""
    if call.get(ALL) and (call.words or any(option in call.options for option in (PREFIX, FROM, TO, IF_VERSION))):
        raise UsageError("Delete --all deletes all keys, so it takes no KEY, --prefix, --from, --to or --if-version")
    if call.words:
        raise UsageError("Delete takes either keys, or --prefix, --from and --to")
    if IF_VERSION in call.options:
        raise UsageError("Delete takes --if-version only with a key")
    return call.get(PREFIX, b"")


def _deletion_line(done: Done) -> list[str]:
    number = done.fields.get("deleted", done.fields.get("existed"))
    return ["OK" if number is None else f"{count(int(number), 'key')} deleted"]


DELETION = Forms(plain=OK.plain, json=OK.json, terminal=_deletion_line)
"""How Delete reports its result. A transaction deletes without reading, so it has no number to show."""


_DANGER = "these keys will be permanently deleted"
PREFIX = Option(
    ("--prefix",),
    "delete all keys that begin with P; reports their number and prompts on a terminal, otherwise requires --yes",
    parse_bytes,
    "P",
    variable=False,
    completes="keys",
    danger=_DANGER,
    preview=preview_prefix_deletion,
    if_empty="delete all keys; write `Delete --all` if that is meant, or only --from and --to for a range",
)
ALL = Flag(
    ("--all",),
    "delete all keys, in all Redis databases unless --db selects one; prompts like --prefix",
    variable=False,
    danger="all keys will be permanently deleted",
    preview=preview_prefix_deletion,
)
YES = Flag(("--yes",), "skip the confirmation prompt of --prefix, --all, --from and --to", variable=False)

_BOUNDS = tuple(replace(bound, danger=_DANGER, preview=preview_prefix_deletion) for bound in (FROM, TO))

DELETE = Command(
    "Delete",
    "delete KEYs, or all keys with a --prefix",
    delete,
    (Argument("KEY", required=False, many=True, completes="keys", is_destructive=True),),
    (PREFIX, ALL, YES, *_BOUNDS, IF_VERSION),
    "Prints the number of deleted keys on a terminal, and OK in a pipe or inside a transaction.\n"
    "A missing key is not an error, but the exit code is 4 if it, or a prefix without keys, ends with * or has an\n"
    "escape such as \\xff. Outside a transaction, deleting several keys is not atomic.\n"
    "In scripts and the shell, quote a key that looks like shell syntax, such as a;, &&, $KEY, #1, >f or |.",
    ("Delete greeting", "Delete user:1 user:2", "Delete lock --if-version 7", "Delete --prefix session:"),
    writes=True,
    pipelines=True,
    in_transaction=InTransaction.PART,
    forms=DELETION,
    aliases=("del",),
    topic="Keys",
)
