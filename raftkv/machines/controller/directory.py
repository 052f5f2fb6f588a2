"""The controllers' group directory: each group's initial members and current addresses.

A group is bootstrapped only once. If it lost all its data directories, the same daemons could bootstrap it again and
serve its shards as empty. The controllers therefore record the initial members' store IDs and reject any others.

A configuration is immutable and keeps the addresses with which its groups joined. When members change their addresses,
their leader reports the new ones. Only the latest configuration is published with the current addresses.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.rows import LISTING_PREFIX, listing_key, prefix_end, split_listing_key
from raftkv.machines.shard_map import ShardMap

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

LISTINGS_MAX: Final = 4096
"""The maximum number of groups in the directory, including former ones."""

Stores = tuple[tuple[int, bytes], ...]
"""(replica ID, store ID) of each initial member of a group, ascending."""
MemberAddresses = tuple[tuple[int, str], ...]
"""(replica ID, address) of each member of a group, ascending."""


class Listing(NamedTuple):
    """The directory's entry for one group.

    - `initial_members` are the stores that bootstrapped the group. They are empty if the group predates the directory,
      and None if all its data was discarded: then other stores may bootstrap it again.
    - `as_of` is the log index of the last membership that the group reported, 0 before its first report. `members` has
      the addresses in that membership.
    - `moved_to` has the addresses to publish for the group, if they differ from those with which it joined.
    """

    initial_members: Stores | None = ()
    as_of: int = 0
    members: MemberAddresses = ()
    moved_to: tuple[str, ...] = ()


class Mismatch(NamedTuple):
    """A shard group that `joined` with none of its members' `own` addresses: with published ports, or with typos."""

    gid: int
    joined: tuple[str, ...]
    own: tuple[str, ...]


