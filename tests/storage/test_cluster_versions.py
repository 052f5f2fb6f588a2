"""A directory of a later cluster version or release is refused with what to start, and loses nothing."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.protocol.cluster_versions import PRESENT, Release
from raftkv.raft.entry import Entry
from raftkv.storage.errors import ClusterVersionTooHigh, WrittenLater
from tests.storage.helpers import entry
from tests.storage.store_helpers import Machine, opened

NEXT = Release("9.0.0", (*PRESENT.first, "9.0.0"))


def test_a_release_that_does_not_know_the_cluster_version_is_named_the_one_to_start() -> None:
    async def run() -> None:
        machine = Machine.make()
        store = opened(machine, NEXT)
        await machine.form(store)
        store.expect_cluster_version(NEXT.cluster_version(NEXT.highest))
        store.close()
        with pytest.raises(ClusterVersionTooHigh) as refused:
            machine.open()
        assert refused.value.is_for_good and str(refused.value) == (
            f"data directory data is at cluster version {NEXT.highest}, which this release, {PRESENT.name}, "
            "doesn't support: run release 9.0.0 or a later one"
        )
        opened(machine, NEXT).close()

    asyncio.run(run())


def test_a_sound_record_of_a_later_release_is_no_torn_write() -> None:
    async def run() -> None:
        machine = Machine.make()
        store = machine.open()
        await machine.form(store)
        await machine.append(store, None, [entry(1, 1), Entry.make(1, 2, 99, 2, b"")])
        store.close()
        for _ in range(2):  # nothing was cut off the first time
            with pytest.raises(WrittenLater, match=r"unknown kind 99.*run the release that wrote it"):
                machine.open()

    asyncio.run(run())
