"""`Import --atomic` and `--prune`, which compare the source with the cluster and write only what differs.

`importing.py` imports this module only when one of these options is given.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, closing
from functools import partial
from typing import TYPE_CHECKING

import msgpack

from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import Call
from raftkv.cli.interpreter.confirmation import DANGER
from raftkv.cli.interpreter.databases import database_prefix
from raftkv.cli.interpreter.options import NO_OPTIONS, Named
from raftkv.cli.interpreter.words import WORDS_SHOWN, show_word, show_words
from raftkv.cli.kv.bulk_writes import ELEMENT_BYTES
from raftkv.cli.kv.import_options import ALL, ATOMIC, BARE_PREFIX, DRY_RUN, FROM_LINE, OVERWRITE, PREFIX, PRUNE, YES
from raftkv.cli.kv.ranges import partial_failure
from raftkv.cli.kv.sorted_source import SortedSource
from raftkv.cli.kv.sources import SKIP_REFUSED
from raftkv.cli.kv.undo.deletions import preview_undo, with_undo_hint
from raftkv.cli.output.differences import ADDED, CHANGED, REMOVED, Difference, summary_of
from raftkv.cli.output.printers import note
from raftkv.cli.output.progress import progress
from raftkv.cli.output.results import Done, Lines, Previewed, Result, count
from raftkv.client.batches import BatchWriter, BulkWrite, in_halves
from raftkv.client.ranges.comparing import Side
from raftkv.client.ranges.names import DELIMITERS
from raftkv.client.ranges.scan import key_range
from raftkv.client.txn.replacing import BY_EXPORT, ELEMENTS_MAX, collections_of, replace
from raftkv.client.txn.scanned import ScanOptions
from raftkv.client.values import Collection, Value
from raftkv.protocol.errors import RaftKVError, TooLarge, show
from raftkv.protocol.limits import TXN_BYTES_MAX

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session
    from raftkv.client.ranges.groups import Pair
    from raftkv.client.txn.transaction import Transaction

PLAINLY = "no transaction can write a collection of this size: first import it without --atomic and --prune"
KEYS_PER_READ = 100
"""--atomic reads the stored values in steps, so that it stops early if the transaction becomes too large."""

SOURCE: Named[SortedSource | None] = Named("source", None)
"""The source as the preview has read it."""
SPARES_ALL = Named("spares_all", False)
"""The preview has found nothing to delete, so the user hasn't confirmed any deletion."""


async def deploy(session: Session, call: Call) -> Result:
    """Make the stored keys equal to the source's."""
    if call.get(DRY_RUN):
        return Lines(_planned(session, call))
    if _prunes(call):
        return await with_undo_hint(session, call, call.get(PREFIX, b""), lambda: _deploy(session, call))
    return await _deploy(session, call)


async def _deploy(session: Session, call: Call) -> Done:
    with closing(call.get(SOURCE) or await _load(session, call)) as source:
        if call.get(ATOMIC):
            counts = Counter(each.change for each in await _atomic(session, call, source))
        else:
            counts = await _in_batches(session, call, source)
    fields = {"new": counts[ADDED], "replaced": counts[CHANGED], "deleted": counts[REMOVED]}
    fields["unchanged"] = source.pairs - counts[ADDED] - counts[CHANGED]
    summary = "; ".join([", ".join(f"{number} {name}" for name, number in fields.items()), *source.remarks.skipped()])
    note(f"{session.settings.program}: {call}: {count(source.pairs, 'pair')}: {summary}")
    return Done({"pairs": source.pairs, **fields, **source.remarks.refusal_counts()})


async def preview_pruning(session: Session, call: Call) -> Result:
    """Tell the user which keys --prune would delete or replace. The confirmed call gets the source as it was read."""
    source = await _load(session, call)
    counts: Counter[str] = Counter()
    samples: dict[str, list[bytes]] = {ADDED: [], CHANGED: [], REMOVED: []}
    async with aclosing(_differences(session, call, source)) as differences:
        async for each in differences:
            counts[each.change] += 1
            if len(samples[each.change]) <= WORDS_SHOWN:
                samples[each.change].append(source.prefix + each.name)
    previewed = NO_OPTIONS.with_value(SOURCE, source)
    replaces = counts[CHANGED] and not call.get(OVERWRITE)
    if not counts[REMOVED] and not replaces:  # unconfirmed, so it must spare the keys that are written from now on
        return Previewed(previewed.with_value(SPARES_ALL, True).with_value(YES, True))
    if replaces:
        other = f"the source has other values for {count(counts[CHANGED], 'key')}"
        note(f"{session.settings.program}: {other}: {show_words(samples[CHANGED])}")
    if not counts[REMOVED]:
        replacing = previewed.with_value(SPARES_ALL, True).with_value(OVERWRITE, True)
        return Previewed(replacing.with_value(DANGER, "they will be replaced"))
    lacks = f"the source lacks {count(counts[REMOVED], 'key')}"
    lacks += f" with the prefix {show_word(source.prefix)}" if source.prefix else ""
    note(f"{session.settings.program}: {lacks}: {show_words(samples[REMOVED])}")
    return Previewed(previewed | await preview_undo(session, call, source.prefix))