class Directory:
    """The listings of all groups, by role and gid."""

    def __init__(self) -> None:
        self._listings: dict[tuple[str, int], Listing] = {}
        self._moved: dict[int, tuple[str, ...]] = {}
        """The current addresses of the shard groups whose addresses have changed since they joined."""
        self.changes = 0
        """Increases whenever a listing is loaded or saved. It differs between replicas."""

    def load(self, engine: StorageEngine | None) -> None:
        self._listings.clear()
        self._moved.clear()
        if engine is None:
            return
        for key, row in engine.scan(LISTING_PREFIX, prefix_end(LISTING_PREFIX)):
            stores, as_of, members, moved_to = msgpack.unpackb(row)
            listing = Listing(
                None if stores is None else tuple((replica_id, store) for replica_id, store in stores),
                as_of,
                tuple((replica_id, address) for replica_id, address in members),
                tuple(moved_to),
            )
            self._cache(split_listing_key(key), listing)

    # ---- queries

    def with_current_addresses(self, latest: ShardMap) -> ShardMap:
        """Return the latest configuration with its groups' current addresses."""
        if self._moved.keys().isdisjoint(latest.groups):
            return latest
        groups = {gid: self._moved.get(gid, addresses) for gid, addresses in latest.groups.items()}
        return ShardMap(latest.num, latest.owners, groups, latest.given_up_ms)

    def moved_away(self, latest: ShardMap) -> dict[int, tuple[str, ...]]:
        """Return the current addresses of the groups that have left, if they have changed since the groups joined."""
        return {gid: addresses for gid, addresses in self._moved.items() if gid not in latest.groups}

    def mismatch(self, gid: int, configured: tuple[str, ...]) -> Mismatch | None:
        known = self._listings.get(("shardkv", gid), Listing())
        joined, own = known.moved_to or configured, _addresses(known.members)
        return Mismatch(gid, joined, own) if own and set(own).isdisjoint(joined) else None

    def may_correct(self, gid: int, configured: tuple[str, ...], new: Sequence[str], reached: str | None) -> bool:
        """Whether the `new` addresses lead to the same group, and drop no member's address, even if it is down.

        `reached` is the own address of a daemon that responds at one of them. A group that never started has no data.
        """
        known = self._listings.get(("shardkv", gid))
        if known is None or not known.members:
            return known is None or reached is not None
        own = set(_addresses(known.members))
        keeps_members = own.intersection(known.moved_to or configured).issubset(new)
        return keeps_members and (own.issuperset(new) or reached in own)

    def is_located(self, role: str, gid: int) -> bool:
        """Whether the group has ever reported its members' addresses."""
        return self._listings.get((role, gid), Listing()).as_of > 0

    def knows(self, role: str, gid: int) -> bool:
        return (role, gid) in self._listings

    @property
    def groups(self) -> list[tuple[str, int]]:
        """The role and gid of all groups, including former ones."""
        return list(self._listings)

    # ---- changes

    def is_full(self, role: str, gid: int) -> bool:
        """Whether there is no room for this group."""
        return (role, gid) not in self._listings and len(self._listings) >= LISTINGS_MAX

    def bootstrap(self, view: Overlay, role: str, gid: int, stores: Stores) -> bool:
        """Record these stores as the group's initial members. Return False if other stores have bootstrapped it."""
        known = self._listings.get((role, gid))
        if known is None or known.initial_members is None:
            self._save(view, role, gid, Listing(stores))
            return True
        return known.initial_members == stores

    def locate(
        self,
        view: Overlay,
        role: str,
        gid: int,
        index: int,
        members: MemberAddresses,
        configured: tuple[str, ...] | None,
    ) -> bool:
        """Record the members' addresses, as of the membership at `index` of the group's log.

        `configured` are the group's addresses in the latest configuration, None if it isn't there. Return False if a
        later membership is known.
        """
        known = self._listings.get((role, gid), Listing())
        if index < known.as_of:
            return False
        moved_to = known.moved_to
        if role == "shardkv" and known.members and members != known.members:
            moved_to = _follow(moved_to or configured or _addresses(known.members), dict(known.members), dict(members))
        elif role == "shardkv" and not known.members and configured is not None:
            moved_to = _corrected(configured, members)
        if moved_to == configured:
            moved_to = ()
        initial_members = known.initial_members
        if initial_members is None and configured is not None:  # it has rejoined with its old stores
            initial_members = ()
        self._save(view, role, gid, Listing(initial_members, index, members, moved_to))
        return True

    def joined(self, view: Overlay, gid: int, addresses: tuple[str, ...]) -> None:
        """Publish the addresses that the operator gave for a joining group, correcting those that are outdated."""
        known = self._listings.get(("shardkv", gid))
        if known is not None and known.members:
            current = _corrected(addresses, known.members)
            self._save(view, "shardkv", gid, known._replace(moved_to=() if current == addresses else current))

    def unpublish(self, view: Overlay, role: str, gid: int) -> None:
        """Stop publishing the addresses of a deleted group. Its listing stays, so that it can't bootstrap again."""
        known = self._listings.get((role, gid))
        if known is not None:
            self._save(view, role, gid, known._replace(moved_to=()))

    def allow_bootstrap(self, view: Overlay) -> list[int]:
        """Let all shard groups be bootstrapped again, because their data was discarded. Return their gids."""
        gids = []
        for (role, gid), listing in sorted(self._listings.items()):
            if role == "shardkv" and listing.initial_members is not None:
                self._save(view, role, gid, listing._replace(initial_members=None))
                gids.append(gid)
        return gids

    def forget(self, view: Overlay, role: str, gid: int) -> None:
        """Forget a group that was declared lost, so that it may be bootstrapped again."""
        if self._listings.pop((role, gid), None) is not None:
            view.delete(listing_key(role, gid))
            if role == "shardkv":
                self._moved.pop(gid, None)

    def _save(self, view: Overlay, role: str, gid: int, listing: Listing) -> None:
        if self._listings.get((role, gid)) != listing:
            view.put(listing_key(role, gid), msgpack.packb(listing))
            self._cache((role, gid), listing)

    def _cache(self, group: tuple[str, int], listing: Listing) -> None:
        self._listings[group] = listing
        self.changes += 1
        role, gid = group
        if role == "shardkv":
            self._moved.pop(gid, None)
            if listing.moved_to:
                self._moved[gid] = listing.moved_to


def _addresses(members: MemberAddresses) -> tuple[str, ...]:
    return tuple(address for _, address in members)


def _corrected(configured: tuple[str, ...], members: MemberAddresses) -> tuple[str, ...]:
    """Return the addresses with which a group joined, with outdated ones replaced by the missing members' addresses.

    If no member has any of them, they are published ports or the like, and are kept.
    """
    reported = _addresses(members)
    missing = [address for address in reported if address not in configured]
    if len(missing) == len(reported):
        return configured
    return tuple(address if address in reported or not missing else missing.pop(0) for address in configured)


def _follow(published: tuple[str, ...], before: Mapping[int, str], after: Mapping[int, str]) -> tuple[str, ...]:
    """Return the addresses to publish after the members' addresses, by replica ID, changed from `before` to `after`.

    A member's former address is replaced by its current one, or dropped if the member was removed. The addresses of new
    members come last. Any other address, such as a published port, is kept.
    """
    replica_id_of = {address: replica_id for replica_id, address in before.items()}
    followed = [after.get(replica_id_of[address]) if address in replica_id_of else address for address in published]
    added = [address for replica_id, address in after.items() if replica_id not in before]
    current = dict.fromkeys(address for address in (*followed, *added) if address is not None)
    return tuple(current) or tuple(after.values())
