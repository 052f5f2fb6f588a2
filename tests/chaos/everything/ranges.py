"""The simulator's users of ranges and prefixes, with their checks (`raftkv.sim.workloads`)."""

from functools import partial
from types import SimpleNamespace

from raftkv.sim.check.history import Status
from raftkv.sim.scenario import PrefixPlan
from raftkv.sim.workloads.prefix_workload import PrefixUser
from raftkv.sim.workloads.range_workload import RangeUser, check_ranges

THINK_S = 0.5
PREFIXES = PrefixPlan(keys=(4, 60), page_keys=(4, 60), think_s=(0.3, 2.0))
COMMITTED = {"insert": "inserts into ranges", "range": "scans in transactions", "snapshot": "snapshots read"}
"""The name of the count for each kind of committed transaction."""
CHECKED = {
    "a scan": "prefix scans",
    "a count": "prefix counts",
    "a listing": "prefix listings",
    "the deletion": "prefix deletions",
    "the final count": "deleted prefixes still empty",
}
"""The name of the count for each kind of result that `PrefixUser` checks."""


class CountedPrefixUser(PrefixUser):
    def _expect(self, what, *arguments):
        super()._expect(what, *arguments)
        self._cluster.probes.hit(CHECKED[what])


class Ranges:
    def __init__(self, stage, transactions):
        self._stage = stage
        self._transactions = transactions
        stage.scenario = SimpleNamespace(prefixes=PREFIXES)

    def clients(self):
        scanners = [self._scanner(f"ranges{number}") for number in range(self._transactions.plan.range_users)]
        return [*scanners, *map(self._prefix_user, ("leader", "follower"))]

    async def _scanner(self, name):
        async with self._stage.connect() as kv:
            user = RangeUser(name, kv, self._transactions, self._stage.rng)
            await self._stage.repeat(partial(self._act, user), THINK_S)

    async def _act(self, user):
        await user.act()
        for kind, name in COMMITTED.items():
            self._stage.probes.hits[name] = self._transactions.outcomes[kind, Status.OK]

    async def _prefix_user(self, reads):
        async with self._stage.connect(reads=reads) as kv:
            await CountedPrefixUser(self._stage, kv, reads).main()

    async def check(self, kv):
        """Record a last read of all rooms, and check the token and the seats."""
        transactions = self._transactions
        opened = transactions.begin(transactions.recorder.name("final"), "snapshot")
        async with kv.snapshot() as snap:
            found = {key: each.value for prefix in (b"s/", b"t", b"v/") async for key, each in snap.scan(prefix)}
        opened.steps.append(check_ranges(transactions, found))
        transactions.end(opened, Status.OK)