async def _load(session: Session, call: Call) -> SortedSource:
    prefix, prunes = call.get(PREFIX, b""), call.get(PRUNE)
    if prunes and (prefix == database_prefix(call)) != call.get(ALL):
        raise UsageError("Import --prune needs either a --prefix that is not empty, or --all to prune all keys")
    if prunes and prefix and not prefix.endswith(DELIMITERS) and not call.get(BARE_PREFIX):
        raise UsageError(
            f"Import --prune would also delete keys such as {show_word(prefix + b'2/KEY')}, because the --prefix "
            "doesn't end with / or :; add the separator, or --bare-prefix if you mean that"
        )
    if prunes and call.get(SKIP_REFUSED):
        raise UsageError("Import takes --prune or --skip-refused, not both: --prune would delete the skipped keys")
    if FROM_LINE in call.options:
        raise UsageError("Import takes --from-line only without --atomic and --prune, which need the whole source")

    async def check(part: SortedSource) -> None:
        """A large source fits if little of it differs, which only the cluster can tell."""
        await session.kv(call.options).run_transaction(lambda txn: _changes(txn, part, prunes=False))

    try:
        source = await SortedSource.load(session, call, call.words[0], prefix, check if call.get(ATOMIC) else None)
    except TooLarge as error:
        raise _too_large(call, error) from None
    if prunes and not source.pairs:
        source.close()
        advice = "to delete all its keys, use `Delete --prefix` or `Delete --all`"
        raise LocalFailure(f"{call}: the source is empty, so nothing was pruned; {advice}", ExitCode.USAGE)
    return source


def _prunes(call: Call) -> bool:
    return call.get(PRUNE) and not call.get(SPARES_ALL)


def _may_replace(call: Call) -> bool:
    return _prunes(call) or call.get(OVERWRITE)


def _exists(call: Call, key: bytes, outcome: str) -> LocalFailure:
    problem = f"key {show_word(key, 200)}: the key exists with another value or TTL"
    return LocalFailure(f"{call}: {problem}; {outcome}; --dry-run lists all such keys, and --overwrite replaces them")


def _differences(session: Session, call: Call, source: SortedSource) -> AsyncGenerator[Difference, None]:
    return source.differences(Side.scanned(session.collections(call.options), source.prefix))


async def _planned(session: Session, call: Call) -> AsyncIterator[Difference]:
    counts: Counter[str] = Counter()
    with closing(await _load(session, call)) as source:
        if call.get(ATOMIC):
            for difference in await _atomic(session, call, source):
                counts[difference.change] += 1
                yield difference
        else:
            async with aclosing(_differences(session, call, source)) as differences:
                async for difference in differences:
                    counts[difference.change] += 1
                    yield difference
    if counts[CHANGED] and not _may_replace(call):
        advice = "without --overwrite, the import would stop at the changed keys"
        raise LocalFailure(f"{call}: {summary_of(counts)}; {advice}; nothing was stored")
    note(f"{session.settings.program}: {call}: {summary_of(counts)}; nothing was stored")


async def _atomic(session: Session, call: Call, source: SortedSource) -> list[Difference]:
    async def body(txn: Transaction) -> list[Difference]:
        differences = await _changes(txn, source, prunes=_prunes(call))
        dry_run, changed = call.get(DRY_RUN), [each for each in differences if each.change == CHANGED]
        if changed and not dry_run and not _may_replace(call):
            raise _exists(call, source.prefix + changed[0].name, "nothing was stored")
        _write(txn, source, differences, dry_run=dry_run)
        return differences

    try:
        return await session.kv(call.options).run_transaction(body)
    except TooLarge as error:
        raise _too_large(call, error) from None


async def _changes(txn: Transaction, source: SortedSource, *, prunes: bool) -> list[Difference]:
    """Return what `txn` has to write. Raise TooLarge as soon as that is too much."""
    stored = Side(source.prefix, _read(txn, source, prunes), collections_of(txn))
    differences, size_bytes = [], 0
    async with aclosing(source.differences(stored)) as found:
        async for each in found:
            differences.append(each)
            size_bytes += _measured(source.prefix + each.name, each.new)[0]
            if size_bytes > TXN_BYTES_MAX:
                raise TooLarge("the transaction", TXN_BYTES_MAX)
    return differences


