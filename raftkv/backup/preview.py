"""Says what a restore of selected keys would do with each of them. It only reads from the cluster."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from enum import StrEnum
from itertools import filterfalse, islice
from typing import NamedTuple

from raftkv.backup.at_rest import Saved, SavedCollection
from raftkv.backup.clocks import Ttls
from raftkv.backup.rebuilding import Rebuilder
from raftkv.backup.selected import PUTS_AT_ONCE
from raftkv.backup.throttle import Throttle
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection
from raftkv.machines.collections.operations import TYPE_NAMES


class Action(StrEnum):
    CREATE = "create"
    OVERWRITE = "overwrite"
    REWRITE = "rewrite"  # the value is the same, but the key gets a new version and the backup's TTL
    KEEP = "keep"
    FAIL = "fail"  # a client has changed the collection since an interrupted restore


class Change(NamedTuple):
    """What happens to one key. `type_name` is its type in the backup."""

    action: Action
    type_name: str
    key: bytes

    @classmethod
    def of(cls, action: Action, saved: Saved) -> Change:
        return cls(action, TYPE_NAMES[saved.root.kind if isinstance(saved, SavedCollection) else 0], saved.key)


async def preview(kv: RaftKV, pairs: Iterator[Saved], ttls: Ttls, *, overwrite: bool) -> AsyncIterator[list[Change]]:
    """Yield in batches what `selected.bring_back` would do now. Raise RaftKVError."""
    rebuilder, collections = Rebuilder(kv, Throttle(), ttls, set(), overwrite=overwrite), Collections(kv)

    async def action(saved: Saved) -> Action:
        found = await collections.get(saved.key)
        if found is None:
            return Action.CREATE
        if isinstance(saved, SavedCollection):
            would = await rebuilder.would_rebuild(saved)
            return Action.FAIL if would is None else Action.OVERWRITE if would else Action.KEEP
        if not overwrite:
            return Action.KEEP
        return Action.OVERWRITE if isinstance(found, Collection) or found.value != saved.value else Action.REWRITE

    pairs = filterfalse(ttls.has_expired, pairs)
    while batch := list(islice(pairs, PUTS_AT_ONCE)):
        yield list(map(Change.of, await gather_ordered(map(action, batch), PUTS_AT_ONCE), batch))
