"""The `raftkv-kv` commands Cp and Mv. `client/ranges/copying.py` does their work."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.words import escape_bytes, show_word
from raftkv.cli.kv.key_hints import hint_at_absent_key, hint_at_glob
from raftkv.cli.kv.ranges import partial_failure
from raftkv.cli.output.forms import OK, Forms, json_bytes, printable
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Lines, Result, count
from raftkv.client.ranges.names import DELIMITERS
from raftkv.protocol.errors import BadRequest, RaftKVError, TargetExists, TooLarge
from raftkv.protocol.limits import KEY_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.txn.copying import Copy, Step


async def copy_keys(session: Session, call: Call) -> Result:
    """Copy or move a key, or all keys with a prefix."""
    copy = _copy_of(session, call)
    if not call.get(BARE_PREFIX):
        await _check_separators(session, call, copy)
    if call.get(DRY_RUN):
        return Lines(_planned(session, call, copy))
    number = await _in_batches(session, call, copy) if call.get(BATCHES) else len(await _atomic(session, call, copy))
    return Done({"moved" if copy.moves else "copied": number})


async def _check_separators(session: Session, call: Call, copy: Copy) -> None:
    """Refuse a FROM or TO whose final / or : was probably forgotten."""
    source, advice = copy.source, "add the separator, or --bare-prefix if you mean that"
    if copy.target.endswith(DELIMITERS) != source.endswith(DELIMITERS):
        key = source + b"KEY" * copy.recursive
        names = f"{show_word(key)} would become {show_word(copy.target_of(key))}"
        advice = advice if copy.recursive else "name both keys in full, or add --bare-prefix if you mean that"
        raise UsageError(f"{call}: only one of FROM and TO ends with / or :, so {names}; {advice}")
    if not copy.recursive or source.endswith(DELIMITERS) or len(source) == KEY_BYTES_MAX:
        return
    kv, trees = session.kv(call.options), [source + each for each in DELIMITERS]
    if [name for tree in trees async for name in kv.ls(tree, limit=1)]:
        others = [name async for name in kv.ls(source, limit=len(trees) + 2) if name not in (source, *trees)]
        if others:
            covers = f"FROM doesn't end with / or :, so it also covers {show_word(others[0])}"
            raise UsageError(f"{call}: {covers}; {advice}")


def _copy_of(session: Session, call: Call) -> Copy:
    from raftkv.client.txn.copying import Copy

    name, (source, target) = call.command.name, call.words
    if (empty := database_prefix(call)) in (source, target):
        raise UsageError(f"{name}: {'FROM' if source == empty else 'TO'} is empty")
    if call.get(BATCHES) and not call.get(RECURSIVE):
        raise UsageError(f"{name} takes --batches only with --recursive")
    if call.get(BATCHES) and session.in_transaction:
        raise UsageError(f"{name} --batches is not allowed inside a transaction")
    try:
        return Copy.of(source, target, call.get(RECURSIVE), call.get(OVERWRITE), moves=name == "Mv")
    except BadRequest as error:
        raise UsageError(f"{name}: {error}") from None


async def _atomic(session: Session, call: Call, copy: Copy) -> list[Step]:
    from raftkv.client.txn.copying import IN_BATCHES

    kv, txn = session.kv(call.options), session.open_transaction(call.options)
    dry_run = call.get(DRY_RUN)
    try:
        if txn is None:
            steps = await kv.run_transaction(lambda txn: copy.within(txn, dry_run=dry_run))
        else:
            steps = await copy.within(txn, dry_run=dry_run)
    except TargetExists as error:
        raise LocalFailure(f"{call}: {_exists(error)}; nothing was written") from None
    except TooLarge as error:
        if error.advice == IN_BATCHES:
            outside = " outside a transaction" if txn is not None else ""
            error.advice = f"each key counts with its target; --batches{outside} takes any number, but is not atomic"
        raise LocalFailure(f"{call}: {error}; nothing was written") from None
    if steps:
        return steps
    if copy.recursive:
        hint_at_glob(session, copy.source, suggest=not copy.moves)
        raise LocalFailure(f"{call}: no key begins with this prefix", ExitCode.NOT_FOUND)
    hint_at_absent_key(session.settings.program, copy.source)
    advice = "; for all keys with this prefix, use --recursive" if copy.source.endswith(DELIMITERS) else ""
    raise LocalFailure(f"{call}: key not found{advice}", ExitCode.NOT_FOUND)


def _exists(error: TargetExists) -> str:
    return f"the target {show_word(error.key or b'')} exists; --overwrite replaces it"


async def _in_batches(session: Session, call: Call, copy: Copy) -> int:
    from raftkv.client.ranges.copying import BatchedCopy

    kv, done, verb = session.kv(call.options), 0, "moved" if copy.moves else "copied"

    def resume_advice() -> str:
        if not batches.has_begun:
            return "nothing was written"
        return f"at least {count(done, 'key')} {verb}; run the command again to resume"

    with progress(str(call), None) as show:

        def note_done(number: int) -> None:
            nonlocal done
            done = number
            show(number, "")

        batches = BatchedCopy(kv, copy, note_done)
        try:
            with session.on_interrupt(resume_advice):
                await batches.run()
        except TargetExists as error:
            raise LocalFailure(f"{call}: {_exists(error)}; {resume_advice()}") from None
        except TooLarge as error:
            raise LocalFailure(f"{call}: {error}; {count(done, 'other key')} {verb}") from None
        except RaftKVError as error:
            raise partial_failure(session, call, error, resume_advice()) from None
    rest = [key async for key, _ in kv.scan(copy.source, limit=1, keys_only=True)]
    if rest and copy.moves:
        note(f"{session.settings.program}: {call}: keys written during the move remain, such as {show_word(rest[0])}")
    elif not rest and not done:  # not an error, because an earlier run may have finished the move
        note(f"{session.settings.program}: {call}: no key begins with this prefix")
    return done


async def _planned(session: Session, call: Call, copy: Copy) -> AsyncIterator[Step]:
    from raftkv.client.ranges.copying import BatchedCopy

    number = 0
    if call.get(BATCHES):
        try:
            async with aclosing(BatchedCopy(session.kv(call.options), copy).steps()) as steps:
                async for step in steps:
                    number += 1
                    yield step
        except TargetExists as error:
            raise LocalFailure(f"{call}: {_exists(error)}; nothing was written") from None
    else:
        for step in await _atomic(session, call, copy):
            number += 1
            yield step
    note(f"{session.settings.program}: {call}: {count(number, 'key')}; nothing was written")


_STEPS = Forms(
    plain=lambda step: [escape_bytes(step.source) + b"\t" + escape_bytes(step.target)],
    json=lambda step: {"from": json_bytes(step.source), "to": json_bytes(step.target)},
    table=lambda step: [f"{printable(step.source)} -> {printable(step.target)}"],
)
_COUNTED = Forms(
    plain=OK.plain,
    json=OK.json,
    terminal=lambda done: [f"{count(number, 'key')} {verb}" for verb, number in done.fields.items()],
)
_ARGUMENTS = (Argument("FROM", completes="keys"), Argument("TO", completes="keys"))
RECURSIVE = Flag(("-r", "--recursive"), "FROM and TO are prefixes: take all keys that begin with FROM", variable=False)
OVERWRITE = Flag(("--overwrite",), "replace targets that exist", variable=False)
BARE_PREFIX = Flag(("--bare-prefix",), "accept a FROM or TO that seems to lack its final / or :", variable=False)
BATCHES = Flag(("--batches",), "with --recursive: take any number of keys, in resumable batches", variable=False)
DRY_RUN = Flag(("--dry-run",), "print each key and its target; write nothing", variable=False, forms=_STEPS)

_OPTIONS = (RECURSIVE, OVERWRITE, BARE_PREFIX, BATCHES, DRY_RUN)

COPY_COMMANDS = (
    Command(
        "Cp",
        "copy a key, or all keys with a prefix",
        copy_keys,
        _ARGUMENTS,
        _OPTIONS,
        "Atomically copies keys of any type with their remaining TTLs, up to 5,000 keys or 8 MiB. If a target exists,\n"
        "nothing is written and the exit code is 1. Other keys that begin with TO stay. Without a source, the exit\n"
        "code is 4. Neither prefix may begin with the other.\n"
        "With --batches only each batch is atomic. To resume, repeat the command: it skips targets that are equal.",
        ("Cp app/url app/url.old", "Cp -r prod/ staging/", "Cp -r staging/ prod/ --overwrite --dry-run"),
        writes=True,
        forms=_COUNTED,
        in_transaction=InTransaction.PART,
        aliases=("copy",),
        topic="Trees",
    ),
    Command(
        "Mv",
        "rename a key, or all keys with a prefix",
        copy_keys,
        _ARGUMENTS,
        _OPTIONS,
        "Works like Cp, and deletes each source in the commit that writes its target. A concurrent write under FROM\n"
        "is never lost: it is either moved, or stays where it was written.\n"
        "With --batches only each batch is atomic. To resume, repeat the command.",
        ("Mv app/ulr app/url", "Mv -r app/ shop/", "Mv -r log/ archive/log/ --batches"),
        writes=True,
        forms=_COUNTED,
        in_transaction=InTransaction.PART,
        aliases=("rename",),
        topic="Trees",
    ),
)
