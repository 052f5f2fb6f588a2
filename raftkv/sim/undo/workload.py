"""Clients that transfer money and write other keys under retained prefixes, change the rules, and undo changes.

An absent account has the balance 0, and a balance may be negative. So the total is 0 at any time to which the bank is
undone, and transfers create and delete accounts all the time.

The invariant UndoIsWritten: an undo that succeeded has changed each key from its planned version to its target.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from raftkv.client.undo.prefixes import Planning
from raftkv.client.undo.steps import Step
from raftkv.machines.commands.base import NO_SESSION, Command
from raftkv.machines.commands.keys import DeleteSlice, Retain
from raftkv.protocol.errors import NotRetained, SnapshotLost, UndoConflict, UndoRefused, VersionMismatch
from raftkv.protocol.limits import RETENTION_MS_MIN
from raftkv.sim.scenario import draw
from raftkv.sim.undo.audits import BANK, EXPIRING, OTHERS, OUTSIDE, ROOT, Auditor
from raftkv.sim.undo.bulk import ENTRY_BYTES_MAX, LARGE, BulkUser
from raftkv.sim.undo.journals import JournalOracle
from raftkv.sim.workloads.actions import repeat

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster

OTHER_KEYS = [*(b"%s%d" % (OTHERS, number) for number in range(8)), EXPIRING + b"0", EXPIRING + b"1"]
OUTSIDE_KEYS = [b"%s%d" % (OUTSIDE, number) for number in range(6)]
SLOW_TRANSFER_S = (0.5, 8.0)
SKEWS_S = (0.02, 0.2, 1.0)


class UndoWorkload:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.oracle = JournalOracle(cluster)
        self._written: list[Step] = []
        world, rng = cluster.world, cluster.world.rng("wall clocks")
        world.has_wall_skew = rng.random() < cluster.scenario.undo.skewed
        error_s = rng.choice(SKEWS_S)
        for process in cluster.daemons if world.has_wall_skew else ():
            process.clock.wall_error_s = rng.uniform(-error_s, error_s)
        if any(cluster.scenario.undo.bulk_think_s):
            world.journal_entry_bytes_max = ENTRY_BYTES_MAX
            cluster.workload.more_users.append(self._run_bulk_user)
        world.after_command += [self.oracle.after_command, self._probe]
        cluster.workload.more_users.append(self._run_users)

    def _probe(self, machine: object, view: object, command: Command) -> None:
        if isinstance(command, DeleteSlice) and command.prefix == OTHERS:
            self._cluster.probes.hit("retained keys cleared in slices")

    async def _run_users(self, number: int, kv: RaftKV) -> None:
        cluster, plan = self._cluster, self._cluster.scenario.undo
        process = cluster.workload.processes[number]
        rngs = [cluster.world.rng(f"undo/{process.host}.{process.incarnation}.{user}") for user in range(plan.users)]
        async with AsyncExitStack() as stack:
            admin = kv
            if cluster.auth is not None:  # the workloads' user may not change rules
                admin = RaftKV(cluster.present_controllers(), rng=rngs[0], cluster_key=cluster.key)
                stack.push_async_callback(admin.close)
            users = [_User(cluster, self.oracle, self._written, kv, admin, rng) for rng in rngs]
            others = plan.also_retained.encode().split()[number :: cluster.scenario.workload.clients]
            users[0].unretained = [*others, BANK, OTHERS]
            await asyncio.gather(*(repeat(cluster, user.act, user.rng, plan.think_s) for user in users))

    async def _run_bulk_user(self, number: int, kv: RaftKV) -> None:
        cluster, plan = self._cluster, self._cluster.scenario.undo
        rng = cluster.world.rng(f"bulk/{cluster.workload.processes[number].incarnation}")
        user, has_rule = BulkUser(cluster, kv, rng), False

        async def act() -> None:
            nonlocal has_rule
            if not has_rule:
                await kv.put(OUTSIDE_KEYS[0], b"")  # see `_User.act`
                await kv.retain(LARGE, draw(rng, plan.keep_s))
                has_rule = True
            await user.act(self.oracle.now_s)

        if number == 0:
            await repeat(cluster, act, rng, plan.bulk_think_s)

    def check_final_data(self) -> None:
        for write in self.oracle.transactions.values():
            changes = [each for each in write.changes if each.record.key.startswith(BANK)]
            if sum(int(each.value or 0) - int(each.record.old_value or 0) for each in changes):
                self._cluster.violate(f"UndoKeepsTheTotal: transaction {write.txid.hex()} has changed the total")
        for step in self._written:
            changes = self.oracle.of_key[step.key]
            if not any((each.record.old_version, each.value) == (step.version, step.target) for each in changes):
                self._cluster.violate(f"UndoIsWritten: {step} was acknowledged, but not applied")


class _User(Auditor):
    """One sequential user. The scenario's `mix` names its methods."""

    def __init__(
        self, cluster: Cluster, oracle: JournalOracle, written: list[Step], kv: RaftKV, admin: RaftKV, rng: Random
    ) -> None:
        super().__init__(cluster, oracle, kv, rng)
        self.rng = rng
        self.unretained: list[bytes] = []
        """The prefixes that this user has yet to retain."""
        self._plan = cluster.scenario.undo
        self._written = written
        self._admin = admin
        self._has_begun = False

    async def act(self) -> None:
        if not self._has_begun:  # the last group may leave an empty cluster, which discards the shards and their rules
            await self._kv.put(OUTSIDE_KEYS[0], b"")
            self._has_begun = True
        if self.unretained:
            await self._admin.retain(self.unretained[-1], draw(self._rng, self._plan.keep_s))
            self.unretained.pop()
            return
        [action] = self._rng.choices(list(self._plan.mix), list(self._plan.mix.values()))
        with suppress(NotRetained, SnapshotLost, UndoRefused, VersionMismatch):
            await getattr(self, action)()

    async def retain(self) -> None:
        """Start a rule, or change its retention time."""
        self.unretained.append(self._rng.choice((BANK, OTHERS, ROOT)))

    async def remove_rule(self) -> None:
        prefix = self._rng.choice((BANK, OTHERS, ROOT))
        self.unretained += [] if prefix == ROOT else [prefix]
        await self._admin.retain(prefix, None)
        if self._rng.random() < 0.5:  # an interrupted `retain` leaves the rule in only some groups
            cluster = self._admin._cluster
            call = partial(cluster.call, "retain", prefix, is_write=True)
            owners = (await cluster.router.shard_map(call())).owners
            omitted = self._rng.choice(owners)
            for shard in (shard for shard in self._shards if owners[shard] != omitted):
                await cluster.write(call(), shard, Retain(*NO_SESSION, prefix, RETENTION_MS_MIN, False), bool)
            await asyncio.sleep(self._rng.random() / 2)

    async def transfer(self) -> None:
        await self._kv.run_transaction(self._transfer)

    async def slow_transfer(self) -> None:
        """Its txid is much older than its votes."""
        async with self._kv.transaction() as txn:
            await asyncio.sleep(draw(self._rng, SLOW_TRANSFER_S))
            await self._transfer(txn)

    async def _transfer(self, txn: Transaction) -> None:
        rng = self._rng
        keys = [b"%s%d" % (BANK, number) for number in rng.sample(range(self._plan.accounts), 2)]
        if rng.random() < 0.2:  # this also refreshes the client's cluster time, so that the next txids are recent
            await txn.lock(*keys)
        has, gets = [0 if (found := await txn.get(key)) is None else int(found.value) for key in keys]
        amount = rng.choice((has or 1, 1, rng.randint(2, 999)))  # equal amounts return accounts to earlier balances
        for key, balance in zip(keys, (has - amount, gets + amount), strict=True):
            await (txn.put(key, b"%d" % balance) if balance else txn.delete(key))
        if rng.random() < 0.15:
            await txn.get(rng.choice(OUTSIDE_KEYS))
        if rng.random() < 0.25:
            await txn.put(rng.choice(OUTSIDE_KEYS + OTHER_KEYS), self._cluster.recorder.token())

    async def write(self) -> None:
        kv, rng, key, value = self._kv, self._rng, self._rng.choice(OTHER_KEYS), self._cluster.recorder.token()
        kind, ttl_s = rng.randrange(7 if key.startswith(EXPIRING) else 3), rng.uniform(0.1, 2.0)
        if kind == 0:
            await kv.delete(key)
        elif kind == 1:
            await kv.append(key, value)
        elif kind == 3:
            await kv.expire(key, ttl_s)
        else:
            await kv.put(key, value, ttl_s=ttl_s if kind > 3 else None)

    async def delete_many(self) -> None:
        if self._rng.random() < 0.3:
            await self._kv.delete_prefix(self._rng.choice((OTHERS[:-1], EXPIRING)))
        else:
            await self._kv.clear_shard(self._rng.choice(self._shards), OTHERS, spared=self._rng.choice((b"", EXPIRING)))

    async def undo_key(self) -> None:
        await self._kv.undo(self._rng.choice(OTHER_KEYS), with_ttl=self._rng.random() < 0.5)
        self._cluster.probes.hit("undo of a key written")

    async def undo(self) -> None:
        rng, probes = self._rng, self._cluster.probes
        since_s = self._oracle.now_s - rng.choice((0.3, 1.0, 3.0)) * rng.random()
        until_s = since_s + rng.random() if rng.random() < 0.3 else None
        async with Planning(self._kv, rng.choice((BANK, BANK, BANK, ROOT)), since_s, until_s, True) as plan:
            plan.refuse_obstacles()
            try:
                await plan.write()
            except UndoConflict:
                probes.hit("undo refused: conflict")
            else:
                self._written += [step for step in plan.steps() if step.key.startswith(BANK)]
                probes.hit("undo written" if any(plan.steps()) else "undo had nothing to write")
