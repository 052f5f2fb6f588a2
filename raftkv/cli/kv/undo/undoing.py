"""`Undo` reverts a key or a prefix.

A confirmed undo is planned twice, for the preview and for the write. It must never write a plan that differs from the
one that the user has seen.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, Option, parse_bytes, parse_count
from raftkv.cli.interpreter.options import NO_OPTIONS, Named
from raftkv.cli.interpreter.pasting import suggest
from raftkv.cli.interpreter.words import WORDS_SHOWN, show_word, show_words
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.ranges import partial_failure
from raftkv.cli.kv.undo.advice import not_retained, refused
from raftkv.cli.kv.undo.changes import ABOUT_TIMES, SINCE, TOPIC
from raftkv.cli.kv.undo.deletions import undo_command
from raftkv.cli.output.differences import DIFFERENCES, Difference, summary_of
from raftkv.cli.output.forms import OK, Forms
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Lines, Previewed, Result, count
from raftkv.client.undo.changes import now_us
from raftkv.client.undo.steps import Step, plan_key, write_key
from raftkv.protocol.errors import OBSTACLES, NotRetained, RaftKVError, UndoConflict, UndoRefused
from raftkv.protocol.timestamps import format_exact, from_unix_us, parse_bound

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.undo.prefixes import UndoPlan

SKIPPED_SHOWN = 20
"""Only a dry run names more skipped keys."""
STEPS_AT_ONCE = 1_000
"""Ctrl-C is handled after so many steps of a plan."""

PREVIEWED: Named[bytes | None] = Named("previewed", None)
"""The digest of the plan that the user has confirmed."""


async def undo(session: Session, call: Call, *, is_preview: bool = False) -> Result:
    """Undo a key or a prefix, or only report what that would change."""
    _check_options(call)
    if call.get(DRY_RUN):
        return Lines(_dry_run(session, call))
    try:
        if call.words:
            return await _undo_key(session, call)
        async with AsyncExitStack() as stack:
            with progress("Planning", None, counted=False):
                plan = await stack.enter_async_context(_plan(session, call))
            return await (_preview if is_preview else _undo_prefix)(session, call, plan)
    except (NotRetained, UndoRefused) as error:
        raise await _failure(session, call, error) from None


def _check_options(call: Call) -> None:
    since, until = call.get(SINCE), call.get(UNTIL)
    if len(call.words) + (PREFIX in call.options) + call.get(ALL) != 1:
        raise UsageError("Undo takes either a KEY, or --prefix P with --since T")
    if call.words and (since or until or call.get(SKIP)):
        raise UsageError("Undo takes --since, --until and --skip only with --prefix; for a KEY, use --to-version")
    if not call.words and TO_VERSION in call.options:
        raise UsageError("Undo takes --to-version only with a KEY")
    if not call.words and since is None:
        raise UsageError("Undo --prefix needs --since, such as --since 10m; Changes lists the times of past changes")
    if since and until and until < since:
        raise UsageError("Undo: --until is before --since")


async def _failure(session: Session, call: Call, error: NotRetained | UndoRefused) -> LocalFailure:
    if isinstance(error, UndoRefused):
        return refused(call, error)
    subject = call.words[0] if call.words else call.get(PREFIX, b"")
    return await not_retained(session, call, error, subject, bool(call.words))


async def _step_of_key(session: Session, call: Call) -> Step:
    return await plan_key(session.kv(call.options), call.words[0], call.get(TO_VERSION), call.get(WITH_TTL))


async def _undo_key(session: Session, call: Call) -> Result:
    step = await _step_of_key(session, call)
    found = await write_key(session.kv(call.options), step)
    restored, deleted = int(step.is_needed and found is not None), int(step.is_needed and found is None)
    return Done({"restored": restored, "deleted": deleted, "version": 0 if found is None else found.version})


def _plan(session: Session, call: Call) -> AbstractAsyncContextManager[UndoPlan]:
    from raftkv.client.undo.prefixes import Planning  # loads sqlite3

    kv, since = session.kv(call.options), call.get(SINCE)
    assert since is not None
    return Planning(kv, call.get(PREFIX, b""), since, call.get(UNTIL), call.get(WITH_TTL))


async def _paced(steps: Iterable[Step]) -> AsyncIterator[Step]:
    for number, step in enumerate(steps, 1):
        if number % STEPS_AT_ONCE == 0:
            await asyncio.sleep(0)
        yield step


async def _dry_run(session: Session, call: Call) -> AsyncIterator[Difference]:
    counts: Counter[str] = Counter()

    def difference_of(step: Step) -> Difference:
        difference = Difference(step.key.removeprefix(call.get(PREFIX, b"")), *step.sides())
        counts[difference.change] += 1
        return difference

    try:
        if not call.words:
            async with _plan(session, call) as plan:
                async for step in _paced(plan.steps()):
                    yield difference_of(step)
                _check_obstacles(session, call, plan)
        elif (step := await _step_of_key(session, call)).is_needed:
            yield difference_of(step)
    except (NotRetained, UndoRefused) as error:
        raise await _failure(session, call, error) from None
    note(f"{session.settings.program}: {call}: {summary_of(counts)}; nothing was written")


def _check_obstacles(session: Session, call: Call, plan: UndoPlan) -> None:
    """Raise UndoRefused if a key can't be undone. With --skip, name such keys instead."""
    if not call.get(SKIP):
        plan.refuse_obstacles()
    shown = plan.totals.skipped if call.get(DRY_RUN) else SKIPPED_SHOWN
    for key, obstacle in islice(plan.obstacles(), shown):
        note(f"{session.settings.program}: skipping {show_word(key)}, which {OBSTACLES[obstacle]}")
    if (more := plan.totals.skipped - shown) > 0:
        note(f"{session.settings.program}: skipping {count(more, 'more key')}; --dry-run names all")


