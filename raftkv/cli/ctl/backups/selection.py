"""Which options of `raftkv-ctl Restore` can be combined, which keys they select, and the new names of those keys."""

from __future__ import annotations

import hashlib
import heapq
from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from raftkv.backup.at_rest import Saved
from raftkv.backup.contents import Contents
from raftkv.backup.continuous.increments import Wanted
from raftkv.backup.continuous.merging import CutContents
from raftkv.backup.manifest import Manifest
from raftkv.cli.ctl.backups.files import noter
from raftkv.cli.ctl.backups.options import (
    ALL,
    AT,
    CANCEL,
    CHECK,
    DRY_RUN,
    EXCLUDE,
    INTO,
    KEY,
    ONLY,
    ONLY_USERS,
    OVERWRITE,
    SHARDS,
    STRIP_PREFIX,
    USERS,
)
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.command_table import DATABASE, AnyOption, Call
from raftkv.cli.interpreter.databases import check_in_database_0, database_prefix
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.output.results import count
from raftkv.machines.shardkv.keys.receipts import Requeued
from raftkv.machines.slots import shard_of
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.protocol.limits import ID_BYTES

if TYPE_CHECKING:
    from raftkv.cli.interpreter.session import Session

KEYS_SHOWN = 20
SELECTORS: set[AnyOption] = {ONLY, KEY, ALL, SHARDS}
"""With one of these options, the keys go into a running cluster."""


class Selection(NamedTuple):
    """The `keys`, or if there are none, the keys with the `prefixes` but no `excluded` one; of all or some `shards`.

    Both tuples of prefixes are sorted, and in each none begins with another. Unless `into` is None, it replaces the
    only key or prefix.
    """

    prefixes: tuple[bytes, ...]
    keys: tuple[bytes, ...]
    shards: frozenset[int] | None
    into: bytes | None
    excluded: tuple[bytes, ...]

    @classmethod
    def of(cls, call: Call) -> Selection:
        """Raises UsageError."""
        database = database_prefix(call)
        excluded = set(call.get(EXCLUDE))
        if not is_selective(call) and call.get(DATABASE) == 0:
            excluded.add(DATABASES_PREFIX)
        elif not call.get(ONLY) and not call.get(KEY):
            check_in_database_0(call, database)
        into = database if call.get(STRIP_PREFIX) else call.get(INTO)
        return cls(_shortest(call.get(ONLY) or [database]), call.get(KEY), call.get(SHARDS), into, _shortest(excluded))

    def has(self, key: bytes) -> bool:
        """Whether a key is selected, if it is in one of the `shards`."""
        return key in self.keys if self.keys else key.startswith(self.prefixes) and not key.startswith(self.excluded)

    def wanted(self, manifest: Manifest) -> Wanted | None:
        """Return the test for the selected keys of a backup; None if all are."""
        if (shards := self.shards) is not None:
            return lambda key: self.has(key) and shard_of(key, len(manifest.places)) in shards
        return self.has if self.keys or self.excluded or any(self.prefixes) else None

    def restore_id(self, backup_id: bytes) -> bytes:
        """Return the ID of a full restore of these keys, so that another selection can't resume it."""
        if not self.excluded and not any(self.prefixes):
            return backup_id
        prefixes = ";".join(",".join(map(bytes.hex, each)) for each in (self.prefixes, self.excluded))
        return hashlib.sha256(backup_id + prefixes.encode()).digest()[:ID_BYTES]

    def pairs(
        self, contents: Contents, *, is_sorted: bool = False, start: tuple[int, bytes] = (0, b"")
    ) -> Iterator[tuple[int, Saved]]:
        """Yield the pairs with their shards. `start` is as in `Contents.pairs`, for one prefix and no sorting."""
        if self.keys:
            return contents.named(self.keys, self.shards)
        if self.excluded:
            shards = [each for each in contents.shards if each >= start[0] and each in (self.shards or (each,))]
            parts = [self._of_shard(contents, max(start, (shard, b""))) for shard in shards]
            return heapq.merge(*parts, key=lambda each: each[1].key) if is_sorted else chain(*parts)
        if is_sorted:
            return chain.from_iterable(contents.sorted_pairs(prefix, self.shards) for prefix in self.prefixes)
        return chain.from_iterable(contents.pairs(prefix, start, self.shards) for prefix in self.prefixes)

    def _of_shard(self, contents: Contents, start: tuple[int, bytes]) -> Iterator[tuple[int, Saved]]:
        """Seek past each excluded prefix. Reading its keys would block the event loop, and download them."""
        shard, first_key = start
        for prefix in self.prefixes:
            pairs = contents.pairs(prefix, (shard, first_key), {shard})
            while each := next(pairs, None):
                if not (key := each[1].key).startswith(self.excluded):
                    yield each
                elif stem := next(filter(key.startswith, self.excluded)).rstrip(b"\xff"):
                    pairs = contents.pairs(prefix, (shard, stem[:-1] + bytes([stem[-1] + 1])), {shard})
                else:
                    return

    def renamed(self, saved: Saved) -> Saved:
        if self.into is None:
            return saved
        return saved._replace(key=self.into + saved.key[len((self.keys or self.prefixes)[0]) :])

    def requeued(self, contents: Contents) -> list[Requeued]:
        return [each for each in contents.requeued(shards=self.shards) if self.has(each.key)]


