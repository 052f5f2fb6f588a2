"""The client processes of a run, each with one `RaftKV` instance and several simulated users.

Each user is one client in the history. Every written value is unique and few users share a key, which keeps histories
fast to check.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from raftkv.client.kv import RaftKV
from raftkv.protocol.credentials import Password
from raftkv.sim.process import ClientProcess, Process, World
from raftkv.sim.recorder import Recorder
from raftkv.sim.scenario import WorkPlan, draw
from raftkv.sim.workloads.counter_workload import CounterRecorder, CounterUser
from raftkv.sim.workloads.expiry_workload import ExpiryRecorder, ExpiryUser
from raftkv.sim.workloads.gateway_workload import GatewayUsers
from raftkv.sim.workloads.multi_get_workload import MultiGetUser
from raftkv.sim.workloads.pipeline_workload import PipelineUser
from raftkv.sim.workloads.range_workload import RangeUser
from raftkv.sim.workloads.redis_user import Gateways, RedisUser
from raftkv.sim.workloads.script_user import ScriptUser
from raftkv.sim.workloads.task_workload import TaskUser
from raftkv.sim.workloads.txn_workload import TxnRecorder, TxnUser
from raftkv.sim.workloads.users import KeyUser, User


class Workload:
    """All client processes of a run."""

    def __init__(
        self,
        world: World,
        plan: WorkPlan,
        next_release: float,
        controllers: Callable[[], Sequence[str]],
        gateways: Callable[[], Sequence[str]],
        recorder: Recorder,
        transactions: TxnRecorder,
        expiry: ExpiryRecorder,
        counters: CounterRecorder,
        on_failure: Callable[[Process, str, BaseException], None],
    ) -> None:
        self.world = world
        self.plan = plan
        self.recorder = recorder
        self.transactions = transactions
        self.expiry = expiry
        self.counters = counters
        self.stopping = False
        self.is_held_back = False
        """Whether no client may start yet, because the cluster has to be empty for a restore, or has no users."""
        self.login: Password | None = None
        self.more_users: list[Callable[[int, RaftKV], Coroutine[Any, Any, None]]] = []
        """Each runs further users in each client process."""
        self._controllers = controllers
        self._gateways = gateways
        rng = world.rng("workload")
        self.keys = [b"a%d" % i if i % 4 == 0 else b"k%d" % i for i in range(plan.keys)]
        users = [(client, worker) for client in range(plan.clients) for worker in range(plan.workers)]
        self._keys_of: dict[tuple[int, int], list[bytes]] = {user: [] for user in users}
        for key in self.keys:
            for user in rng.sample(users, min(plan.users_per_key, len(users))):
                self._keys_of[user].append(key)
        self._think_s = draw(rng, plan.think_s)
        self._follower_reads = [rng.random() < plan.follower_reads for _ in range(plan.clients)]
        self._timeouts_s = [draw(rng, plan.timeout_s) for _ in range(plan.clients)]
        self.processes = [ClientProcess(world, f"k{number}", on_failure) for number in range(plan.clients)]
        releases = world.rng("clients' releases")
        self._are_next = [releases.random() < next_release for _ in range(plan.clients)]
        redis = world.rng("clients of Redis")
        self._use_redis = [redis.random() < plan.redis for _ in range(plan.clients)]
        self._gateway_users = GatewayUsers(recorder.probes, transactions.violate, lambda: self.stopping)
        self.clients: dict[int, RaftKV] = {}
        self.idle: dict[int, int] = {}

    def start(self, number: int) -> None:
        """Start client process `number`, for the first time or again, unless it runs."""
        process = self.processes[number]
        if not process.running and not self.is_held_back:
            process.launch(lambda: self._main(number))

    def kill(self, number: int) -> None:
        process = self.processes[number]
        process.kill()
        self.recorder.give_up(process.host)
        self.transactions.give_up(process.host)

    @property
    def quiet(self) -> bool:
        """Whether every user has ended in all running client processes."""
        return all(
            not process.running or self.idle.get(number, 0) == process.incarnation
            for number, process in enumerate(self.processes)
        )

    def connect(self, timeout_s: float, rng: random.Random, reads: Literal["leader", "follower"]) -> RaftKV:
        """Return a new client, which logs in as the workloads' user if there is one."""
        user, password = (None, None) if self.login is None else (self.login.user, self.login.secret.decode())
        return RaftKV(self._controllers(), timeout_s=timeout_s, rng=rng, reads=reads, user=user, password=password)

    async def _main(self, number: int) -> None:
        process = self.processes[number]
        incarnation = process.incarnation
        rng = self.world.rng(f"{process.host}/{incarnation}")
        kv = self.connect(self._timeouts_s[number], rng, "follower" if self._follower_reads[number] else "leader")
        self.clients[number] = kv
        loop = asyncio.get_running_loop()
        users = []
        for worker in range(self.plan.workers):
            own = random.Random(rng.getrandbits(64))
            user: KeyUser
            if self._use_redis[number]:
                user = RedisUser(process.host, self.recorder, own, self.plan, self._gateways_of(number, own))
            else:
                user = User(process.host, kv, self.recorder, own, self.plan, is_next=self._are_next[number])
            keys = self._keys_of[number, worker]
            if keys:
                users.append(loop.create_task(self._use(user, keys, random.Random(rng.getrandbits(64)))))
        for _ in range(self.transactions.plan.users):
            own = random.Random(rng.getrandbits(64))
            users.append(loop.create_task(self._transact(TxnUser(process.host, kv, self.transactions, own), own)))
        for _ in range(self.expiry.plan.users):
            own = random.Random(rng.getrandbits(64))
            users.append(loop.create_task(self._let_expire(ExpiryUser(kv, self.expiry, own), own)))
        for _ in range(self.transactions.plan.script_users):
            own = random.Random(rng.getrandbits(64))
            scripting = ScriptUser(process.host, self._gateways_of(number, own), self.transactions, own)
            users.append(loop.create_task(self._transact(scripting, own)))
        for _ in range(self.counters.plan.users):
            own = random.Random(rng.getrandbits(64))
            users.append(loop.create_task(self._count(CounterUser(process.host, kv, self.counters, own), own)))
        txns = self.transactions.plan
        counts = {RangeUser: txns.range_users, TaskUser: txns.task_users, MultiGetUser: txns.multi_get_users}
        for kind in [kind for kind, count in counts.items() for _ in range(count)]:
            own = random.Random(rng.getrandbits(64))
            users.append(loop.create_task(self._transact(kind(process.host, kv, self.transactions, own), own)))
        for _ in range(self.plan.pipeline_users):
            own = random.Random(rng.getrandbits(64))
            connection = partial(self._gateways_of, number, own)
            sender = PipelineUser(kv, connection, self.recorder.probes, self.transactions.violate, own)
            users.append(loop.create_task(self._transact(sender, own)))
        if self.plan.messages:
            others = self._gateway_users
            for work in (others.subscribe, others.publish) if number else (others.subscribe, others.flush, others.scan):
                own = random.Random(rng.getrandbits(64))
                users.append(loop.create_task(work(self._gateways_of(number, own), own)))
        users += [loop.create_task(run(number, kv)) for run in self.more_users]
        for task in users:
            await task
        await kv.close()
        self.idle[number] = incarnation

    def _gateways_of(self, number: int, rng: random.Random) -> Gateways:
        return Gateways(self._gateways, rng, self._timeouts_s[number], self.login)

    async def _use(self, user: KeyUser, keys: list[bytes], rng: random.Random) -> None:
        scans = self.plan.scans
        while not self.stopping:
            if scans and rng.random() < scans and isinstance(user, User):
                prefix = rng.choice((b"a", b"k1", b"k"))
                await user.scan(prefix, [key for key in self.keys if key.startswith(prefix)])
            else:
                await user.act(rng.choice(keys))
            await asyncio.sleep(rng.expovariate(1 / self._think_s))

    async def _transact(self, user: TxnUser | ScriptUser | PipelineUser, rng: random.Random) -> None:
        think_s = draw(rng, self.transactions.plan.think_s)
        while not self.stopping:
            await user.act()
            await asyncio.sleep(rng.expovariate(1 / think_s))

    async def _let_expire(self, user: ExpiryUser, rng: random.Random) -> None:
        think_s = draw(rng, self.expiry.plan.think_s)
        while not self.stopping:
            await user.act()
            await asyncio.sleep(rng.expovariate(1 / think_s))

    async def _count(self, user: CounterUser, rng: random.Random) -> None:
        think_s = draw(rng, self.counters.plan.think_s)
        while not self.stopping:
            await user.act()
            await asyncio.sleep(rng.expovariate(1 / think_s))


async def read_everything(
    kv: RaftKV, recorder: Recorder, plan: WorkPlan, host: str, keys: Sequence[bytes]
) -> list[str]:
    """Read every key, and also write those that aren't append-only. Return the operations that got no answer.

    Call this after the cluster has recovered from all faults.
    """
    user = User(host, kv, recorder, random.Random(0), plan)
    refused = []
    for key in keys:
        if not await user.get(key):
            refused.append(f"get {key!r}")
        if not key.startswith(b"a") and not await user.put(key):
            refused.append(f"put {key!r}")
        if not await user.get(key):
            refused.append(f"get {key!r} again")
    return refused


async def read_all_transactions(kv: RaftKV, transactions: TxnRecorder, host: str) -> list[str]:
    """Read all lists, accounts and pointers in transactions. Return the reads that got no answer.

    Call this after the cluster has recovered from all faults.
    """
    user = TxnUser(host, kv, transactions, random.Random(0), replace(transactions.plan, retried=1.0))
    work = {"lists": user.read_all_lists, "bank": user.audit_bank, "ring": user.audit_ring}
    return [f"read of the {name}" for name, read in work.items() if not await read()]
