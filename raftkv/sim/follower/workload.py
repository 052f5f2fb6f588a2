"""Runs the follower, which is killed, paused and cut off, and a writer of pages, TTLs and range deletes.

FollowerKeepsRunning  once it has started, the follower never stops by itself
FollowerCatchesUp     after the faults, and after the loss of a group, the present state soon becomes restorable
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import patch

from raftkv.backup.continuous import capture, increments, replay
from raftkv.backup.continuous.capture import Capture
from raftkv.backup.continuous.follower import Follower, Schedule
from raftkv.backup.continuous.increments import Header
from raftkv.backup.continuous.points import find_point
from raftkv.backup.errors import BackupError, FollowerStopped
from raftkv.backup.requests import BackupClient
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.machines.collections import operations as op
from raftkv.machines.shardkv.keys.clearing import FEW_KEYS_MAX
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import RaftKVError
from raftkv.raft.invariants import InvariantViolation
from raftkv.sim.cluster import Cluster
from raftkv.sim.follower.losses import lose_group
from raftkv.sim.follower.oracle import Oracle
from raftkv.sim.follower.place import MemoryShelf, SimPlace, catalog_of
from raftkv.sim.follower.restores import Restore
from raftkv.sim.network import cut_between
from raftkv.sim.scenario import draw

TIMEOUT_S = 3.0
POLL_S = 0.25
FAULT_S = (0.1, 4.0)
ROOMY_TRAIL_BYTES = 24_000
"""This limit holds the names of the keys that are written before a range delete."""
TTLS_S = (0.2, 1.0, 3600.0, 3600.0)
KEYS = 24
PREFIX = b"~"


class ObservedFollower(Follower):
    """Tells the oracle the snapshot of each increment."""

    place: SimPlace
    oracle: Oracle

    async def _store_snapshot(self, capture: Capture, last: Header) -> None:
        snapshot = self.place.snapshot = self.oracle.snapshot(capture._snapshot.pins, last)
        creates = self.place.creates
        await super()._store_snapshot(capture, last)
        if self.place.creates == creates:
            self.oracle.unchanged(last, snapshot)


class FollowerWorkload:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._plan = plan = cluster.scenario.follower
        self._scheduler = cluster.world.scheduler
        self._rng = rng = cluster.world.rng("follower's faults")
        self._oracle = Oracle(cluster)
        self._place = SimPlace(cluster, self._oracle)
        self._follower, self._helper = cluster.add_client("f0"), cluster.add_client("f1")
        cut_s = draw(rng, plan.cut_s)
        self._schedule = Schedule(cut_s, 2 * cut_s, 1.0, 1.0, draw(rng, plan.full_backup_s))
        self._trail_bytes = 0
        self._trail_bytes_max = 0
        self._hot_shard: int | None = None
        """While a group is being lost, the writer writes only to this shard."""
        self._restored_s = -math.inf
        """When the snapshot of the last restored cut was taken."""
        self._wanted_s = math.inf
        self._note = ""
        self.loses_group = rng.random() < plan.losses and not cluster.scenario.has_nodes
        cluster.world.after_command.append(self._oracle.after_command)

    @contextmanager
    def small_parts(self) -> Iterator[None]:
        """In some seeds, lower the follower's and the restore's sizes while the context lasts."""
        rng = self._cluster.world.rng("follower's sizes")
        with ExitStack() as stack:
            if rng.random() < self._plan.small_parts:
                stack.enter_context(patch.object(increments, "WEIGHT_MAX", round(draw(rng, (500, 10_000)))))
                stack.enter_context(patch.object(capture, "PAGE_BYTES_MIN", round(draw(rng, (10, 200)))))
                stack.enter_context(patch.multiple(replay, BATCH_PAIRS=rng.randint(3, 30), MARK_S=0.0))
            yield

    def start(self) -> None:
        """Start once the groups have joined."""
        if not self._cluster.joined:
            return self._scheduler.after(POLL_S, self.start)
        self._follower.launch(self._follow)
        self._helper.launch(self._help)
        self._scheduler.after(draw(self._rng, self._plan.fault_every_s), self._strike)

    def _connect(self, rng: random.Random) -> RaftKV:
        return RaftKV(self._cluster.present_controllers(), timeout_s=TIMEOUT_S, rng=rng, cluster_key=self._cluster.key)

    # ---- the follower and its faults

    async def _follow(self) -> None:
        """Start the follower until that succeeds, as a service manager does. It refuses an old cluster version."""
        cluster, rng = self._cluster, self._cluster.world.rng(f"follower {self._follower.incarnation}")
        is_roomy = rng.random() < self._plan.roomy
        self._trail_bytes = ROOMY_TRAIL_BYTES if is_roomy else round(draw(rng, self._plan.trail_bytes))
        self._trail_bytes_max = max(self._trail_bytes_max, self._trail_bytes)
        client = BackupClient(cluster.present_controllers(), timeout_s=TIMEOUT_S, rng=rng, cluster_key=cluster.key)
        kv = self._connect(rng)
        while True:
            follower = ObservedFollower(client, kv, self._place, self._noted, self._schedule, self._trail_bytes)
            follower.place, follower.oracle = self._place, self._oracle
            try:
                await follower.run()
            except (BackupError, RaftKVError) as error:
                if isinstance(error, FollowerStopped) or follower._cut is not None:
                    cluster.violate(f"FollowerKeepsRunning: {error!r}")
                self._note = f"it can't start: {error}"
            await asyncio.sleep(POLL_S)

    def _restart(self) -> None:
        if not self._follower.running:
            self._follower.launch(self._follow)

    def _noted(self, text: str) -> None:
        self._note = text
        self._cluster.events.append((self._scheduler.now, f"follower: {text}"))

    def _strike(self) -> None:
        if not self._cluster.workload.stopping:
            lasts_s = self._disturb(self._rng.choice(("killed", "killed", "paused", "cut off")))
            self._scheduler.after(lasts_s + draw(self._rng, self._plan.fault_every_s), self._strike)

    def _disturb(self, fault: str) -> float:
        """Begin a fault of the follower, and return how long it lasts."""
        cluster, process, lasts_s = self._cluster, self._follower, draw(self._rng, FAULT_S)
        end: Callable[[], None]
        if fault == "killed":
            process.kill()
            end = self._restart
        elif fault == "paused":
            process.pause()
            end = process.resume
        else:
            controllers = [address.partition(":")[0] for address in cluster.present_controllers()]
            hosts = self._rng.choice((controllers, cluster.gateways()))
            end = cut_between(cluster.world.network, [process.host], hosts)
        cluster.events.append((self._scheduler.now, f"the follower is {fault} for {lasts_s:.1f} s"))
        cluster.probes.hit(f"follower: {fault}")
        self._scheduler.after(lasts_s, end)
        return lasts_s

    # ---- the writer and the restores

    async def _help(self) -> None:
        rng = self._cluster.world.rng("follower's writer")
        kv = self._connect(rng)
        await asyncio.gather(self._poll(), *(self._write(kv, rng) for _ in range(self._plan.writers)))

    async def _write(self, kv: RaftKV, rng: random.Random) -> None:
        keys, shards = [PREFIX + b"%d" % number for number in range(KEYS)], self._cluster.scenario.cluster.shards
        while True:
            await asyncio.sleep(draw(rng, self._plan.think_s) if self._hot_shard is None else 0.03)
            with suppress(RaftKVError):
                if self._hot_shard is not None:
                    hot = (key for n in range(100 * shards) if shard_of(key := b"~h%d" % n, shards) == self._hot_shard)
                    await kv.put(rng.choice([next(hot) for _ in range(5)]), rng.randbytes(4))
                elif self._wanted_s < math.inf:  # or a full backup may be as good as the latest cut
                    await kv.put(PREFIX, b"")
                elif self._cluster.workload.stopping:
                    await asyncio.sleep(POLL_S)
                elif self._trail_bytes == ROOMY_TRAIL_BYTES and rng.random() < self._plan.clears:
                    await self._clear(kv, rng, shards)
                else:
                    await self._change(kv, rng, rng.choice(keys))

    async def _change(self, kv: RaftKV, rng: random.Random, key: bytes) -> None:
        choice = rng.random()
        if choice >= 1 - self._plan.new_keys:
            await kv.put(key + b"/%d" % rng.getrandbits(24), b"")
        elif choice < 0.3:
            await kv.put(key, rng.randbytes(4), ttl_s=rng.choice(TTLS_S))
        elif choice < 0.45:
            await kv.delete(key)
        elif choice < 0.55:
            await Collections(kv).operate(key, [[op.LIST_POP, 0, 3]])
        else:
            operations = [[op.LIST_PUSH, 0, *(rng.randbytes(600) for _ in range(4))]]
            if (await Collections(kv).operate(key, operations)) == [op.WRONG_TYPE]:
                await kv.delete(key)

    async def _clear(self, kv: RaftKV, rng: random.Random, shards: int) -> None:
        """Have a cut store enough keys for a range delete, and then clear the writer's keys in their shard."""
        tag = PREFIX + b"{%d}" % rng.randrange(10)
        await kv.put_many({tag + number.to_bytes(2): b"" for number in range(FEW_KEYS_MAX + 1)})
        await asyncio.sleep(2 * self._schedule.cut_s)
        while True:
            with suppress(RaftKVError):
                return await kv.clear_shard(shard_of(tag, shards), PREFIX, spared=rng.choice((b"", PREFIX + b"1")))

    async def _poll(self) -> None:
        rng, next_s = self._cluster.world.rng("follower's restores"), 0.0
        while True:
            await asyncio.sleep(POLL_S)
            self._oracle.check_trails(self._trail_bytes_max)
            is_wanted = self._restored_s < self._wanted_s < math.inf
            is_due = self._scheduler.now >= next_s and not self._cluster.workload.stopping
            try:
                if (is_wanted or is_due) and await self._restore(rng, is_wanted):
                    next_s = self._scheduler.now + draw(rng, self._plan.restore_every_s)
            except (InvariantViolation, BackupError) as error:
                self._cluster.violate(f"{type(error).__name__}: {error}")

    async def _restore(self, rng: random.Random, is_wanted: bool) -> bool:
        """Restore the latest cut, mostly from an earlier full backup of its chain. Return False if there is none."""
        backups, shelf = self._place.backups, MemoryShelf(dict(self._place.objects))
        if not backups:
            return False
        base = rng.choice([each for each in backups if each.manifest.chain == backups[-1].manifest.chain])
        if (point := await find_point(shelf, catalog_of([base.manifest]), None)) is None:
            return False
        chain = self._oracle.chains[point.cut.chain]
        taken_s = chain.cuts[point.cut.number].taken_s
        if taken_s <= (self._wanted_s if is_wanted else self._restored_s):
            return False
        restore = Restore(self._cluster, base, point, chain, rng)
        await restore.merge()
        await restore.replay()
        self._restored_s = taken_s
        return True

    # ---- the end of a run

    def want_cut(self) -> None:
        self._wanted_s = self._scheduler.now

    def lose_group(self) -> None:
        """The other workloads' observers end here: they rely on writes never being lost."""
        cluster = self._cluster
        cluster.world.after_command[:] = [self._oracle.after_command]
        cluster.watch = cluster.undo = None
        self._wanted_s = math.inf

        async def main() -> None:
            await lose_group(cluster, self._rng, lambda shard: setattr(self, "_hot_shard", shard))
            await asyncio.sleep(self._disturb("killed") + 0.5)
            self._hot_shard = None
            self.want_cut()

        cluster.stranger(main)

    def trouble(self) -> str | None:
        """Say why no cut from after `want_cut` has been restored; None if one has."""
        if self._wanted_s == math.inf:
            return "the group isn't declared lost yet"
        return None if self._restored_s > self._wanted_s else f"no cut can be restored; its last note: {self._note}"