def _shortest(prefixes: Iterable[bytes]) -> tuple[bytes, ...]:
    given = set(prefixes)
    return tuple(sorted(prefix for prefix in given if not prefix.startswith(tuple(given - {prefix}))))


def is_full_restore(call: Call) -> bool:
    return not (is_selective(call) or call.get(CHECK) or call.get(ONLY_USERS))


def is_selective(call: Call) -> bool:
    return any(option in call.options for option in SELECTORS)


def check_options(call: Call) -> None:
    """Raises UsageError."""
    given = {option for option in call.command.options if option in call.options}
    if CANCEL in given and len(given) > 1:
        raise UsageError("Restore: --cancel can't be combined with other options")
    if CANCEL not in given and not call.words:
        raise UsageError("Restore: specify the backup: its directory or s3:// URL, or - for standard input")
    if ONLY_USERS in given and given - {ONLY_USERS, AT, DRY_RUN}:
        raise UsageError("Restore: --only-users can't be combined with other options, except --at and --dry-run")
    if USERS in given and given & {CHECK, *SELECTORS}:
        raise UsageError("Restore: --users is for a full restore; --only-users restores the users alone")
    if given >= {CHECK, DRY_RUN}:
        raise UsageError("Restore: use either --check, which verifies the backup, or --dry-run, which lists changes")
    if len(named := given & {ONLY, KEY, ALL}) > 1:
        raise UsageError("Restore: use either --only PREFIX or --key KEY, which may be repeated, or --all")
    if (INTO in given and not named) or (OVERWRITE in given and not given & SELECTORS):
        raise UsageError("Restore: --into and --overwrite need --only PREFIX, --key KEY or --all")
    if STRIP_PREFIX in given and (INTO in given or len(set(call.get(ONLY))) != 1):
        raise UsageError("Restore: --strip-prefix needs exactly one --only PREFIX, and no --into")
    if INTO in given and len({*call.get(KEY), *call.get(ONLY)}) > 1:
        raise UsageError("Restore: --into renames one --key or one --only prefix; run the command once for each")
    if given >= {EXCLUDE, KEY}:
        raise UsageError("Restore: --exclude narrows --only, --all, --shards or a full restore, but not --key")
    selection = Selection.of(call)
    for excluded in call.get(EXCLUDE):
        for prefix in call.get(ONLY) or selection.prefixes:
            if prefix.startswith(excluded):
                raise UsageError(f"Restore: --exclude {show_word(excluded)} leaves nothing of {show_word(prefix)}")
        if not excluded.startswith(selection.prefixes):
            raise UsageError(
                f"Restore: --exclude {show_word(excluded)} is outside of --only; write the whole prefix, such as "
                f"{show_word(selection.prefixes[0] + excluded)}"
            )


def check_found(call: Call, contents: Contents) -> None:
    """Raise LocalFailure unless the backup has each --key, and a key for each --only."""
    selection = Selection.of(call)
    where = f"the backup of {contents.manifest.made}{'' if selection.shards is None else ', in these shards,'}"
    is_latest_cut = isinstance(contents, CutContents) and AT not in call.options
    hint = "; that is the latest state, so add --at TIME for keys that were deleted" if is_latest_cut else ""
    if missing := set(selection.keys) - {pair.key for _, pair in contents.named(selection.keys, selection.shards)}:
        raise LocalFailure(
            f"{call}: {where} has no key {keys_text(missing)}; nothing was changed{hint}", ExitCode.NOT_FOUND
        )
    for prefix in () if call.get(CHECK) else call.get(ONLY):
        if next(selection._replace(prefixes=(prefix,)).pairs(contents), None) is None:
            others = ", apart from excluded ones" if selection.excluded else ""
            text = f"no key in {where} begins with {show_word(prefix)}{others}{hint}"
            raise LocalFailure(f"{call}: {text}", ExitCode.NOT_FOUND)


def note_requeued(session: Session, call: Call, contents: Contents) -> None:
    requeued = Selection.of(call).requeued(contents)
    for is_dropped, fate in (
        (False, "put back, so that jobs may run twice"),
        (True, "left out, because the key has another type"),
    ):
        if keys := [each.key for each in requeued if each.is_dropped == is_dropped]:
            noter(session, call)(
                f"{count(len(keys), 'element')} of unacknowledged blocking pops {fate}: {keys_text(set(keys))}"
            )


def keys_text(keys: Collection[bytes]) -> str:
    more = f" and {len(keys) - KEYS_SHOWN} more" if len(keys) > KEYS_SHOWN else ""
    return " ".join(map(show_word, sorted(keys)[:KEYS_SHOWN])) + more
