"""`Diff` compares a prefix with another one, in this cluster or another, or with a file or directory."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, closing
from typing import TYPE_CHECKING

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.interpreter.command_table import Argument, Call, Command, Flag, InTransaction, Option
from raftkv.cli.interpreter.options import OUTPUT, SNAPSHOT
from raftkv.cli.kv.key_hints import hint_at_glob
from raftkv.cli.kv.sources import COMPARED_FILE, FILE_OPTIONS
from raftkv.cli.output.differences import DIFFERENCES, DIFFERENT_KEYS, Difference, summary_of
from raftkv.cli.output.printers import note
from raftkv.cli.output.results import Lines, Result
from raftkv.cli.settings.credentials import context_session
from raftkv.client.ranges.comparing import Side, is_equal, matches
from raftkv.protocol.errors import RaftKVError

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.collections import Collections


async def diff(session: Session, call: Call) -> Result:
    """Return what would turn the keys of PREFIX into those of the other side."""
    path = call.get(COMPARED_FILE)
    has_other = len(call.words) == 2 or OTHER_CONTEXT in call.options
    if has_other == (path is not None):
        raise UsageError("Diff compares PREFIX either with OTHER or --other-context NAME, or with --file PATH")
    if has_other and (given := [option for option in FILE_OPTIONS if option in call.options]):
        raise UsageError(f"Diff takes {given[0].names[-1]} only with --file")

    async def differences() -> AsyncIterator[Difference | str]:
        counts: Counter[str] = Counter()
        async with aclosing(_with_prefix(session, call) if path is None else _with_file(session, call, path)) as found:
            async for difference in found:
                counts[difference.change] += 1
                yield difference
        if call.get(OUTPUT, session.settings.output) != "table":
            return
        if counts:
            yield summary_of(counts)
        else:  # any part would set the exit code
            note(summary_of(counts))

    return Lines(differences(), ExitCode.DIFFERENT, reads_snapshot=True)


async def _snapshot(stack: AsyncExitStack, session: Session, call: Call) -> Collections:
    return session.collections(
        call.options, await stack.enter_async_context(session.reader(call.options.with_value(SNAPSHOT, True)))
    )


async def _with_prefix(session: Session, call: Call) -> AsyncGenerator[Difference, None]:
    async with AsyncExitStack() as stack:
        name = call.get(OTHER_CONTEXT)
        other = session if name is None else context_session(session, name)
        if other is not session:
            stack.push_async_callback(other.close)
        here = there = await _snapshot(stack, session, call)
        try:
            if other is not session:
                there = await _snapshot(stack, other, call)
        except RaftKVError as error:
            text = describe(error, controllers=other.settings.controllers)
            raise LocalFailure(f"{call}: context {other.settings.cluster}: {text}", exit_code_of(error)) from None
        old, new = Side.scanned(here, call.words[0]), Side.scanned(there, call.words[-1])
        if old.prefix and not await here._kv._has_keys(old.prefix) and not await there._kv._has_keys(new.prefix):
            hint_at_glob(session, old.prefix)
            raise LocalFailure(f"{call}: neither side has a key, so nothing was compared", ExitCode.NOT_FOUND)
        async for batch in await stack.enter_async_context(aclosing(matches(old, new, skips_equal=True))):
            for match in batch:
                if not await is_equal(old, new, match):
                    yield Difference(*match)


async def _with_file(session: Session, call: Call, path: bytes) -> AsyncGenerator[Difference, None]:
    from raftkv.cli.kv.sorted_source import SortedSource

    async with AsyncExitStack() as stack:
        source = stack.enter_context(closing(await SortedSource.load(session, call, path, call.words[0])))
        stored = Side.scanned(await _snapshot(stack, session, call), source.prefix)
        async for difference in await stack.enter_async_context(aclosing(source.differences(stored))):
            yield difference


OTHER_CONTEXT = Option(
    ("--other-context",),
    "read OTHER, by default the same prefix, from this context's cluster",
    str,
    "CONTEXT",
    variable=False,
)
KEYS_ONLY = Flag(("--keys",), "print only the keys that differ, not their values", variable=False, forms=DIFFERENT_KEYS)
DIFF = Command(
    "Diff",
    "compare PREFIX with another prefix, cluster or file",
    diff,
    (Argument("PREFIX", completes="keys"), Argument("OTHER", required=False, completes="keys")),
    (OTHER_CONTEXT, COMPARED_FILE, KEYS_ONLY, *FILE_OPTIONS),
    "Compares the keys after their prefixes, in a snapshot of each cluster. The exit code is 0 if the sides are\n"
    "equal, 9 if not, and 4 if neither of two prefixes has a key. In a pipe, prints `- KEY<TAB>VALUE` for PREFIX\n"
    "and `+ KEY<TAB>VALUE` for the other side, escaped as by Scan. A terminal shows the changed lines.\n"
    "Keys also differ in their type, or if only one has a TTL. Expiry times are compared only with a file's.",
    ("Diff prod/ staging/", "Diff app/ --other-context standby", "Diff app/ --file conf/"),
    forms=DIFFERENCES,
    in_transaction=InTransaction.REFUSED,
    topic="Trees",
)