def _too_large(call: Call, error: TooLarge) -> LocalFailure:
    error.advice = PLAINLY if error.advice == BY_EXPORT else "without --atomic, any number of keys can be written"
    return LocalFailure(f"{call}: {error}; nothing was stored")


async def _read(txn: Transaction, source: SortedSource, prunes: bool) -> AsyncIterator[list[Pair]]:
    """Yield the stored pairs on which the import depends: all with the prefix, or only those that the source has."""
    if prunes:
        keys = [key for key, _ in await txn._scan(key_range(source.prefix), ScanOptions(None, False, False))]
    else:
        keys = [key async for batch in source.batches() for key, _ in batch]
    for at in range(0, len(keys), KEYS_PER_READ):
        await txn.read_ahead(some := keys[at : at + KEYS_PER_READ])
        yield [(key, found) for key in some if (found := await txn._get(key)) is not None]


def _write(txn: Transaction, source: SortedSource, differences: Sequence[Difference], *, dry_run: bool = False) -> None:
    replace(txn, {source.prefix + each.name: each.new for each in differences}, dry_run=dry_run)


async def _in_batches(session: Session, call: Call, source: SortedSource) -> Counter[str]:
    """Write what differs, and only then delete, so that a renamed key is never missing under both names."""
    kv, bulk = session.kv(call.options), BulkWrite("the import")
    counts: Counter[str] = Counter()

    async def store(batch: list[Difference]) -> None:
        async def body(txn: Transaction) -> int:
            unconfirmed = [] if _may_replace(call) else [source.prefix + each.name for each in batch]
            await txn.read_ahead(unconfirmed)
            for key in unconfirmed:
                if await txn._get(key) is not None:
                    raise _exists(call, key, "other keys may be stored")
            _write(txn, source, batch)
            return len(batch)

        await bulk.step(lambda: kv.run_transaction(body))
        counts.update(each.change for each in batch)
        show(counts.total(), "")

    async def one_pass(deletes: bool) -> bool:
        """Apply the deletions or the other differences. Return whether any were left out."""
        has_more = False
        async with aclosing(_differences(session, call, source)) as differences:
            async for each in differences:
                if (each.new is None) == deletes:
                    size_bytes = _size_bytes(source.prefix, each)
                    bulk.has_begun = True
                    await writer.add(each, source.prefix + each.name, size_bytes)
                else:
                    has_more = True
        await writer.finish()
        return has_more

    def resume_advice() -> str:
        changed = f"at least {count(counts.total(), 'key')} changed; run the same command again to resume"
        return changed if bulk.has_begun else "nothing was stored"

    writer = BatchWriter(partial(in_halves, store), await kv.shard_count())
    with progress(str(call), None) as show:
        try:
            with session.on_interrupt(resume_advice), bulk:
                if await one_pass(deletes=False) and _prunes(call):
                    await one_pass(deletes=True)
        except RaftKVError as error:
            if isinstance(cause := error.__cause__ or error, TooLarge):
                cause.advice = PLAINLY
            raise partial_failure(session, call, error, resume_advice()) from None
        finally:
            await writer.cancel()
    return counts


def _size_bytes(prefix: bytes, difference: Difference) -> int:
    """Return what a difference counts in a batch. Raise TooLarge."""
    name, old, new = difference
    size_bytes, elements = _measured(prefix + name, new)
    return max(size_bytes + ELEMENT_BYTES * elements, 0 if old is None else len(old.value))  # a journal may keep `old`


def _measured(key: bytes, new: Value | None) -> tuple[int, int]:
    """Return the bytes and elements of a write. Raise TooLarge as soon as a collection exceeds any transaction."""
    if type(new) is not Collection:
        return len(key) + (0 if new is None else len(new.value)), 0
    size_bytes, elements = len(key), 0
    for chunk in new.chunks or ():
        size_bytes, elements = size_bytes + len(msgpack.packb(chunk)), elements + len(chunk)
        if elements > ELEMENTS_MAX:
            raise TooLarge(f"the number of elements to write, with {show(key)},", ELEMENTS_MAX, advice=BY_EXPORT)
        if size_bytes > TXN_BYTES_MAX:
            raise TooLarge(f"the transaction, with {show(key)},", TXN_BYTES_MAX, advice=BY_EXPORT)
    return size_bytes, elements
