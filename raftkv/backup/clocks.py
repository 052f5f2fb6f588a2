"""Dates a backup, and ages its TTLs when it is restored.

Both use the median of the daemons' wall clocks, because the machine that runs the command may have a wrong one. Cluster
time can't replace them: it stops while the controllers have no leader, and each cluster has its own.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from statistics import median_high
from typing import cast

from raftkv.backup.at_rest import Saved
from raftkv.backup.errors import BackupError
from raftkv.backup.manifest import Manifest, utc_text
from raftkv.backup.requests import BackupClient
from raftkv.client.tasks import gather_ordered
from raftkv.protocol.errors import RaftKVError, Unavailable
from raftkv.protocol.replies.status import HealthReply
from raftkv.protocol.runtime.wall_clock import wall_clock

GAP_MS = 1 << 30
"""How far cluster time after a restore is above the backup's, at least. Its versions are 2^40 above by that."""
SKEW_MS_MAX = 1_000
"""A backup may be dated this far in the future: the clocks of two clusters never agree exactly."""
ASKED_AT_ONCE = 64
TIMEOUT_SHARE = 0.25
"""The share of the client's timeout in which a daemon must report its clock."""
ROUND_TRIP_S_MAX = 0.05
READINGS_MAX = 3
"""A reading is behind by the delay of its reply, which would date a backup too early. So a slow one is repeated."""


class Clock:
    """A wall clock that is `ahead_s` of the event loop's."""

    def __init__(self, ahead_s: float) -> None:
        self._ahead_s = ahead_s

    def at_ms(self, loop_s: float) -> int:
        return int((loop_s + self._ahead_s) * 1000)

    def now_ms(self) -> int:
        return self.at_ms(asyncio.get_running_loop().time())


async def read_clock(client: BackupClient, addresses: Iterable[str] = ()) -> Clock:
    """Return the median clock of these daemons, or of the controllers and all groups. Raise RaftKVError.

    Daemons of 0.6.0 don't report theirs. If there are no others, this machine's clock is the only one.
    """
    loop = asyncio.get_running_loop()
    if not (asked := set(addresses)):
        asked = {at for group in (await client.query()).groups.values() for at in group} | set(client.addresses)
    ahead_s: dict[str, float] = {}

    async def ask(address: str) -> bool:
        has_answered = False
        with suppress(RaftKVError, TimeoutError):
            async with asyncio.timeout(client.timeout_s * TIMEOUT_SHARE):
                for _ in range(READINGS_MAX):
                    asked_s = loop.time()
                    health, has_answered = cast("HealthReply", await client.health_of(address)), True
                    if "unix_ms" not in health:
                        break
                    ahead_s[address] = max(health["unix_ms"] / 1000 - loop.time(), ahead_s.get(address, -math.inf))
                    if loop.time() - asked_s <= ROUND_TRIP_S_MAX:
                        break
        return has_answered

    if not any(await gather_ordered(map(ask, sorted(asked)), ASKED_AT_ONCE)):
        raise Unavailable("no daemon reports its wall clock in time")
    return Clock(median_high(ahead_s.values() or [wall_clock()() - loop.time()]))


def dated_after(manifest: Manifest, earlier: Iterable[Manifest]) -> Manifest:
    """Return a new backup's manifest, with a date that isn't before those of the cluster's `earlier` backups.

    If it is, either clock may be wrong. The cluster time between the backups is then added to the earlier date, because
    a date that is too late can't make `restore --at` select values from after its time.
    """
    previous = max(earlier, key=lambda each: each.made_ms, default=manifest)
    if previous.made_ms <= manifest.made_ms:
        return manifest
    passed_ms = manifest.cluster_time_ms - previous.cluster_time_ms
    made_ms = previous.made_ms + (passed_ms if 0 < passed_ms < GAP_MS else 0)  # a restore makes cluster time jump
    return manifest._replace(made_ms=made_ms, clock_ms=manifest.made_ms)


def floor_of(manifest: Manifest, now_ms: int) -> int:
    """Return the cluster time at which a cluster opens that is restored at Unix time `now_ms`.

    The cluster that was backed up may have gone on, and so may one that was restored from the same backup before.
    Neither can be asked. But their cluster time is no faster than the time of day, so the backup's age leads above
    both. The second GAP_MS is for a clock by which the backup has yet to be made.
    """
    return manifest.cluster_time_ms + GAP_MS + max(0, GAP_MS + now_ms - manifest.taken_ms)


class Ttls:
    """The TTLs of a backup's keys, less the backup's present age, which `age_ms` returns. Without it, they resume.

    `expired` counts the keys for which `has_expired` was true.
    """

    def __init__(self, age_ms: Callable[[], int] | None = None) -> None:
        self._age_ms = age_ms
        self.are_resumed = age_ms is None
        self.expired = 0

    @classmethod
    def aged(cls, manifest: Manifest, clock: Clock) -> Ttls:
        """Raise BackupError if the backup is from the future."""
        if manifest.taken_ms > clock.now_ms() + SKEW_MS_MAX:
            raise BackupError(
                f"the backup is dated {utc_text(manifest.taken_ms)}, but the cluster's clocks show "
                f"{utc_text(clock.now_ms())}, so it is unknown which keys have expired; nothing was changed: correct "
                "the clocks, or pass --resume-ttls to give each key the TTL that it had in the backup"
            )
        return cls(lambda: max(0, clock.now_ms() - manifest.taken_ms))

    def age_ms(self) -> int:
        return self._age_ms() if self._age_ms else 0

    def has_expired(self, saved: Saved) -> bool:
        if not saved.left_ms or saved.left_ms > self.age_ms():
            return False
        self.expired += 1
        return True

    def left_ms(self, saved: Saved) -> int:
        return left_after(saved, self.age_ms()) if saved.left_ms else 0


def left_after(saved: Saved, age_ms: int) -> int:
    """Return the TTL to store. 0 means none, so a key that has expired gets the shortest."""
    return saved.left_ms and max(1, saved.left_ms - age_ms)
