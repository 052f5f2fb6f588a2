"""A simulated cluster for tests of named locks, elections and kept keys."""

import asyncio

import pytest

from raftkv.protocol.errors import OutcomeUnknown
from tests.client.contention import ContentionRig
from tests.virtual import now

TTL_S = 3.0


class Holder:
    """Enters `held` in the clerk's process, and leaves it after `release`. `task` ends with the error of either."""

    def __init__(self, clerk, held):
        self.clerk, self.kv, self.held = clerk, clerk.kv, held
        self.entered_s = None
        self._leave = asyncio.Event()
        self.task = clerk.spawn(self._hold())

    async def _hold(self):
        async with self.held:
            self.entered_s = self.clerk.rig.now
            await self._leave.wait()

    def wait(self, within_s=30):
        self.clerk.rig.wait_until(lambda: self.entered_s or self.task.done, "acquisition", within_s)
        assert self.entered_s, self.task.error
        return self

    def release(self):
        self.clerk.process.loop.post(self._leave.set)
        self.clerk.rig.finish(self.task, 30)


class LockRig(ContentionRig):
    """The lock `name` is at the group of key `a`."""

    def __init__(self, servers=1):
        super().__init__(servers)
        [self.name] = self.keys(1, b"lock")

    def contender(self, ttl_s=TTL_S, wait_s=None, clerk=None):
        clerk = clerk or self.clerk()
        return Holder(clerk, clerk.kv.lock(self.name, ttl_s=ttl_s, wait_s=wait_s))

    def holder(self, ttl_s=TTL_S, clerk=None):
        return self.contender(ttl_s, clerk=clerk).wait()

    def waiter(self, **options):
        """Return a contender once it is in the leader's queue."""
        before, waiter = self.waiting(), self.contender(**options)
        self.wait_until(lambda: self.waiting() > before, "waiter", 1)
        return waiter

    def waiting(self):
        return len(self.leader_of(self.name).daemon.role.watches.lock_queues)

    def cut_off(self, clerk):
        self.cut([clerk.host], self.group_of_key(self.name).hosts)


@pytest.fixture
def rig():
    with LockRig() as made:
        yield made


@pytest.fixture
def replicated():
    with LockRig(servers=3) as made:
        yield made


def spy(kv, method, *, delay_s=0.0, unknown=False, applies=True):
    """Return the times of the method's calls. Its first successful call returns late, or has an unknown outcome."""
    real, calls, faults = getattr(kv, method), [], [True]

    async def call(*arguments, **keywords):
        calls.append(now())
        result = await real(*arguments, **keywords) if applies or not faults else None
        if faults and faults.pop():
            await asyncio.sleep(delay_s)
            if unknown:
                raise OutcomeUnknown(method)
        return result

    setattr(kv, method, call)
    return calls
