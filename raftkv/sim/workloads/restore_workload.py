"""An operator that restores a backup into a new cluster under faults, and a client that checks the restore is atomic.

The operator is interrupted repeatedly, and may first partly restore another backup and cancel that restore. The client
must see either all of the correct backup or nothing. Once it has seen the data, the data must not disappear.

The backup is a day old, so some of its keys have expired, and the others must keep their deadlines.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from raftkv.backup.clocks import GAP_MS, Ttls, read_clock
from raftkv.backup.errors import BackupError
from raftkv.backup.filling import NOT_EMPTY
from raftkv.backup.manifest import Manifest
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Mark, Restoring
from raftkv.backup.throttle import Throttle
from raftkv.client.kv import RaftKV
from raftkv.client.values import Value
from raftkv.machines.records import Pair
from raftkv.machines.revisions import revision_after
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.runtime.wall_clock import wall_clock
from raftkv.sim.probes import Probes

PREFIX = b"restored:"
AGE_MS = 86_400_000
LEFT_MS = AGE_MS + 3_600_000
EARLY_MS_MAX = 10_000
"""A key may seem to expire this much early: clocks drift and jump, and replies are delayed."""
BATCH_BYTES = 256 * 1024
"""The restore's rate per second, which also limits the size of its batches."""
LARGE_EVERY = 8
"""One pair in this many is large enough to end a batch."""
_RIGHT, _WRONG = b"r" * 16, b"w" * 16


def _ignore(mark: Mark) -> None:
    pass


class RestoreUser:
    """Restores a backup with that number of `pairs`. `is_done` once a client has read all of them."""

    def __init__(
        self, controllers: Sequence[str], pairs: int, rng: random.Random, probes: Probes, violate: Callable[[str], None]
    ) -> None:
        self._controllers = controllers
        self._rng = rng
        self._probes = probes
        self._violate = violate
        self._pairs = [
            Pair(b"%s%04d" % (PREFIX, n), b"%d" % n + bytes(0 if n % LARGE_EVERY else BATCH_BYTES), n % 2 * LEFT_MS)
            for n in range(pairs)
        ]
        self._expired = [Pair(b"%sover%d" % (PREFIX, n), b"", AGE_MS) for n in range(pairs // LARGE_EVERY)]
        self._taken_ms = 0
        self._is_closed = False
        """Whether all groups have been closed for the right backup, after which none may report a key as absent."""
        self._is_filled = False
        self.is_done = False

    async def main(self, on_closed: Callable[[], None]) -> None:
        """Restore the backup. `on_closed` is called when other clients may begin."""
        self._taken_ms = int(wall_clock()() * 1000) - AGE_MS - EARLY_MS_MAX
        watching = asyncio.ensure_future(self._watch())
        async with BackupClient(self._controllers, rng=self._rng) as client:
            if self._rng.random() < 0.5:
                await self._restore_wrong_backup(client)
            while not await self._attempt(client, on_closed):
                self._probes.hit("restore interrupted")
                await asyncio.sleep(0.2)
        await watching
        self.is_done = True

    async def _restore_wrong_backup(self, client: BackupClient) -> None:
        wrong = [(0, Pair(b"%swrong%d" % (PREFIX, n), b"", n % 2 * LEFT_MS)) for n in range(20)]
        while True:
            with suppress(RaftKVError, BackupError):
                restoring = await Restoring.begin(client, _WRONG, GAP_MS)
                await restoring.fill(wrong, Throttle(), _ignore)
                return
            await asyncio.sleep(0.2)

    async def _attempt(self, client: BackupClient, on_closed: Callable[[], None]) -> bool:
        """Continue the restore for a random time. Return whether it is complete."""
        with suppress(RaftKVError, BackupError, TimeoutError):
            async with asyncio.timeout(self._rng.expovariate(1 / 3)):
                restore = (await client.standing()).restore
                if restore.completed:
                    if restore.is_on:  # a `RestoreBegin` of an earlier attempt arrived late
                        await client.end_restore(restore.number, is_complete=False)
                    return True
                if restore.backup_id == _WRONG:
                    await client.end_restore(restore.number, is_complete=False)
                    self._probes.hit("restore cancelled")
                manifest = Manifest("", 0, 0, 0, self._taken_ms, (), ())
                ttls = Ttls.aged(manifest, await read_clock(client))
                restoring = await self._begin(client)
                if not self._is_closed:
                    self._is_closed = True
                    on_closed()
                await restoring.choose_ttls(ttls)
                pairs, throttle = [(0, pair) for pair in (*self._pairs, *self._expired)], Throttle(BATCH_BYTES)
                await restoring.fill([each for each in pairs if each[1].key >= restoring.mark.key], throttle, _ignore)
                await restoring.fill_expiring(lambda: pairs, ttls, throttle, _ignore)
                self._is_filled = True
                await restoring.complete()
        return False

    async def _begin(self, client: BackupClient) -> Restoring:
        try:
            return await Restoring.begin(client, _RIGHT, GAP_MS)
        except BackupError as error:
            if str(error) == NOT_EMPTY and not self._is_filled:
                self._violate("RestoreIsWhole: keys of a restore that isn't complete are served")
            raise

    async def _watch(self) -> None:
        async with RaftKV(self._controllers, timeout_s=2.0, rng=self._rng) as kv:
            while True:
                with suppress(RaftKVError):
                    if await self._sees_a_key(kv):
                        values = {key: value async for key, value in kv.scan(PREFIX)}
                        self._check_deadlines(values)
                        found = [(key, value.value) for key, value in values.items()]
                        if found != [(pair.key, pair.value) for pair in self._pairs]:
                            self._violate(f"RestoreIsWhole: {len(found)} keys are there, of {len(self._pairs)}")
                        return
                await asyncio.sleep(0.1)

    def _check_deadlines(self, values: Mapping[bytes, Value]) -> None:
        """A key may outlive its deadline by the time that a group takes to open, but never by the backup's age."""
        due_ms = self._taken_ms + LEFT_MS - wall_clock()() * 1000
        for key, value in values.items():
            if value.ttl_s is not None and not due_ms - EARLY_MS_MAX <= value.ttl_s * 1000 <= LEFT_MS - AGE_MS:
                self._violate(f"RestoreKeepsDeadlines: {key!r} lives for {value.ttl_s} s instead of {due_ms / 1000} s")

    async def _sees_a_key(self, kv: RaftKV) -> bool:
        pair, was_closed = self._rng.choice(self._pairs), self._is_closed
        found = await kv.get(pair.key)
        if found is None:
            if was_closed:
                self._violate(f"RestoreIsWhole: {pair.key!r} is absent")
            return False
        if not self._is_filled:
            self._violate(f"RestoreIsWhole: {pair.key!r} is served before all are there")
        if found.version < revision_after(GAP_MS) or (found.ttl_s is None) == bool(pair.left_ms):
            self._violate(f"RestoreIsWhole: {pair.key!r} has version {found.version}, and lives for {found.ttl_s} s")
        return True