async def _digest(plan: UndoPlan) -> bytes:
    digest = hashlib.sha256()
    async for step in _paced(plan.steps()):
        digest.update(b"%d %d %b" % (step.version, len(step.key), step.key))
    return digest.digest()


def _result(session: Session, call: Call, plan: UndoPlan) -> Done:
    restored, deleted, skipped, is_atomic = plan.totals
    if not restored + deleted + skipped:
        state = f"all keys are as they were before {format_exact(plan.since_us)}"
        state = "--since is in the future; check its time zone" if plan.since_us > now_us() else state
        note(f"{session.settings.program}: nothing to undo: {state}")
        hint_at_glob(session, plan.prefix, suggest=False)
    return Done({"restored": restored, "deleted": deleted, "skipped": skipped, "atomic": is_atomic})


async def _preview(session: Session, call: Call, plan: UndoPlan) -> Result:
    _check_obstacles(session, call, plan)
    restored, deleted, _, is_atomic = plan.totals
    if not restored + deleted:
        return _result(session, call, plan)
    sample = show_words([step.key for step in islice(plan.steps(), WORDS_SHOWN + 1)])
    note(
        f"{session.settings.program}: going back to {format_exact(plan.since_us)} restores {count(restored, 'key')} "
        f"and deletes {deleted}{'' if is_atomic else ', in batches'}: {sample}; --dry-run shows the values"
    )
    until = from_unix_us(plan.until_us)
    return Previewed(NO_OPTIONS.with_value(UNTIL, until).with_value(PREVIEWED, await _digest(plan)))


async def _undo_prefix(session: Session, call: Call, plan: UndoPlan) -> Result:
    if PREVIEWED not in call.options:
        _check_obstacles(session, call, plan)
    elif await _digest(plan) != call.get(PREVIEWED) or (plan.totals.skipped and not call.get(SKIP)):
        conflict = "conflict: a key changed after the preview; nothing was written; run the command again"
        raise LocalFailure(f"{call}: {conflict}", ExitCode.CONFLICT)
    if plan.totals.is_atomic:
        await plan.write()
    else:
        await _write_batches(session, call, plan)
    return _result(session, call, plan)


