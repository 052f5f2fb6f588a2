"""The controllers' group directory: each group's initial members and current addresses.

A group is bootstrapped only once. If it lost all its data directories, the same daemons could bootstrap it again and
serve its shards as empty. The controllers therefore record the initial members' store IDs and reject any others.

A configuration is immutable and keeps the addresses with which its groups joined. When members change their addresses,
their leader reports the new ones. Only the latest configuration is shown with the current addresses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import msgpack

from raftkv.machines.rows import LISTING_PREFIX, listing_key, prefix_end, split_listing_key
from raftkv.machines.shard_map import ShardMap

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

LISTINGS_MAX: Final = 4096
"""How many groups, present and former ones, the controllers remember."""

Stores = tuple[tuple[int, bytes], ...]
"""(place, store id) of each founder of a group, ascending."""
Seats = tuple[tuple[int, str], ...]
"""(place, address) of each member of a group, ascending."""


class Listing(NamedTuple):
    """What is known of one group.

    - `founders` are the stores that founded the group. They are empty if the group is older than these records, and
      None if all that it held was given up: then other stores may found it again.
    - `as_of` is the log index of the membership that the group reported last, 0 before its first report. `seats` says
      where its members lived then.
    - `moved_to` has the addresses to be shown for the group, if they aren't those with which it joined.
    """

    founders: Stores | None = ()
    as_of: int = 0
    seats: Seats = ()
    moved_to: tuple[str, ...] = ()


class Directory:
    """The listings of all groups, by role and gid."""

    def __init__(self) -> None:
        self._listings: dict[tuple[str, int], Listing] = {}
        self._moved: dict[int, tuple[str, ...]] = {}
        """The present addresses of the groups that have moved since they joined, for groups that serve shards."""

    def load(self, engine: StorageEngine | None) -> None:
        self._listings.clear()
        self._moved.clear()
        if engine is None:
            return
        for key, row in engine.scan(LISTING_PREFIX, prefix_end(LISTING_PREFIX)):
            founders, as_of, seats, moved_to = msgpack.unpackb(row)
            listing = Listing(
                None if founders is None else tuple((place, store) for place, store in founders),
                as_of,
                tuple((place, address) for place, address in seats),
                tuple(moved_to),
            )
            self._take(split_listing_key(key), listing)

    # ---- what is shown

    def present(self, latest: ShardMap) -> ShardMap:
        """Return the latest configuration with the addresses at which its groups live now."""
        if self._moved.keys().isdisjoint(latest.groups):
            return latest
        groups = {gid: self._moved.get(gid, addresses) for gid, addresses in latest.groups.items()}
        return ShardMap(latest.num, latest.owners, groups, latest.given_up_ms)

    def moved_away(self, latest: ShardMap) -> dict[int, tuple[str, ...]]:
        """Return the present addresses of groups that aren't in the latest configuration, and have moved since they
        joined."""
        return {gid: addresses for gid, addresses in self._moved.items() if gid not in latest.groups}

    def is_located(self, role: str, gid: int) -> bool:
        """Whether the group has ever reported where its members live."""
        return self._listings.get((role, gid), Listing()).as_of > 0

    def knows(self, role: str, gid: int) -> bool:
        return (role, gid) in self._listings

    # ---- changes

    def is_full(self, role: str, gid: int) -> bool:
        """Whether there is no room for this group."""
        return (role, gid) not in self._listings and len(self._listings) >= LISTINGS_MAX

    def found(self, view: Overlay, role: str, gid: int, stores: Stores) -> bool:
        """Note that these stores found the group. Return False if others have founded it before."""
        known = self._listings.get((role, gid))
        if known is None or known.founders is None:
            self._keep(view, role, gid, Listing(stores))
            return True
        return known.founders == stores

    def locate(
        self, view: Overlay, role: str, gid: int, index: int, seats: Seats, joined_at: tuple[str, ...] | None
    ) -> bool:
        """Note where the members of a group live, as of the membership at `index` of its log.

        `joined_at` are the group's addresses in the latest configuration, None if it isn't there. Return False if a
        later membership is known.
        """
        known = self._listings.get((role, gid), Listing())
        if index < known.as_of:
            return False
        moved_to = known.moved_to
        if role == "shardkv" and known.seats and seats != known.seats:
            moved_to = _follow(moved_to or joined_at or _addresses(known.seats), dict(known.seats), dict(seats))
        elif role == "shardkv" and not known.seats and joined_at is not None:
            moved_to = _corrected(joined_at, seats)
        if moved_to == joined_at:
            moved_to = ()
        founders = known.founders
        if founders is None and joined_at is not None:  # it has joined again, with the stores that it had
            founders = ()
        self._keep(view, role, gid, Listing(founders, index, seats, moved_to))
        return True

    def joined(self, view: Overlay, gid: int, addresses: tuple[str, ...]) -> None:
        """Show a group that joins at the addresses that the operator has named, unless some are outdated."""
        known = self._listings.get(("shardkv", gid))
        if known is not None and known.seats:
            present = _corrected(addresses, known.seats)
            self._keep(view, "shardkv", gid, known._replace(moved_to=() if present == addresses else present))

    def give_up(self, view: Overlay) -> list[int]:
        """Let all groups that serve shards be founded again, since what they held was given up. Return their gids."""
        gids = []
        for (role, gid), listing in sorted(self._listings.items()):
            if role == "shardkv" and listing.founders is not None:
                self._keep(view, role, gid, listing._replace(founders=None))
                gids.append(gid)
        return gids

    def forget(self, view: Overlay, role: str, gid: int) -> None:
        """Forget a group that is lost for ever, so that it may be founded again."""
        if self._listings.pop((role, gid), None) is not None:
            view.delete(listing_key(role, gid))
            if role == "shardkv":
                self._moved.pop(gid, None)

    def _keep(self, view: Overlay, role: str, gid: int, listing: Listing) -> None:
        if self._listings.get((role, gid)) != listing:
            view.put(listing_key(role, gid), msgpack.packb(listing))
            self._take((role, gid), listing)

    def _take(self, group: tuple[str, int], listing: Listing) -> None:
        self._listings[group] = listing
        role, gid = group
        if role == "shardkv":
            self._moved.pop(gid, None)
            if listing.moved_to:
                self._moved[gid] = listing.moved_to


def _addresses(seats: Seats) -> tuple[str, ...]:
    return tuple(address for _, address in seats)


def _corrected(joined_at: tuple[str, ...], seats: Seats) -> tuple[str, ...]:
    """Return the addresses with which a group joined, with those that no member has replaced by those that are missing.

    If no member has any of them, they are published ports or the like, and stay.
    """
    living = _addresses(seats)
    missing = [address for address in living if address not in joined_at]
    if len(missing) == len(living):
        return joined_at
    return tuple(address if address in living or not missing else missing.pop(0) for address in joined_at)


def _follow(shown: tuple[str, ...], before: Mapping[int, str], after: Mapping[int, str]) -> tuple[str, ...]:
    """Return the addresses to show for a group whose members lived at `before` and live at `after`, by place.

    An address that a member has left is replaced by the present one, or dropped if the member was removed. The
    addresses of members that were added come last. Any other address, such as a published port, stays.
    """
    place_of = {address: place for place, address in before.items()}
    followed = [after.get(place_of[address]) if address in place_of else address for address in shown]
    added = [address for place, address in after.items() if place not in before]
    present = dict.fromkeys(address for address in (*followed, *added) if address is not None)
    return tuple(present) or tuple(after.values())
