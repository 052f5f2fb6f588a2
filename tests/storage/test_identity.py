"""The identity file's record that peers must prove the cluster key."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgpack
import pytest

from raftkv.protocol.cluster_versions import PRESENT
from raftkv.storage.identity import Identity
from tests.storage.store_helpers import Machine, opened


@pytest.mark.parametrize("cluster_version", range(PRESENT.highest + 1))
def test_the_field_is_appended_only_while_it_is_set(cluster_version: int) -> None:
    without = Identity("shardkv", 1, 0, (0, 1), b"c" * 16, b"s" * 16, PRESENT.cluster_version(cluster_version))
    required = replace(without, requires_key=True)
    fields = msgpack.unpackb(without.encode()[4:])
    assert len(fields) == (10 if cluster_version else 7)
    assert msgpack.unpackb(required.encode()[4:]) == [*fields, True]
    assert [Identity.decode("identity", each.encode()) for each in (without, required)] == [without, required]


def test_the_field_survives_other_changes_and_a_restart() -> None:
    async def run() -> None:
        machine = Machine.make()
        store = opened(machine, PRESENT)
        await machine.form(store)
        for is_required in (True, False):
            store.require_key(is_required)
            store.set_cluster_id(b"c" * 16)
            store.expect_cluster_version(PRESENT.cluster_version(PRESENT.highest))
            store.close()
            store = opened(machine, PRESENT)
            assert store.identity.requires_key == is_required
        store.close()

    asyncio.run(run())