async def _write_batches(session: Session, call: Call, plan: UndoPlan) -> None:
    flags = [flag.names[0] for flag in (SKIP, WITH_TTL, YES) if call.get(flag)]
    resume = undo_command(session, plan.prefix, plan.since_us, plan.until_us, *flags)
    suggest(session, "warning: this undo is too large to be atomic; if it is interrupted, resume it with:", resume)
    done = 0

    def resume_advice() -> str:
        undone = f"at least {count(done, 'key')} undone; run the command above to resume"
        return undone if plan.has_begun else "nothing was written"

    with progress(str(call), plan.totals.restored + plan.totals.deleted) as show:

        def note_done(number: int) -> None:
            nonlocal done
            done = number
            show(number, "")

        try:
            with session.on_interrupt(resume_advice):
                await plan.write(note_done)
        except UndoConflict as error:
            advice = "to undo the remaining keys, run the command above with --skip"
            raise LocalFailure(f"{call}: {error}; {advice}", ExitCode.CONFLICT) from None
        except RaftKVError as error:
            raise partial_failure(session, call, error, resume_advice()) from None


def _totals(done: Done) -> list[str]:
    numbers = {verb: number for verb in ("restored", "deleted", "skipped") if (number := done.fields.get(verb))}
    return [", ".join(f"{count(number, 'key')} {verb}" for verb, number in numbers.items()) or "0 keys changed"]


_DANGER = "these keys will be reverted"

TO_VERSION = Option(("--to-version",), "restore the value that KEY had at version N", parse_count, "N", variable=False)
PREFIX = Option(
    ("--prefix",),
    "undo the changes of all keys that begin with P; prompts on a terminal, otherwise requires --yes",
    parse_bytes,
    "P",
    completes="keys",
    if_empty="undo the changes of all keys; write `Undo --all` if that is meant",
    variable=False,
    danger=_DANGER,
    preview=partial(undo, is_preview=True),
)
ALL = Flag(
    ("--all",), "like --prefix, for all keys", variable=False, danger=_DANGER, preview=partial(undo, is_preview=True)
)
UNTIL = Option(
    ("--until",), "end of the period (inclusive)", partial(parse_bound, is_end=True), "T", default="now", variable=False
)
DRY_RUN = Flag(("--dry-run",), "print the differences, as Diff does; write nothing", forms=DIFFERENCES, variable=False)
YES = Flag(("--yes",), "skip the confirmation prompt of --prefix and --all", variable=False)
SKIP = Flag(("--skip",), "leave the keys that can't be undone as they are; this can split transactions", variable=False)
WITH_TTL = Flag(
    ("--with-ttl",),
    "also recreate or delete keys with a TTL, and take back renewals; they may be locks",
    variable=False,
)
UNDO = Command(
    "Undo",
    "revert a key's last change, or a --prefix to a time",
    undo,
    (Argument("KEY", required=False, completes="keys"),),
    (TO_VERSION, PREFIX, ALL, SINCE, UNTIL, DRY_RUN, YES, SKIP, WITH_TTL),
    "An undo is a new write, and can be undone too. With --prefix it needs --since, and reverts each transaction\n"
    "completely or not at all. It is atomic up to 10,000 keys and 8 MiB, if it replaces at most 16 MiB. Beyond\n"
    "that it writes batches, and first prints the command that resumes it.\n"
    "Writes nothing, and exits with 1, if a key changed after --until, is a collection that may have changed,\n"
    "or lacks its old value. Exits with 7 if a key changes while the undo runs.\n" + ABOUT_TIMES,
    (
        "Undo app/url",
        "Undo app/url --to-version 12",
        "Undo --prefix app/ --since 10m --dry-run",
        "Undo --prefix app/ --since 2h --until 90m --skip",
    ),
    writes=True,
    forms=Forms(plain=OK.plain, json=OK.json, terminal=_totals),
    topic=TOPIC,
)
