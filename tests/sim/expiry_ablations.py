"""Rules of keys that expire, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from raftkv.machines.commands.maintenance import Purge
from raftkv.machines.commands.migration import ImportInstall
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import expiry_key, split_expiry_key
from raftkv.machines.shardkv.keys.keyspace import Keyspace
from raftkv.machines.shardkv.migration.imports import Imports
from raftkv.sim.scenario import load
from raftkv.storage.engine import Overlay
from tests.sim.ablations import Ablation


def clock_not_moved(patch: pytest.MonkeyPatch) -> None:
    """At its new owner a shard goes by that group's time."""
    install = Imports.install

    def install_without(self: Imports, view: Any, command: ImportInstall) -> Result:
        return install(self, view, replace(command, clock_ms=0))

    patch.setattr(Imports, "install", install_without)


def purged_by_the_first_expiry(patch: pytest.MonkeyPatch) -> None:
    """A purge removes what it is to look at, whatever was written since."""

    def purge(self: Keyspace, view: Overlay, command: Purge) -> Result:
        number = command.shard
        shard = self._shards.serving.get(number)
        if shard is None or number not in self._shards.due:
            return [OK, 0]
        del self._shards.due[number]
        end = expiry_key(shard.expiry_prefix, self._shards.clock_ms(shard) + 1, b"")
        due = [key for key, _ in view.scan(shard.expiry_prefix, end)]
        for index_key in due:
            view.delete(index_key)
            view.delete(shard.value_prefix + split_expiry_key(index_key)[1])
            shard.revision = shard.last_delete_revision = shard.revision + 1
            self._shards.mark_dirty(shard)
        later = next(view.scan(end, shard.expiry_prefix + b"\xff" * 9), None)
        if later is not None:
            self._shards.due[number] = split_expiry_key(later[0])
        self.expiry._changes += 1
        return [OK, len(due)]

    patch.setattr(Keyspace, "purge", purge)


EXPIRY_ABLATIONS = {
    "shard clock not migrated": Ablation(clock_not_moved, load("expiry"), ("KeysExpireInTime",)),
    "purge does not re-check the expiry": Ablation(purged_by_the_first_expiry, load("expiry"), ("KeysExpireInTime",)),
}
