"""Removes a range of a list, sorted set or stream: in place, or by rebuilding the collection from the rest.

A rebuilt collection is a new generation, so `Reap` frees the old pages in the background, however many. It is
chosen only if it counts less in the budget than the removal would, so it never fails a command that would succeed.

The choice must not depend on how much of the budget is left: a transaction's vote and its commit have different ones.
"""

from __future__ import annotations

from itertools import chain
from typing import Final

from raftkv.machines.collections.pages import WORK_BYTES_MAX, Budget, Pages
from raftkv.machines.collections.tree import Tree

# These bounds are part of the state machine, so a change needs a new version (docs/internals/cluster-versions.md).
IN_PLACE_MAX: Final = 8
"""Up to this many entries are removed without comparing the costs."""
REBUILD_WORK_BYTES: Final = 1024 * 1024
"""What a rebuild counts besides the entries that it keeps. Small removals thus leave no orphans for `Reap`."""
REBUILT_BYTES_MAX: Final = 16 * 1024 * 1024
REBUILT_ENTRIES_MAX: Final = 512 * 1024
"""The total size and the number of the entries that a rebuild may keep."""


def trim(tree: Tree, pages: Pages, start: int, end: int) -> None:
    """Keep only the entries from rank `start` up to, but without, `end`."""
    if rebuild(tree, pages, start, end, True, 0) is None:
        tree.remove_slice(end, tree.count)
        tree.remove_slice(0, start)


def rebuild(
    tree: Tree, pages: Pages, start: int, end: int, keeps_slice: bool, entry_work_bytes: int
) -> list[bytes] | None:
    """Rebuild the tree from a slice, or from all entries outside of it, and return those. All other pages are dropped.

    Return None, and change nothing, if the caller should remove the other entries in place. Each entry counts
    `entry_work_bytes` either way. Raise TooLarge if both ways exceed the budget.
    """
    removed_count = tree.count - (end - start) if keeps_slice else end - start
    if not pages.can_rebuild or removed_count <= IN_PLACE_MAX or tree.count - removed_count > REBUILT_ENTRIES_MAX:
        return None
    # Both ways are priced page by page, the cheaper one first. So this reads at most twice what the winner pays for.
    budget = pages.budget
    removing, keeping = Budget(2 * budget.scale), Budget(2 * budget.scale)
    keeping.spend(REBUILD_WORK_BYTES)
    removed, kept = tree.walk(start, end, not keeps_slice), tree.walk(start, end, keeps_slice)
    leaves: list[list[bytes]] = []
    kept_bytes = 0
    while True:
        is_kept = keeping.work_bytes < removing.work_bytes
        cheaper = keeping if is_kept else removing
        if budget.work_bytes + cheaper.work_bytes > WORK_BYTES_MAX * budget.scale:
            budget.spend(cheaper.work_bytes)  # raises
        page = next(kept if is_kept else removed, None)
        if page is None:
            break
        entries, work_bytes = page
        cheaper.spend(work_bytes + entry_work_bytes * len(entries))
        if is_kept:
            leaves.append(entries)
            kept_bytes += sum([len(entry) for entry in entries])
            if kept_bytes > REBUILT_BYTES_MAX:
                return None
    if not is_kept:
        return None
    budget.spend(keeping.work_bytes)
    survivors = list(chain.from_iterable(leaves))
    pages.restart()
    tree.refill(survivors)
    return survivors
