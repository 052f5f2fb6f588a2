"""A mock next release: the current release plus one cluster version, which adds a command and a row type.

It lets simulated daemons of two releases run side by side, as in a rolling upgrade.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftkv.machines.codec import GROUP_COMMANDS, Codec
from raftkv.machines.commands.keys import Put
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import DATA_PREFIX, Incarnation, UnknownRowFormat, pack_u64, shard_prefix, unpack_u64
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.cluster_versions import PRESENT, Release
from raftkv.sim.commands import PutCounted

if TYPE_CHECKING:
    from raftkv.machines.shardkv.shards import Shard
    from raftkv.storage.engine import Overlay

NEXT: Final = Release("9.0.0", (*PRESENT.first, "9.0.0"))

_KIND_COUNT: Final = b"n"
_KIND_AT: Final = len(shard_prefix(0, Incarnation(0, 0)))
_COMMANDS: Final = Codec([*GROUP_COMMANDS.kinds.values(), PutCounted])


class NextKvMachine(KvMachine):
    """The key-value machine of the next release."""

    def __init__(self, gid: int) -> None:
        super().__init__(gid)
        self.codec = _COMMANDS
        self.set_cluster_version(0)
        self.writes.handlers[PutCounted] = self._put_counted

    def _put_counted(self, view: Overlay, shard: Shard, command: PutCounted) -> Result:
        result = self.writes.handlers[Put](view, shard, command)
        if result[0] == OK:
            row_key = shard.prefix + _KIND_COUNT + command.key
            row = view.get(row_key)
            view.put(row_key, pack_u64(1 if row is None else unpack_u64(row) + 1))
        return result


def refuse_later_row(key: bytes) -> None:
    """Raise UnknownRowFormat for a row of the next release, which must never get into an engine of this one."""
    if key[_KIND_AT : _KIND_AT + 1] == _KIND_COUNT and key.startswith(DATA_PREFIX):
        raise UnknownRowFormat(f"row {key!r} is of release {NEXT.name}")
