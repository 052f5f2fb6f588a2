"""A group's stored addresses of the controllers, and of groups whose addresses have changed since they joined.

The group's leader gets the addresses from the controllers and writes them to the log. Every replica therefore knows
them, even after a restart with options that list only former controllers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgpack

from raftkv.machines.results import OK, Result
from raftkv.machines.rows import ADDRESSES_KEY

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

Groups = dict[int, tuple[str, ...]]


class Addresses:
    """The addresses that the log has: `controllers`, and `groups` by gid."""

    def __init__(self) -> None:
        self.controllers: tuple[str, ...] = ()
        self.groups: Groups = {}

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(ADDRESSES_KEY)
        self.controllers, self.groups = _decoded(*([], []) if row is None else msgpack.unpackb(row))

    def located(self, view: Overlay, controllers: list[str], groups: list[Any]) -> Result:
        """Carry out LOCATED: replace all that was remembered."""
        self.controllers, self.groups = _decoded(controllers, groups)
        view.put(ADDRESSES_KEY, msgpack.packb([controllers, groups]))
        return [OK]


def _decoded(controllers: list[str], groups: list[Any]) -> tuple[tuple[str, ...], Groups]:
    return tuple(controllers), {gid: tuple(addresses) for gid, addresses in groups}


def located_problem(controllers: Any, groups: Any) -> str | None:
    """Return what is wrong with the fields of LOCATED, or None."""
    if not _are_addresses(controllers):
        return "the controllers' addresses are not an array of strings"
    if type(groups) is not list or not all(type(group) is list and len(group) == 2 for group in groups):
        return "the groups are not an array of [gid, addresses]"
    good = all(type(gid) is int and _are_addresses(addresses) for gid, addresses in groups)
    return None if good else "a group is not of the form [gid, addresses]"


def _are_addresses(value: Any) -> bool:
    return type(value) is list and all(type(address) is str for address in value)
