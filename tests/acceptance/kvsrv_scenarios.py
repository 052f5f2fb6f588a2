"""The course's scenarios for a single key-value server, for a simulated rig or real processes."""

from __future__ import annotations

import asyncio
import random
from typing import TypeVar

from raftkv.protocol.errors import VersionMismatch
from tests.acceptance.kv_rows import Record, Row
from tests.acceptance.rigs import BaseClerk, BaseRig

LOCK_S = 2.0

P = TypeVar("P")

ROWS = (Row("basic_2", 1, 1), Row("concurrent_2", 5, 1), Row("unreliable_2", 5, 1, unreliable=True))


def append_shows_what_was_there(rig: BaseRig[P], row: Row) -> None:
    """An Append's answer is the version that it made: the clerk's former append lies before it, the next after it."""

    async def main(clerk: BaseClerk) -> None:
        before = 0
        for number in range(10):
            token = b"x %d %d y" % (clerk.number, number)
            version = await clerk.append(b"k", token)
            found = await clerk.get(b"k")
            assert found is not None and found.version >= version > before
            assert found.value.count(token) == 1
            before = version

    tasks = [clerk.spawn(main(clerk)) for clerk in rig.clerks_of(row.clients)]
    rig.finish_all(tasks, 60)
    for task in tasks:
        assert task.result is None
    value = rig.local_get(rig.servers[0], b"k")
    assert value is not None and value.version == 10 * row.clients


def unreliable_one_key_2(rig: BaseRig[P]) -> None:
    clerks = rig.clerks_of(5)

    async def append_ten(clerk: BaseClerk) -> None:
        for number in range(10):
            await clerk.append(b"k", b"x %d %d y" % (clerk.number, number))

    rig.finish_all([clerk.spawn(append_ten(clerk)) for clerk in clerks], 60)
    found = clerks[0].do(clerks[0].get(b"k"))
    assert found is not None and found.version == 50
    for clerk in clerks:
        places = [found.value.find(b"x %d %d y" % (clerk.number, number)) for number in range(10)]
        assert -1 not in places and places == sorted(places)


def put_concurrent(rig: BaseRig[P], seconds: float, record: Record) -> None:
    """Ten clients on one key: its version is the number of puts that were done."""
    until_s = rig.now + seconds

    async def main(clerk: BaseClerk) -> int:
        done = version = 0
        while rig.now < until_s:
            try:
                version = await clerk.put(b"k", b"%d/%d" % (clerk.number, done), version)
                done += 1
            except VersionMismatch as error:
                version = error.version
        return done

    tasks = [clerk.spawn(main(clerk)) for clerk in rig.clerks_of(10)]
    rig.finish_all(tasks, 30)
    done = sum(task.result for task in tasks)
    value = rig.local_get(rig.servers[0], b"k")
    assert value is not None and value.version == done >= 10
    record("puts", done)


class Lock:
    """A lock of the application's, on one key: it holds the owner's name, or nothing."""

    def __init__(self, clerk: BaseClerk, key: bytes, rng: random.Random) -> None:
        self._clerk = clerk
        self._key = key
        self._rng = rng
        self._version = 0

    async def acquire(self) -> None:
        name = b"clerk %d" % self._clerk.number
        while True:
            found = await self._clerk.get(self._key)
            if found is None or not found.value:
                try:
                    self._version = await self._clerk.put(self._key, name, found.version if found is not None else 0)
                    return
                except VersionMismatch:
                    continue
            await asyncio.sleep(self._rng.uniform(0.005, 0.02))

    async def release(self) -> None:
        await self._clerk.put(self._key, b"", self._version)


def lock(rig: BaseRig[P], clients: int, unreliable: bool, locks: int, record: Record) -> None:
    """Never two holders, and all of them get on."""
    until_s = rig.now + LOCK_S * rig.slower
    holders = [0] * locks
    taken = [0]

    async def main(clerk: BaseClerk) -> None:
        rng = random.Random(f"{rig.seed}/{clerk.number}")
        mine = [Lock(clerk, b"lock %d" % number, rng) for number in range(locks)]
        while rig.now < until_s:
            for number, lock in enumerate(mine):
                await lock.acquire()
                holders[number] += 1
                assert holders[number] == 1, f"seed {rig.seed}: two hold lock {number}"
            taken[0] += 1
            await asyncio.sleep(0.01)
            assert holders == [1] * locks
            for number, lock in reversed(list(enumerate(mine))):
                holders[number] -= 1
                await lock.release()

    tasks = [clerk.spawn(main(clerk)) for clerk in rig.clerks_of(clients)]
    rig.finish_all(tasks, 60)
    for task in tasks:
        assert task.result is None
    record("taken", taken[0])
    assert taken[0] >= (5 if unreliable else 20)
