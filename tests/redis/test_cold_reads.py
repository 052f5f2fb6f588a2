"""Local Redis commands prefetch their keys and pages from a cold engine."""

import asyncio

import pytest

from raftkv.storage.disk_waits import DiskWaits
from raftkv.storage.read_plan import MISS
from tests.redis.rig import decoded, on_a_leader

MANY = [f"k{number}" for number in range(1_500)]


def make_cold(rig, patch):
    """Return the list that gets each value row or page that is read without a prefetch."""
    engine, cached, blocked = rig.rig.store.engine, set(), []
    get, touch = engine.get, engine.touch

    def fetch(keys, scans, done):
        cached.update(keys)
        asyncio.get_running_loop().call_soon(done, [1] * len(keys))

    def cold_get(key):
        if key.startswith(b"s") and key[15:16] in b"kx" and key not in cached:
            blocked.append(key)
        return get(key)

    patch.setattr(engine, "fetch", fetch)
    patch.setattr(engine, "get", cold_get)
    patch.setattr(engine, "touch", lambda key, need, is_quick=False: touch(key, need) if key in cached else MISS)
    patch.setattr(DiskWaits, "may_block", lambda _: False)
    engine.waits.is_cold = True
    return blocked


@pytest.mark.parametrize(
    ("commands", "replies"),
    [
        (["GET a", "STRLEN b"], [b"1", 2]),
        (["MGET a b absent"], [[b"1", b"22", None]]),
        ([["EXISTS", "a", *MANY]], [1]),
        (["INCR a"], [2]),
        (["INCR a", "APPEND b 3"], [2, 3]),
        (["SET a 5 GET EX 100"], [b"1"]),
        (["MULTI", "GET b", "INCR a", "EXEC"], [b"OK", b"QUEUED", b"QUEUED", [b"22", 2]]),
    ],
)
def test_commands_prefetch_their_keys(commands, replies, monkeypatch):
    async def script(rig):
        await rig.call("SET a 1", "SET b 22")
        blocked = make_cold(rig, monkeypatch)
        transport = rig.send(*commands)
        for _ in range(10):
            await rig.settle()
        assert (decoded(transport.sent), blocked) == (replies, [])

    on_a_leader(script)
