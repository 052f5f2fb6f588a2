"""Runs the workloads of all features during the faults, checks them afterwards, and reports what each did."""

import asyncio
import random
from contextlib import asynccontextmanager

from raftkv.sim.check.history import Status
from tests.chaos.everything.backups import Backups
from tests.chaos.everything.commands import INSPECTIONS, Commands
from tests.chaos.everything.disks import EXITED, KINDS, RECOVERED, REPORTED, Disks
from tests.chaos.everything.locks import Locks
from tests.chaos.everything.queues import Queues
from tests.chaos.everything.ranges import COMMITTED, Ranges
from tests.chaos.everything.stage import RETRY_S, Stage
from tests.chaos.everything.users import Users
from tests.chaos.everything.watches import Watches
from tests.chaos.members import REPLACEMENTS
from tests.ports import free_port

STEP_TIMEOUT_S = 300.0
OVERTIME_S = 120.0
"""How long the load continues after the faults while a count of `UNDER_LOAD` is still 0."""
UNDER_LOAD = {
    "users": ("grants", "revocations", "allowed requests served", "revoked requests refused"),
    "watches": ("watched writes", "changes delivered", "listings", "progress events", "resumptions"),
    "locks": ("acquisitions", "guarded writes", "stale writes refused"),
    "collections": ("Redis operations", "elements popped", "blocked clients woken"),
    "ranges": (*COMMITTED.values(), "prefix scans", "prefix counts", "prefix listings", "prefix deletions"),
    "backups": ("backups verified",),
    "verify": ("replicas found ok",),
    "inspections": tuple(INSPECTIONS),
}
REQUIRED = UNDER_LOAD | {
    "restore": ("strings restored", "collections restored"),
    "disks": ("clean scrubs", REPORTED, EXITED, RECOVERED, "damaged replicas replaced"),
    "balance": ("shards moved by balance",),
    "cluster": ("transactions committed", "shards migrated", "replicas replaced"),
}
"""The counts of each feature. The run fails if one is 0."""


def missing(counts, required=REQUIRED):
    return [f"{feature}: no {name}" for feature, names in required.items() for name in names if not counts.get(name)]


class Features:
    """Create this before the daemons start. `faults` are the additional process faults and map changes, by name."""

    def __init__(self, nemesis, transactions, ballast, minutes):
        scene, rng = nemesis.scene, random.Random(nemesis.rng.getrandbits(64))
        scene.staying = 1
        for daemon in scene.cluster.data_daemons:
            daemon.redis_port = free_port()
        self.stage = stage = Stage(scene.cluster, transactions.recorder, rng, self._report)
        self._nemesis = nemesis
        self._transactions = transactions
        self._users, queues = Users(stage), Queues(stage, minutes)
        backups = Backups(stage, transactions, queues.records, ballast)
        ranges, disks = Ranges(stage, transactions), Disks(stage, scene)
        commands = Commands(stage, ballast, disks.incidents)
        self.faults = {kind: lambda _, kind=kind: getattr(disks, kind)() for kind in KINDS}
        self.faults["balance"] = lambda _: commands.balance()
        # The check of the backups waits for the last requeues, so it precedes that of the queues.
        self._workloads = [self._users, Watches(stage), Locks(stage), ranges, backups, queues, commands, disks]

    def _report(self, text):
        self._nemesis.say(f"VIOLATION {text}")
        self._transactions.violate(text)

    async def set_up(self):
        async with _step("turning authentication on"):
            await self._users.set_up()

    async def during(self, faults):
        stage = self.stage
        async with asyncio.TaskGroup() as group:
            tasks = [(each, group.create_task(client)) for each in self._workloads for client in each.clients()]
            try:
                await faults
                deadline_s = stage.now + OVERTIME_S
                while missing(stage.probes.hits, UNDER_LOAD) and stage.now < deadline_s:
                    await asyncio.sleep(RETRY_S)
            finally:
                stage.stopping = True  # a client that misses its cancellation must not keep a failed run alive
            for workload, task in tasks:
                async with _step(f"the last operation of {type(workload).__name__}"):
                    await task

    async def check(self, kv):
        """Call this once the cluster has recovered."""
        for workload in self._workloads:
            name, began_s = type(workload).__name__, self.stage.now
            async with _step(f"the check of {name}"):
                await workload.check(kv)
            self._nemesis.say(f"checked {name} in {self.stage.now - began_s:.1f} s")

    def summarize(self):
        """Return the lines for the report. A feature that did nothing is a violation."""
        cluster, outcomes = self.stage.cluster, self._transactions.outcomes
        counts = self.stage.probes.hits | {
            "transactions committed": sum(count for (_, status), count in outcomes.items() if status is Status.OK),
            "shards migrated": sum(each.log().count(" now serves shard ") for each in cluster.daemons + cluster.others),
            "replicas replaced": sum(self._nemesis.counts[kind] for kind in REPLACEMENTS),
        }
        if idle := missing(counts):
            self.stage.violate(f"EveryFeatureIsUsed: {'; '.join(idle)}")
        rows = REQUIRED | {"features met": sorted(set(counts).difference(*REQUIRED.values()))}
        return [f"{row}: " + ", ".join(f"{name} {counts.get(name, 0)}" for name in rows[row]) for row in rows]


@asynccontextmanager
async def _step(name):
    try:
        async with asyncio.timeout(STEP_TIMEOUT_S):
            yield
    except TimeoutError:
        raise AssertionError(f"{name} has not ended within {STEP_TIMEOUT_S:g} s") from None
