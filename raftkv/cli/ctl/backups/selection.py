"""Which options of `raftkv-ctl Restore` can be combined, which keys they select, and the new names of those keys."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import chain
from typing import NamedTuple

from raftkv.backup.at_rest import Saved
from raftkv.backup.contents import Contents
from raftkv.cli.ctl.backups.options import (
    ALL,
    AT,
    CANCEL,
    CHECK,
    DRY_RUN,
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
from raftkv.machines.shardkv.keys.receipts import Requeued

KEYS_SHOWN = 20
SELECTORS: set[AnyOption] = {ONLY, KEY, ALL, SHARDS}
"""With one of these options, the keys go into a running cluster."""


class Selection(NamedTuple):
    """The `keys`, or if there are none, the keys with the `prefixes`; of all or some `shards`.

    The prefixes are sorted, and none begins with another. Unless `into` is None, it replaces the only key or prefix.
    """

    prefixes: tuple[bytes, ...]
    keys: tuple[bytes, ...]
    shards: frozenset[int] | None
    into: bytes | None

    @classmethod
    def of(cls, call: Call) -> Selection:
        """Raises UsageError."""
        database = database_prefix(call)
        if not call.get(ONLY) and not call.get(KEY):
            check_in_database_0(call, database)
        given = set(call.get(ONLY) or [database])
        prefixes = sorted(prefix for prefix in given if not prefix.startswith(tuple(given - {prefix})))
        into = database if call.get(STRIP_PREFIX) else call.get(INTO)
        return cls(tuple(prefixes), call.get(KEY), call.get(SHARDS), into)

    def pairs(self, contents: Contents, *, is_sorted: bool = False) -> Iterator[tuple[int, Saved]]:
        if self.keys:
            return contents.named(self.keys, self.shards)
        read = contents.sorted_pairs if is_sorted else contents.pairs
        return chain.from_iterable(read(prefix, shards=self.shards) for prefix in self.prefixes)

    def renamed(self, saved: Saved) -> Saved:
        if self.into is None:
            return saved
        return saved._replace(key=self.into + saved.key[len((self.keys or self.prefixes)[0]) :])

    def requeued(self, contents: Contents) -> list[Requeued]:
        found = contents.requeued(shards=self.shards)
        return [each for each in found if (each.key in self.keys if self.keys else each.key.startswith(self.prefixes))]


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
    if (INTO in given and not named) or (given & {OVERWRITE, DATABASE} and not given & SELECTORS):
        raise UsageError("Restore: --into, --overwrite and --db need --only PREFIX, --key KEY or --all")
    if STRIP_PREFIX in given and (INTO in given or len(set(call.get(ONLY))) != 1):
        raise UsageError("Restore: --strip-prefix needs exactly one --only PREFIX, and no --into")
    if INTO in given and len({*call.get(KEY), *call.get(ONLY)}) > 1:
        raise UsageError("Restore: --into renames one --key or one --only prefix; run the command once for each")
    Selection.of(call)


def check_found(call: Call, contents: Contents) -> None:
    """Raise LocalFailure unless the backup has each --key, and a key for each --only."""
    selection = Selection.of(call)
    where = f"the backup of {contents.manifest.made}{'' if selection.shards is None else ', in these shards,'}"
    if missing := set(selection.keys) - {pair.key for _, pair in contents.named(selection.keys, selection.shards)}:
        raise LocalFailure(f"{call}: {where} has no key {keys_text(missing)}; nothing was changed", ExitCode.NOT_FOUND)
    for prefix in () if call.get(CHECK) else call.get(ONLY):
        if next(contents.pairs(prefix, shards=selection.shards), None) is None:
            raise LocalFailure(f"{call}: no key in {where} begins with {show_word(prefix)}", ExitCode.NOT_FOUND)


def keys_text(keys: Collection[bytes]) -> str:
    more = f" and {len(keys) - KEYS_SHOWN} more" if len(keys) > KEYS_SHOWN else ""
    return " ".join(map(show_word, sorted(keys)[:KEYS_SHOWN])) + more
