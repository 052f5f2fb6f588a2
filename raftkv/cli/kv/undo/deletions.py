"""Tells a user at a terminal whether a deletion can be undone, and afterwards by which command.

These reads are a courtesy. They must never fail a deletion or delay it for long, and scripts must never make them.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from raftkv.cli.ctl.retain import briefly, retain_command
from raftkv.cli.interpreter.confirmation import DANGER, can_ask
from raftkv.cli.interpreter.options import ALL, FROM, NO_OPTIONS, PREFIX, TO, YES, OptionValues
from raftkv.cli.interpreter.pasting import command_line, suggest
from raftkv.cli.interpreter.words import WORDS_SHOWN, show_words
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Done, DoneSoFar
from raftkv.protocol.durations import format_duration

if TYPE_CHECKING:
    from raftkv.cli.interpreter.command_table import Call
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.undo.rules import Journal


def _is_attended(session: Session, call: Call) -> bool:
    """Whether a user reads the messages. A one-shot command with redirected output and no question is in a script."""
    if sys.stderr is None or not sys.stderr.isatty():
        return False
    is_asked = any(option in call.options for option in (PREFIX, ALL, FROM, TO)) and not call.get(YES) and can_ask()
    return session.is_interactive or (session.one_shot and (sys.stdout.isatty() or is_asked))


def undo_command(session: Session, prefix: bytes, since_us: int, until_us: int | None, *flags: str) -> str:
    from raftkv.protocol.timestamps import format_exact

    keys: list[str | bytes] = ["--prefix", prefix] if prefix else ["--all"]
    if prefix.startswith(b"--") and not session.is_interactive:  # the parser would suspect a missing value
        keys = [b"--prefix=" + prefix]
    until = () if until_us is None else ("--until", format_exact(until_us))
    return command_line(session, "raftkv-kv", "undo", (), *keys, "--since", format_exact(since_us), *until, *flags)


async def _journals(session: Session, call: Call, prefix: bytes) -> dict[bytes, Journal] | None:
    """Return the journal of the prefix, or else those of its retained parts, by their prefixes; None if unknown."""
    from raftkv.client.undo.changes import shards_of
    from raftkv.client.undo.rules import read_rules, select
    from raftkv.protocol.errors import NotRetained

    async def read() -> dict[bytes, Journal]:
        kv = session.kv(call.options)
        found: dict[bytes, Journal] = {}
        shards = await shards_of(kv, prefix)
        rules = await read_rules(kv, prefix, shards)
        for part in sorted({max(rule, prefix, key=len) for rule in rules}):
            if not part.startswith(tuple(found)):
                with suppress(NotRetained):
                    found[part] = select(rules, part, shards)
        return found

    return await briefly(session, call, read())


async def preview_undo(session: Session, call: Call, prefix: bytes) -> OptionValues:
    """Say whether a deletion under the prefix can be undone. Return options that adapt its confirmation."""
    if not _is_attended(session, call) or (journals := await _journals(session, call, prefix)) is None:
        return NO_OPTIONS
    program = session.settings.program
    exceptions = "except for collections; keys with a TTL need --with-ttl"
    if prefix in journals:
        keep_s = min(state.keep_ms for state in journals[prefix].states.values()) / 1000
        note(f"{program}: this can be undone for {format_duration(keep_s)}, {exceptions}")
        return NO_OPTIONS.with_value(DANGER, "these keys will be deleted")
    if journals:
        note(f"{program}: this can be undone only for the prefixes {show_words([*journals])}, {exceptions}")
        return NO_OPTIONS.with_value(DANGER, "these keys will be deleted, permanently if they are not retained")
    suggest(session, "this can't be undone; to keep old values, first run:", retain_command(session, prefix))
    return NO_OPTIONS


async def with_undo_hint(session: Session, call: Call, prefix: bytes, delete: Callable[[], Awaitable[Done]]) -> Done:
    """Run a deletion under the prefix, and show the command that undoes its period, by the leaders' clocks."""
    before = await _journals(session, call, prefix) if _is_attended(session, call) else None
    if not before:
        return await delete()

    def commands(after: dict[bytes, Journal]) -> list[str]:
        return [
            undo_command(session, part, min(_clocks_us(journal)), max(_clocks_us(after.get(part)), default=None))
            for part, journal in before.items()
            if part == prefix or part not in after or _sizes(after[part]) != _sizes(journal)
        ]

    async def find() -> list[str]:
        return commands(await _journals(session, call, prefix) or {})

    try:
        done = await delete()
    except asyncio.CancelledError:  # the user has probably noticed the mistake
        suggest(session, "to undo the changes so far:", *commands({}))
        raise
    what = "this" if prefix in before else "the retained part of this"
    return _then_suggest(session, done, what, find) if done.fields["deleted"] else done


def _clocks_us(journal: Journal | None) -> list[int]:
    return [] if journal is None else [state.now_us for state in journal.states.values()]


def _sizes(journal: Journal) -> dict[int, int]:
    return {shard: state.size_bytes for shard, state in journal.states.items()}


def with_undo_hint_for_keys(session: Session, call: Call, done: Done, deleted: Sequence[bytes]) -> Done:
    """Return the result of a Delete, followed by the command that restores each of a few `deleted` keys."""
    if not 0 < len(deleted) <= WORDS_SHOWN or not _is_attended(session, call):
        return done
    from raftkv.client.tasks import gather_ordered

    async def command_for(key: bytes) -> str | None:
        for change in [each async for each in session.kv(call.options).changes(key=key, limit=1)]:
            if change.kind == "delete" and change.old_value is not None:
                flags = ["--with-ttl"] if change.old_ttl_s else []
                return command_line(
                    session, "raftkv-kv", "undo", [key], "--to-version", str(change.old_version), *flags
                )
        return None

    async def find() -> list[str]:
        found = await gather_ordered((briefly(session, call, command_for(key)) for key in deleted), WORDS_SHOWN)
        return [command for command in found if command]

    return _then_suggest(session, done, "this", find)


def _then_suggest(session: Session, done: Done, what: str, find: Callable[[], Awaitable[list[str]]]) -> Done:
    async def rest() -> None:
        with session.on_interrupt("the deletion is complete"):
            commands = await find()
        if commands:
            suggest(session, f"to undo {what}:", *commands)

    return DoneSoFar(done.fields, rest=rest)
