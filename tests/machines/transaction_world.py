"""Clients, coordinators and groups that commit transactions with each other, without sockets, a disk or a clock.

Clients read lists, append to them, and commit; they retry, abort, or have the outcome resolved. Meanwhile machines
restart, shards move, backups are made, cluster time jumps past the lifetime of outcomes, leaders of the coordinators
are deposed, and all coordinators are lost. `transaction_groups.py` has the groups and the network,
`transaction_leader.py` the coordinators.

At the end everything is delivered. Then: every transaction ended in one way everywhere, the one that was reported; no
lock is left; what was read and appended is strictly serializable; and each backup has whole transactions, all that were
acknowledged before it, and none that aborted.

Two known limits of the product are excluded: see `World.lose_coordinators` and `World.report`.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

import msgpack

from raftkv.machines.coordinator import CoordinatorMachine, TxnState
from raftkv.machines.results import ABORTED, CONFLICT, EXPIRED, OK, WRONG_GROUP
from raftkv.machines.shardkv.transactions.participants import OUTCOME_LIFETIME_MS
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid, txid_ms
from raftkv.protocol.cluster_versions import VOTES_VERSION
from raftkv.protocol.errors import RaftKVError
from raftkv.sim.check.history import Kind, Operation, Status, Step
from raftkv.sim.check.transactions import check_transactions
from tests.machines.support import Replica, cluster_time_command
from tests.machines.transaction_groups import COORDINATORS, GIDS, KEYS, SHARDS, Groups, Lists, Network
from tests.machines.transaction_leader import Leader
from tests.wire import MAP_TIME, TXN_BEAT, TXN_COMMIT, TXN_DECIDE, TXN_LOCK

Rule = Literal["logged", "votes", "upgrade"]
"""The commit rule of a world: that of cluster version 1, that of version 2, or first one and then the other."""
RULES: tuple[Rule, ...] = ("logged", "votes", "upgrade")
STEPS = 1_500
LEADERS_MAX = 3
"""How many of the latest leaders take requests and have timers. Earlier ones only react to messages in flight."""


@dataclass
class Txn:
    """One transaction. `reported` is the outcome that was sent to its client, and `answer` the one that has arrived."""

    txid: bytes
    age: bytes
    began_ns: int
    one_group: bool
    reads: dict[bytes, tuple[list[bytes], int]] = field(default_factory=dict)
    writes: set[bytes] = field(default_factory=set)
    locked: set[bytes] = field(default_factory=set)
    sent: bool = False
    resolving: bool = False
    may_be_undone: bool = False
    reported: bool | None = None
    answer: bool | None = None
    ended_ns: int | None = None

    def shards(self) -> list[int]:
        return sorted({shard_of(key, SHARDS) for key in self.reads})

    def parts(self) -> list[list[Any]]:
        return [[shard, *self._part(shard)] for shard in self.shards()]

    def _part(self, shard: int) -> tuple[list[Any], list[Any]]:
        keys = sorted(key for key in self.reads if shard_of(key, SHARDS) == shard)
        return (
            [[key, self.reads[key][1]] for key in keys],
            [[key, msgpack.packb([*self.reads[key][0], self.txid])] for key in keys if key in self.writes],
        )


class World:
    def __init__(self, seed: int, rule: Rule) -> None:
        self.rng = random.Random(seed)
        self.network = Network(self.rng)
        self.send, self.hits = self.network.send, self.network.hits
        self.time_ns = 0
        self.cluster_time_ms = 10_000_000
        self.open: list[Txn] = []
        self.all: dict[bytes, Txn] = {}
        self.backups: list[Lists] = []
        cluster_version = VOTES_VERSION if rule == "votes" else 1
        self._upgrade_ns = {"logged": STEPS + 1, "votes": 0, "upgrade": self.rng.randrange(STEPS // 2)}[rule]
        self._lost_ms = 0
        self.groups = Groups(self.network, cluster_version)
        self.coordinators = Replica(CoordinatorMachine())
        self.coordinators.machine.set_cluster_version(cluster_version)
        self.leaders: list[Leader] = []
        self._set_time([*GIDS, COORDINATORS])
        self.take_over()
        self._events, self._weights = zip(*self._mix().items(), strict=True)

    def _mix(self) -> dict[Callable[[], None], float]:
        """Return the weight of each event. Each seed has its own mix of faults, and lacks some (swarm testing)."""
        steady = {
            self.network.deliver: 36,
            self.network.deliver_delayed: 3,
            self.network.reroute: 0.7,
            self.begin: 4,
            self.read: 10,
            self.commit: 4,
            self.retry: 5,
            self.groups.install: 1.5,
            self.tick: 0.5,
            self.follow_cluster_version: 3,
            self.forget: 0.5,
        }
        faults = {
            self.lock: 2,
            self.ask_in_doubt: 1.5,
            self.resolve: 0.5,
            self.abort: 0.5,
            self.time_out: 0.7,
            self.take_over: 0.6,
            self.groups.freeze: 0.6,
            self.restart: 0.2,
            self.backup: 0.6,
            self.jump: 0.2,
            self.lose_coordinators: 0.05,
        }
        return steady | {event: weight * self.rng.choice([0, 0, 1, 1, 3]) for event, weight in faults.items()}

    # ---- time and cluster versions

    def tick(self) -> None:
        """Advance cluster time. Each machine logs it at its own pace."""
        self.cluster_time_ms += self.rng.choice([10, 500, 4_000])
        self._set_time([gid for gid in (*GIDS, COORDINATORS) if self.rng.random() < 0.8])

    def jump(self) -> None:
        """Advance cluster time to around the end of the outcomes' lifetime, and go on quickly with the safe point."""
        if any(not prepared.shards and txid_ms(txid) <= self._lost_ms for txid, prepared in self.groups.prepared()):
            return  # see `lose_coordinators`
        self.cluster_time_ms += OUTCOME_LIFETIME_MS + self.rng.choice([-5_000, 0, 0, 5_000])
        self.tick()
        self.open = [txn for txn in self.open if txn.sent]
        if self.time_ns >= self._upgrade_ns:
            self.leader.advance_safe_point()

    def _set_time(self, gids: list[int]) -> None:
        for gid in gids:
            if gid == COORDINATORS:
                self.coordinators.run_one([MAP_TIME, self.cluster_time_ms])
            else:
                self.groups.by_gid[gid].run_one(cluster_time_command(self.cluster_time_ms))

    def follow_cluster_version(self) -> None:
        """Once the cluster is at version 2, raise one group's version, and the coordinators' after all groups'."""
        if self.time_ns < self._upgrade_ns:
            return
        self.groups.by_gid[self.rng.choice(GIDS)].machine.set_cluster_version(VOTES_VERSION)
        if self.leader.all_vote and self.coordinators.machine.cluster_version < VOTES_VERSION:
            self.hits["upgraded with prepared"] += any(self.groups.prepared())
            self.coordinators.machine.set_cluster_version(VOTES_VERSION)
        self._any_leader().advance_safe_point()

    # ---- faults

    @property
    def leader(self) -> Leader:
        return self.leaders[-1]

    def _any_leader(self) -> Leader:
        """Return the leader that a client or a group finds, which may be deposed."""
        alive = [leader for leader in self.leaders[-LEADERS_MAX:] if not leader.is_lost]
        return self.rng.choice(alive) if self.rng.random() < 0.3 else self.leader

    def take_over(self) -> None:
        if self.leaders:
            self.leader.depose()
        term = len(self.leaders) + 1
        self.leaders.append(Leader(self.network, self.groups, self.coordinators, term, self._lost_ms, self.report))

    def lose_coordinators(self) -> None:
        """Replace the coordinators by new ones with an empty log, which begin below cluster version 2.

        That may undo a commit of the logged rule, if no shard has heard of it. Such transactions are settled by their
        outcomes, so they must not be older than those; commits by votes have neither limit.
        """
        horizon_ms = self.cluster_time_ms - OUTCOME_LIFETIME_MS // 2
        if any(not prepared.shards and txid_ms(txid) < horizon_ms for txid, prepared in self.groups.prepared()):
            return
        for txid, record in self.coordinators.machine.open.items():
            if record.state == TxnState.COMMITTED and record.digest and not self.groups.has_committed(txid):
                self.all[txid].may_be_undone = True
        self.hits["acknowledged votes outlived their coordinators"] += any(
            prepared.shards and self.all[txid].reported for txid, prepared in self.groups.prepared()
        )
        for leader in self.leaders:
            leader.is_lost = True
        self._lost_ms = self.cluster_time_ms
        self.cluster_time_ms += 1_001
        self.coordinators = Replica(CoordinatorMachine())
        self.coordinators.machine.set_cluster_version(1)
        self._set_time([COORDINATORS])
        self.take_over()

    def restart(self) -> None:
        gid = self.rng.choice([*GIDS, COORDINATORS])
        if gid == COORDINATORS:
            self.coordinators.machine.load(self.coordinators.engine)
        else:
            self.groups.restart(gid)

    def backup(self) -> None:
        lists = self.groups.backup(self.coordinators)
        self.hits["backup counted votes"] += any(
            prepared.shards and txid in lists[key]
            for txid, prepared in self.groups.prepared()
            for key, _ in prepared.writes
        )
        for txn in self.all.values():
            present = {txn.txid in lists[key] for key in txn.writes}
            assert len(present) <= 1, "half a transaction in a backup"
            assert present != {False} or not txn.reported or txn.may_be_undone, "a backup lacks an acknowledged commit"
        self.backups.append(lists)

    # ---- timers

    def retry(self) -> None:
        unanswered = [broadcast for leader in self.leaders[-LEADERS_MAX:] for broadcast in leader.unanswered()]
        if unanswered and len(self.network.messages) < 12:
            self.rng.choice(unanswered).send()

    def time_out(self) -> None:
        timeouts = [time_out for leader in self.leaders[-LEADERS_MAX:] for time_out in leader.timeouts()]
        if timeouts:
            self.rng.choice(timeouts)()

    def ask_in_doubt(self) -> None:
        gid = self.rng.choice(GIDS)
        doubts = self.groups.by_gid[gid].machine.participants.in_doubt()
        if doubts:
            txid, _, shard, _ = self.rng.choice(doubts)
            self.ask_about(self._any_leader(), txid, shard)

    def ask_about(self, leader: Leader, txid: bytes, shard: int) -> None:
        voters = self.groups.of(shard).machine.participants.voters(shard, txid)
        self.send(partial(leader.recover, txid, voters) if voters else partial(leader.doubt, txid, [shard]))

    # ---- clients

    def begin(self) -> None:
        if len(self.open) >= 6:
            return
        txid = make_txid(self.cluster_time_ms - self.rng.randrange(1_000), self.rng.randbytes(8))
        age = self.rng.choice([txid, make_txid(self.cluster_time_ms - 5_000, txid[8:])])
        txn = self.all[txid] = Txn(txid, age, self.time_ns, one_group=self.rng.random() < 0.25)
        self.open.append(txn)

    def read(self) -> None:
        txn = self._some(lambda txn: not txn.sent and len(txn.reads) < 3)
        if txn is None:
            return
        holders = self.groups.holders
        homes = {holders[shard] for shard in txn.shards()}
        fitting = [key for key in KEYS if (holders[shard_of(key, SHARDS)] in homes) == txn.one_group]
        key = self.rng.choice(fitting or KEYS)
        if key in txn.reads:
            return
        try:
            txn.reads[key] = self.groups.read(key)
        except RaftKVError:
            self.hits["read waited"] += 1
            return
        if self.rng.random() < 0.8:
            txn.writes.add(key)

    def lock(self) -> None:
        txn = self._some(lambda txn: bool(txn.reads) and not txn.sent)
        if txn is None:
            return
        key = self.rng.choice(sorted(txn.reads))
        shard = shard_of(key, SHARDS)
        result = self.groups.of(shard).run_one([TXN_LOCK, txn.txid, txn.age, shard, [key]])
        self.hits[f"lock {result[0]}"] += 1
        if result[0] == OK:
            txn.locked.add(key)
        elif result[0] == ABORTED:
            self._answer(txn, False)
        if txn.locked and self.rng.random() < 0.3:
            shard = shard_of(min(txn.locked), SHARDS)
            assert self.groups.of(shard).run_one([TXN_BEAT, txn.txid, [shard]])[0] in (OK, ABORTED, WRONG_GROUP)

    def commit(self) -> None:
        """Send the commit, for the first time or again."""
        txn = self._some(lambda txn: len(txn.reads) > (not txn.one_group) and not txn.resolving)
        if txn is None:
            return
        if not txn.sent:
            txn.one_group = txn.one_group and len({self.groups.holders[shard] for shard in txn.shards()}) == 1
            txn.sent = True
        self.send_commit(txn)

    def send_commit(self, txn: Txn) -> None:
        if txn.one_group:
            self.send(partial(self.commit_at_group, txn))
        else:
            self.send(partial(self._any_leader().commit, txn.txid, txn.parts()))

    def commit_at_group(self, txn: Txn) -> None:
        result = self.groups.of(txn.shards()[0]).run_one([TXN_COMMIT, txn.txid, txn.parts()])
        self.hits[f"one group {result[0]}"] += 1
        if result[0] in (OK, CONFLICT, ABORTED):
            self.report(txn.txid, result[0] == OK)
        else:
            assert result[0] in (WRONG_GROUP, EXPIRED), result
            txn.resolving = True

    def resolve(self) -> None:
        """Have the outcome resolved, by its shards or by all. From then on the client never sends the commit again."""
        txn = self._some(lambda txn: txn.sent)
        if txn is not None:
            txn.resolving = True
            shards = self.rng.choice([txn.shards(), list(range(SHARDS))])
            self.send(partial(self._any_leader().resolve, txn.txid, shards))

    def abort(self) -> None:
        """Send a client's abort to one shard. Only the votes rule permits that once the commit has been sent."""
        voted = {txid for txid, prepared in self.groups.prepared() if prepared.shards}
        some = [
            txn for txn in self.all.values() if txn.txid in voted or (txn.locked and not txn.sent and txn in self.open)
        ]
        if not some:
            return
        txn = self.rng.choice(some)
        shard = self.rng.choice(txn.shards())
        self.send(lambda: self.groups.of(shard).run_one([TXN_DECIDE, txn.txid, False, [shard]]))
        if not txn.sent:
            self._answer(txn, False)

    def forget(self) -> None:
        """Let a client forget its transaction, as if it had died."""
        if self.open:
            self.open.remove(self.rng.choice(self.open))

    def _some(self, condition: Callable[[Txn], bool]) -> Txn | None:
        some = [txn for txn in self.open if condition(txn)]
        return self.rng.choice(some) if some else None

    def report(self, txid: bytes, committed: bool | None, by_tombstone: bool = False) -> None:
        """Send a client the outcome of its transaction.

        "Aborted" counts as unknown if the txid is older than the lifetime of outcomes, unless a ballot has met a
        tombstone: a fence takes shards that have dropped the outcome of a commit for shards that never committed.
        """
        txn = self.all[txid]
        if committed is False and not by_tombstone and txid_ms(txid) < self.cluster_time_ms - OUTCOME_LIFETIME_MS:
            committed = None
        if committed is not None and not txn.may_be_undone:
            assert txn.reported in (None, committed), "a client was told both"
            txn.reported = committed
        self.send(partial(self._answer, txn, committed))

    def _answer(self, txn: Txn, committed: bool | None) -> None:
        if txn.answer is None and committed is not None:
            txn.answer = committed
            txn.ended_ns = self.time_ns
        if txn in self.open:
            self.open.remove(txn)

    # ---- running

    def run(self) -> None:
        for event in self.rng.choices(self._events, self._weights, k=STEPS):
            self.time_ns += 1
            event()

    def settle(self) -> None:
        """Go on without faults until every transaction that was sent has ended."""
        self.network.heal()
        self.groups.install()
        if self.time_ns >= self._upgrade_ns:
            for group in self.groups.by_gid.values():
                group.machine.set_cluster_version(VOTES_VERSION)
        for _ in range(20):
            while self.network.messages:
                self.time_ns += 1
                self.network.deliver()
            for broadcast in self.leader.unanswered():
                broadcast.send()
            for txn in self.open:
                if txn.sent:
                    self.send(partial(self.leader.resolve, txn.txid, txn.shards()))
            for group in self.groups.by_gid.values():
                for txid, _, shard, _ in group.machine.participants.in_doubt():
                    self.ask_about(self.leader, txid, shard)
            if not (self.network.messages or self.leader.voted or self.coordinators.machine.open):
                return
        raise AssertionError("not settled")

    def check(self) -> None:
        self.cluster_time_ms += 60_000
        self._set_time(list(GIDS))
        assert not any(group.machine.participants.explicit_locks for group in self.groups.by_gid.values()), (
            "a lock is left"
        )
        lists = {key: self.groups.read(key)[0] for key in KEYS}
        for txn in self.all.values():
            present = {txn.txid in lists[key] for key in txn.writes}
            assert len(present) <= 1, "half a transaction"
            if txn.may_be_undone:
                txn.answer = None
            elif txn.reported is not None or not txn.sent:
                assert present <= {bool(txn.reported)}, "not what the client was told"
        for key, entries in lists.items():
            assert len(set(entries)) == len(entries), "applied twice"
            assert all(key in self.all[txid].writes for txid in entries)
            for backup in self.backups:
                kept = [txid for txid in backup[key] if txid in entries or not self.all[txid].may_be_undone]
                assert kept == entries[: len(kept)], "a backup has a transaction that aborted"
        operations = [self._operation(txn) for txn in self.all.values() if txn.sent]
        verdict = check_transactions(operations + self._last_reads(lists))
        assert verdict.passed, verdict

    def _operation(self, txn: Txn) -> Operation:
        steps = []
        for key, (entries, _) in sorted(txn.reads.items()):
            steps.append(Step.read(key, entries))
            if key in txn.writes:
                steps.append(Step.append(key, txn.txid))
        status = {True: Status.OK, False: Status.FAIL, None: Status.UNKNOWN}[txn.answer]
        return Operation(
            txn.txid.hex(), Kind.TXN, b"", txn.began_ns, txn.ended_ns if txn.answer is not None else None, status,
            steps=tuple(steps),
        )  # fmt: skip

    def _last_reads(self, lists: Lists) -> list[Operation]:
        steps = tuple(Step.read(key, entries) for key, entries in lists.items())
        return [Operation("last", Kind.TXN, b"", self.time_ns + 1, self.time_ns + 2, Status.OK, steps=steps)]


def run_world(seed: int, rule: Rule) -> World:
    world = World(seed, rule)
    try:
        world.run()
        world.settle()
        world.check()
    except AssertionError as error:
        raise AssertionError(f"{rule}, seed {seed}: {error}") from error
    return world
