"""The completion cache: the last seen shard map and group members, and keys that were recently listed or seen.

The cache is bounded, and is discarded when the session ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from raftkv.cli.interpreter.command_table import Call

if TYPE_CHECKING:
    from raftkv.client.admin.members import Members
    from raftkv.machines.shard_map import ShardMap

T = TypeVar("T")

KEYS_MAX = 2_000
KEY_BYTES_MAX = 200
"""Longer keys aren't remembered: nobody completes one."""
TXIDS_MAX = 50


class Listing(NamedTuple):
    """The first names below `prefix`, as the servers have listed them for a Tab. It is empty if they haven't."""

    prefix: bytes
    names: list[bytes]


class Known:
    """What completion can offer: the shard map, members, keys, users and transactions that the shell has seen."""

    def __init__(self) -> None:
        self.shard_map: ShardMap | None = None
        self.departed: dict[int, Sequence[str]] = {}
        """The last addresses of the groups that have left."""
        self.contexts: Sequence[str] = ()
        """The names of the contexts in the settings file."""
        self.listing: Listing | None = None
        self.members: dict[str, Members] = {}
        """Who belongs to each group and who waits to, by the group's name: 1, controller."""
        self.nodes: dict[str, str] = {}
        """The state of each node that the last `Nodes` listed, by address."""
        self._keys: dict[bytes, None] = {}
        self._txids: dict[str, None] = {}
        self._users: dict[bytes, None] = {}

    def keys(self, prefix: bytes) -> list[bytes]:
        """Return the names that the servers have listed below `prefix`, or else the known keys with it, in order."""
        if self.listing is not None and self.listing.prefix == prefix and self.listing.names:
            return self.listing.names
        return sorted(key for key in self._keys if key.startswith(prefix))

    def txids(self) -> list[str]:
        """Return the ids of the transactions that this session began, the latest first."""
        return [*reversed(self._txids)]

    def users(self, prefix: bytes) -> list[bytes]:
        """Return the known user names that begin with `prefix`, in order."""
        return sorted(name for name in self._users if name.startswith(prefix))

    def note_map(self, shard_map: ShardMap) -> None:
        """Remember a configuration unless a later one is known, and the groups that it lacks."""
        if self.shard_map is not None and self.shard_map.num > shard_map.num:
            return
        before = {**self.departed, **({} if self.shard_map is None else self.shard_map.groups)}
        self.departed = {gid: addresses for gid, addresses in before.items() if gid not in shard_map.groups}
        self.shard_map = shard_map

    def note_users(self, names: Iterable[str]) -> None:
        """Remember user names for completion."""
        for name in names:
            _note(self._users, name.encode(), KEYS_MAX)

    def note_call(self, call: Call) -> None:
        """Remember the keys that a command was called with, for completion."""
        arguments = [*call.command.arguments]
        for word in call.words:
            if not arguments:
                return
            if arguments[0].completes == "keys" and arguments[0].name == "KEY":
                self.note_keys([word])
            if not arguments[0].many:
                arguments.pop(0)

    def note_keys(self, keys: Iterable[bytes]) -> None:
        """Remember keys for completion. If there are too many, those met longest ago are forgotten."""
        for key in keys:
            if 0 < len(key) <= KEY_BYTES_MAX:
                _note(self._keys, key, KEYS_MAX)

    def note_txid(self, txid: str) -> None:
        """Remember the id of a transaction for completion."""
        _note(self._txids, txid, TXIDS_MAX)


def _note(known: dict[T, None], item: T, most: int) -> None:
    known.pop(item, None)
    known[item] = None
    if len(known) > most:
        del known[next(iter(known))]
