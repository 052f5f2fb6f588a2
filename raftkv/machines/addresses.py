"""A group's stored addresses of the controllers, and of groups whose addresses have changed since they joined.

The group's leader gets the addresses from the controllers and writes them to the log. Every replica therefore knows
them, even after a restart with options that list only former controllers.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgpack

from raftkv.machines.commands.replicated import StoreAddresses
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import ADDRESSES_KEY

if TYPE_CHECKING:
    from raftkv.storage.engine import Overlay, StorageEngine

Groups = dict[int, tuple[str, ...]]


class Addresses:
    """The replicated addresses: `controllers`, and `groups` by gid."""

    def __init__(self) -> None:
        self.controllers: tuple[str, ...] = ()
        self.groups: Groups = {}

    def load(self, engine: StorageEngine | None) -> None:
        row = None if engine is None else engine.get(ADDRESSES_KEY)
        controllers, groups = ([], []) if row is None else msgpack.unpackb(row)
        self._set(controllers, dict(groups).items())

    def store(self, view: Overlay, command: StoreAddresses) -> Result:
        self._set(command.controllers, command.groups)
        view.put(ADDRESSES_KEY, msgpack.packb([command.controllers, command.groups]))
        return [OK]

    def _set(self, controllers: list[str], groups: Iterable[tuple[int, list[str]]]) -> None:
        self.controllers = tuple(controllers)
        self.groups = {gid: tuple(addresses) for gid, addresses in groups}
