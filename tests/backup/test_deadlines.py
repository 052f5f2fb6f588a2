"""A restored key expires when it would have in the cluster that was backed up. The cluster is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.backup import rebuilding, restoring
from raftkv.backup.at_rest import Saved
from raftkv.backup.clocks import GAP_MS, Clock, Ttls, dated_after, read_clock
from raftkv.backup.contents import Contents
from raftkv.backup.errors import BackupError
from raftkv.backup.instant import take
from raftkv.backup.manifest import GroupFiles, Manifest, decode_manifest
from raftkv.backup.preview import preview
from raftkv.backup.requests import BackupClient
from raftkv.backup.restoring import Restoring, wait_until_open
from raftkv.backup.selected import bring_back
from raftkv.backup.throttle import Throttle
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.machines.collections import operations as op
from raftkv.machines.records import Pair
from raftkv.protocol.runtime.wall_clock import wall_clock
from tests.acceptance.kv_rig import Rig
from tests.backup.simulated import Meddling, interrupt
from tests.backup.sources import READ_ALL, Source, filling
from tests.virtual import run_virtual

AGE_S = 1_000
LEFT_S = {b"over": 500, b"soon": AGE_S + 15, b"later": AGE_S + 500, b"never": 0}
BACKUP = Manifest("c" * 32, 5, 1, 50_000, 1_800_000_000_000, (1,), (GroupFiles("shardkv", 1, 0, "5" * 32, ()),))


def saved_keys() -> list[Saved]:
    """Return a string and a list of several pages for each of LEFT_S, in the order of their keys."""
    source = Source()
    for name, left_s in LEFT_S.items():
        source.operate(b"list:" + name, *filling(op.LIST, 40), *[[op.EXPIRE, left_s * 1000]] * bool(left_s))
    strings = [Pair(b"string:" + name, bytes(3_000), left_s * 1000) for name, left_s in LEFT_S.items()]
    return sorted([*strings, *(pair for _, pair in source.contents().pairs())], key=lambda pair: pair.key)


class Operator:
    """Restores a backup that is AGE_S old at the start."""

    def __init__(self, client: BackupClient, kv: RaftKV) -> None:
        self.client, self.kv, self.saved = client, kv, saved_keys()
        self.manifest = BACKUP._replace(made_ms=int((wall_clock()() - AGE_S) * 1000))

    async def ttls(self) -> Ttls:
        return Ttls.aged(self.manifest, await read_clock(self.client))

    async def fill(self, ttls: Ttls, throttle: Throttle) -> Restoring:
        restore = await Restoring.begin(self.client, bytes(16), GAP_MS)
        await restore.choose_ttls(ttls)
        pairs = [(0, pair) for pair in self.saved]
        await restore.fill([each for each in pairs if each[1].key >= restore.mark.key], throttle, lambda _: None)
        await self.client.mark_restore(1, restore.mark.encode())
        await restore.fill_expiring(lambda: pairs, ttls, throttle, lambda _: None)
        return restore

    async def restore(self, ttls: Ttls, throttle: Throttle | None = None) -> tuple[int, int]:
        """Return the numbers of restored and of expired keys."""
        restore = await self.fill(ttls, throttle or Throttle())
        await restore.complete()
        await wait_until_open(self.client)
        await asyncio.sleep(0.1)
        return restore.mark.pairs - ttls.expired, ttls.expired

    async def check(self, *names: bytes, age_s: float | None = None) -> None:
        """Exactly these names exist, whole, and with the TTL that they have at this age, by default the true one."""
        assert await self.kv.count() == 2 * len(names)
        for name in names:
            for key in (b"string:" + name, b"list:" + name):
                passed_s = wall_clock()() - self.manifest.made_ms / 1000 if age_s is None else age_s
                expected_s = LEFT_S[name] and LEFT_S[name] - passed_s
                assert (await Collections(self.kv).traced(key)).ttl_ms / 1000 == pytest.approx(expected_s, abs=1.5)
            assert len((await Collections(self.kv).query(key, READ_ALL[op.LIST]))[1][0]) == 41


def simulate(scenario: Callable[[Operator], Awaitable[None]], client_error_s: float = 0.0) -> None:
    with Rig(1, 0, groups=1) as rig:
        clerk = rig.clerk()

        async def main() -> None:
            async with BackupClient(rig.cluster.controllers, rng=clerk.rng) as client:
                operator = Operator(client, clerk.kv)
                asyncio.get_running_loop().clock.wall_error_s = client_error_s
                await scenario(operator)

        task = clerk.spawn(main())
        rig.finish_all([task], 120)
        assert task.error is None


@pytest.mark.long
@pytest.mark.parametrize("held_bytes", [0, 1 << 20])
def test_a_slow_full_restore_keeps_deadlines(held_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(operator: Operator) -> None:
        assert await operator.restore(await operator.ttls(), Throttle(1_500)) == (4, 4)
        await operator.check(b"later", b"never")

    monkeypatch.setattr(restoring, "HELD_BYTES_MAX", held_bytes)
    simulate(scenario)


@pytest.mark.long
@pytest.mark.parametrize(("first_resumes", "second_resumes"), [(False, False), (False, True), (True, False)])
def test_the_last_attempt_of_a_full_restore_decides_all_ttls(first_resumes: bool, second_resumes: bool) -> None:
    async def scenario(operator: Operator) -> None:
        await operator.fill(Ttls() if first_resumes else await operator.ttls(), Throttle())
        await asyncio.sleep(20)
        if second_resumes:
            assert await operator.restore(Ttls()) == (8, 0)
            await operator.check(*LEFT_S, age_s=0)
        else:
            assert await operator.restore(await operator.ttls()) == (4, 4)
            await operator.check(b"later", b"never")

    simulate(scenario)


@pytest.mark.long
def test_a_partial_restore_and_its_preview_leave_out_expired_keys() -> None:
    async def scenario(operator: Operator) -> None:
        kv, done, planned, ttls = operator.kv, [], await operator.ttls(), await operator.ttls()
        changes = [
            each async for batch in preview(kv, iter(operator.saved), planned, overwrite=False) for each in batch
        ]
        await bring_back(kv, iter(operator.saved), ttls, Throttle(5_000), done.append, set(), overwrite=False)
        assert (len(changes), planned.expired) == (len(done), ttls.expired) == (6, 2)
        await operator.check(b"soon", b"later", b"never")

    simulate(scenario)


@pytest.mark.long
def test_an_incomplete_collection_is_deleted_once_it_has_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(operator: Operator) -> None:
        kv, saved = operator.kv, [pair for pair in operator.saved if pair.key == b"list:over"]
        with suppress(InterruptedError):
            await bring_back(kv, iter(saved), Ttls(), Meddling(interrupt), print, set(), overwrite=False)
        assert await kv.count() == 2
        await bring_back(kv, iter(saved), await operator.ttls(), Throttle(), print, set(), overwrite=False)
        assert await kv.count() == 0
        await kv.put(b"list:over", b"a client's")
        await bring_back(kv, iter(saved), await operator.ttls(), Throttle(), print, set(), overwrite=True)
        assert await kv.count() == 1

    monkeypatch.setattr(rebuilding, "STEP_BYTES", 1_500)
    simulate(scenario)


@pytest.mark.long
def test_the_clock_of_the_command_does_not_matter() -> None:
    async def scenario(operator: Operator) -> None:
        assert await operator.restore(await operator.ttls()) == (6, 2)
        async with take(operator.client) as instant:
            assert 0 < instant.manifest.made_ms - operator.manifest.made_ms - AGE_S * 1000 < 5_000

    simulate(scenario, client_error_s=-3_600)


def clock_of(*replies: dict[str, int]) -> int:
    async def read() -> int:
        client = Mock(timeout_s=10, health_of=AsyncMock(side_effect=replies))
        return (await read_clock(client, map(str, range(len(replies))))).now_ms()

    return run_virtual(read())


def test_one_wrong_daemon_is_outvoted() -> None:
    assert clock_of({"unix_ms": 10**13}, {"unix_ms": 5_000}, {}, {"unix_ms": 4_000}) == pytest.approx(5_000, abs=1)


@pytest.mark.parametrize(("delays_s", "behind_ms"), [([0.9, 0.01], 10), ([0.9, 0.2, 0.4], 200), ([0.9, 60], 900)])
def test_a_delayed_reading_is_repeated(delays_s: list[float], behind_ms: int) -> None:
    async def read() -> float:
        async def health_of(_: str) -> dict[str, float]:
            unix_ms = 1000 * loop.time()
            await asyncio.sleep(next(delays))
            return {"unix_ms": unix_ms}

        loop, delays = asyncio.get_running_loop(), iter(delays_s)
        clock = await read_clock(Mock(timeout_s=10, health_of=health_of), ["a"])
        return 1000 * loop.time() - clock.now_ms()

    assert run_virtual(read()) == pytest.approx(behind_ms, abs=2)


def test_the_command_supplies_the_clock_if_all_daemons_are_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.backup.clocks.wall_clock", lambda: lambda: 7.0)
    assert clock_of({}, {}) == pytest.approx(7_000, abs=1)


def test_a_backup_from_the_future_is_refused() -> None:
    assert Ttls.aged(BACKUP, Mock(Clock, now_ms=lambda: BACKUP.made_ms - 500)).age_ms() == 0
    with pytest.raises(BackupError, match=r"dated 2027-01-15T08:00:00Z, .* show 2027-01-15T07:59:55Z.*--resume-ttls"):
        Ttls.aged(BACKUP, Mock(Clock, now_ms=lambda: BACKUP.made_ms - 5_000))


@pytest.mark.parametrize(("passed_ms", "added_ms"), [(4_000, 4_000), (2 * GAP_MS, 0)])
def test_a_backup_is_never_dated_before_the_previous_one(passed_ms: int, added_ms: int) -> None:
    new = BACKUP._replace(made_ms=BACKUP.made_ms - 300_000, cluster_time_ms=BACKUP.cluster_time_ms + passed_ms)
    assert dated_after(new, []) == new and dated_after(BACKUP, [new]) == BACKUP
    dated = decode_manifest(dated_after(new, [BACKUP]).encode(), "")
    assert (dated.made_ms, dated.taken_ms) == (BACKUP.made_ms + added_ms, new.made_ms)


def test_the_keys_of_a_salvaged_group_have_aged_since_it_stopped() -> None:
    source = Source()
    for key, left_ms in ((b"over", 4_000), (b"later", 9_000)):
        source.operate(key, *filling(op.SET, 1), [op.EXPIRE, left_ms])
    manifest = BACKUP._replace(places=(1,) * source.SHARDS, lags_ms=(5_000,))
    ((_, saved),) = Contents(decode_manifest(manifest.encode(), ""), [source.replica.engine]).pairs()
    assert (saved.key, saved.left_ms) == (b"later", pytest.approx(4_000, abs=50))
