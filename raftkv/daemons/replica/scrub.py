"""Scrubs the data directory in the background, and reacts to damage, whichever check has found it.

A damaged replica keeps running and voting, because exiting could cost its group the majority. It avoids leadership, and
reports that it must be replaced.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from raftkv.daemons.replica.runtime import Runtime
from raftkv.daemons.replica.snapshots import SnapshotTransfers
from raftkv.storage.errors import CheckFailed

log = logging.getLogger("raftkv.daemons.scrub")

FIRST_DELAY_S = 60.0
"""The delay of the scrub after a start or a snapshot installation, unless the interval is shorter."""
RETRY_S = 600.0


class Scrub:
    """Reads all files of a replica at `bytes_per_s`, and pauses for `interval_s` between passes."""

    def __init__(self, replica: Runtime, snapshots: SnapshotTransfers, interval_s: float, bytes_per_s: int) -> None:
        self._replica = replica
        self._interval_s = interval_s
        self._bytes_per_s = bytes_per_s
        self._loop = asyncio.get_running_loop()
        self._installed = asyncio.Event()
        self._finished_s = self._loop.time()
        self.passes = 0
        snapshots.on_installed = self._installed.set
        replica.store.integrity.on_change = self._damage_changed
        if replica.store.integrity.damage is not None:
            self._damage_changed()

    @property
    def age_s(self) -> float:
        """The time since the last pass reached a verdict, or since the start."""
        return self._loop.time() - self._finished_s

    async def run(self) -> None:
        delay_s = min(FIRST_DELAY_S, self._interval_s)
        while True:
            await asyncio.sleep(delay_s)
            self._installed.clear()
            pause_s = self._interval_s if await self._pass() else min(RETRY_S, self._interval_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s - delay_s):
                    await self._installed.wait()

    async def _pass(self) -> bool:
        """Scrub once, and return whether that reached a verdict."""
        replica, began_s = self._replica, self._loop.time()
        try:
            await replica.store.scrub(self._bytes_per_s)
        except (CheckFailed, OSError) as error:
            log.warning("%s: the scrub failed, and will be retried: %s", replica.name, error)
            return False
        self.passes += 1
        self._finished_s = self._loop.time()
        if replica.store.integrity.damage is None:
            log.info("%s: the scrub found no damage in %.0f s", replica.name, self._finished_s - began_s)
        return True

    def _damage_changed(self) -> None:
        replica = self._replica
        damage = replica.store.integrity.damage
        if damage is None:
            log.warning("%s: no file in use is damaged any more, but the disk may be failing", replica.name)
        else:
            log.error("%s: %s is damaged: %s; the replica must be replaced", replica.name, *damage)
            replica.events.add("repair", f"{replica.events.own_name} has found a damaged file, and must be replaced")
        replica.raft.set_damaged(damage is not None)
        replica.wake()
