"""Which full backups and increments a follower keeps. Functions raise BackupError and OSError.

Increments are deleted only after the full backups that need them, which a restore in progress prevents.
"""

from __future__ import annotations

from typing import Final

from raftkv.backup.catalog import Catalog
from raftkv.backup.continuous.chains import Chain
from raftkv.backup.continuous.increments import Header
from raftkv.backup.continuous.shelves import Shelf
from raftkv.backup.manifest import Manifest

MARGIN_MS: Final = 5_000
"""The dates of an increment and a full backup come from different readings of the clocks."""
DELETES_AT_ONCE: Final = 1_000


def backups_to_keep(catalog: Catalog, new: Manifest, keep_ms: int) -> int:
    """Return how many of the last backups, including the `new` one, restore the `keep_ms` before that."""
    earlier = [each for each in catalog.numbered.values() if each.id != new.id]
    for count, each in enumerate(reversed(earlier), 2):
        if _age_ms(each, new) >= keep_ms:
            return count
    return len(earlier) + 1


async def backups_for_follower(shelf: Shelf, catalog: Catalog, new: Manifest) -> int:
    """Like `backups_to_keep`, for the period of the place's last follower; 0 if it has none, or that has run out."""
    if not any(each.chain for each in catalog.numbered.values()):
        return 0  # `changes` may be a file of the user's
    for id in reversed(await shelf.chains()):
        if last := await (await Chain.open(shelf, id)).last_by(None):
            is_kept = last.keep_ms and _age_ms(last, new) < last.keep_ms
            return backups_to_keep(catalog, new, last.keep_ms) if is_kept else 0
    return 0


def _age_ms(earlier: Manifest | Header, new: Manifest) -> int:
    """Something is old only if both the clocks and cluster time say so, because either may jump."""
    return min(new.made_ms - earlier.made_ms, new.cluster_time_ms - earlier.cluster_time_ms)


async def prune_increments(shelf: Shelf, catalog: Catalog, current: bytes) -> int:
    """Delete the increments from before the oldest numbered backup, and return their number.

    A chain with a backup keeps its last increment. One without a backup is deleted as a whole, unless it is `current`.
    """
    backups = list(catalog.numbered.values())
    if catalog.problems or not backups:
        return 0
    deleted = 0
    for id in await shelf.chains():
        base = next((each for each in backups if each.chain == id), None)
        if base is None and id >= current:
            continue
        chain = await Chain.open(shelf, id)
        old = await chain.last_by((base or backups[0]).made_ms - MARGIN_MS)
        if old is None or (base is None and old.number != chain.numbers[-1]):
            continue
        stop = old.number + 1 if base is None else min(old.number, await chain.first_after(base.positions) or 0)
        for start in range(chain.numbers.start, stop, DELETES_AT_ONCE):  # oldest first, which leaves no hole
            await shelf.delete(id, numbers := range(start, min(start + DELETES_AT_ONCE, stop)))
            deleted += len(numbers)
    return deleted
