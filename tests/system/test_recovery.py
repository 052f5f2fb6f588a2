"""Disaster drills on real daemons. They run the commands of docs/operating/recovery.md, with other paths.

Run with `-s` to see what the operator sees, and the figures of each drill.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import re
import shlex
import shutil
import signal
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pexpect
import pytest

from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.slots import shard_of
from tests import manual
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.system.cluster import Cluster, Process, running
from tests.waiting import HANG_S, wait_until

pytestmark = pytest.mark.long

PAGE = "docs/operating/recovery.md"
SHARDS = 10
"""Group 1 starts with shards 0-4, and group 2 with shards 5-9."""
MOVING = (0, 9)
TAGS = {shard_of(tag, SHARDS): tag for tag in (b"{%d}" % number for number in range(200))}


def key_in(shard: int, name: str) -> bytes:
    return TAGS[shard] + name.encode()


def receipt_in(shard: int, txid: str) -> bytes:
    return key_in(shard, f"receipt:{txid}")


class Operator:
    """Types the page's commands on machine 1 of three, each of which has one replica of every group."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.machines: dict[int, list[Process]] = {1: [], 2: [], 3: []}
        groups = {f"group{gid}": group for gid, group in cluster.groups.items()}
        for name, group in {"controller": cluster.controllers, "coordinator": cluster.coordinators, **groups}.items():
            for machine, process in enumerate(group, 1):
                process.data_dir = cluster.folder / f"machine{machine}" / name
                process.data_dir.parent.mkdir(exist_ok=True)
                self.machines[machine].append(process)

    def commands(self, heading: str) -> list[list[str]]:
        paths = {"/var/lib/raftkv": "machine1", "/mnt/machine2": "machine2", "/backups/kv": "salvaged"}
        paths["/backups/salvaged"] = "salvaged"
        (block,) = manual.blocks(PAGE, "sh", heading)
        text = re.sub(
            "|".join(paths), lambda found: shlex.quote(f"{self.cluster.folder}/{paths[found[0]]}"), block.text
        )
        return [shlex.split(line, comments=True) for line in text.splitlines()]

    def type(self, words: list[str], code: int = 0, at: Cluster | None = None) -> Ran:
        ran = run(*words, RAFTKV_CONTROLLERS=(at or self.cluster).addresses, RAFTKV_TIMEOUT=str(HANG_S))
        print(f"$ {shlex.join(words)}\n{ran.err}{ran.out.decode()}")
        assert ran.code == code
        return ran

    def confirm(self, words: list[str]) -> str:
        """Run a command on a terminal, and answer yes. Return what it showed before it asked."""
        environment = clean_environment(RAFTKV_CONTROLLERS=self.cluster.addresses, RAFTKV_TIMEOUT=str(HANG_S))
        child = pexpect.spawn(str(BIN / words[0]), words[1:], env=environment, encoding="utf-8", timeout=HANG_S)
        child.expect_exact("Continue? (y/N) ")
        shown: str = child.before
        child.sendline("y")
        child.expect(pexpect.EOF)
        child.close()
        print(f"$ {shlex.join(words)}\n{shown}{child.before}")
        assert child.exitstatus == 0
        return shown

    def find_the_page(self) -> None:
        """Repeat `status` until it names the page: a leader takes a moment to notice that it has no majority."""

        def status() -> str:
            ran = self.cluster.ctl("status", "--timeout", "1")
            return said if "`raftkv manual recovery`" in (said := ran.err + ran.out.decode()) else ""

        print(f"$ raftkv-ctl status\n{wait_until(status)}")

    def report_of(self, salvage: list[str]) -> dict[str, Any]:
        report: dict[str, Any] = json.loads(run(*salvage, "-o", "json").out)
        assert report["ok"]
        return report

    def restore_into_a_new_cluster(self, load: Load) -> dict[bytes, bytes]:
        (restore,) = self.commands("Everything")
        with running(Cluster(self.cluster.folder / "new", replicas=1, controllers=1)) as new, new.client() as kv:
            self.type(restore, at=new)
            found = dict(kv.scan())
            assert min(each.version for each in found.values()) > load.version_max
            assert kv.put(b"new", b"") > load.version_max
        return {key: each.value for key, each in found.items()}


def destroy(processes: list[Process]) -> None:
    for process in processes:
        process.signal(signal.SIGKILL)
    for process in processes:
        process.wait()
        shutil.rmtree(process.data_dir)


def stop(processes: Iterable[Process]) -> None:
    alive = [process for process in processes if process.running]
    for process in alive:
        process.signal(signal.SIGTERM)
    assert [process.wait() for process in alive] == [0] * len(alive)


def catch_up(cluster: Cluster, gid: int) -> None:
    """Wait until the replica on machine 1 has applied all that its group has acknowledged so far."""
    index = max(process.status()["commit_index"] for process in cluster.groups[gid])
    wait_until(lambda: cluster.groups[gid][0].status()["applied_index"] >= index)


class Load:
    """Unique puts, shard moves, and transfers that leave a receipt in the shards of both accounts.

    - `sent` has the value of every put and receipt, and `acknowledged` the keys of those that succeeded.
    - `puts` has the keys of each shard's puts in order, and `transfers` the two shards of each txid.
    """

    def __init__(self) -> None:
        self.sent: dict[bytes, bytes] = {}
        self.acknowledged: set[bytes] = set()
        self.puts: dict[int, list[bytes]] = {shard: [] for shard in range(SHARDS)}
        self.transfers: dict[str, tuple[int, int]] = {}
        self.done: Counter[str] = Counter()
        self.version_max = 0

    @asynccontextmanager
    async def on(self, cluster: Cluster) -> AsyncIterator[None]:
        addresses = cluster.controller_addresses
        async with (
            RaftKV(addresses, timeout_s=HANG_S) as kv,
            Controllers(addresses, timeout_s=HANG_S) as admin,
            asyncio.TaskGroup() as group,
        ):
            work = [self._put(kv), self._move(admin), *(self._transfer(kv, number) for number in range(4))]
            tasks = [group.create_task(each) for each in work]
            yield
            for task in tasks:
                task.cancel()

    async def progress(self) -> None:
        """Wait until every shard and every pair of accounts has had new writes, and shards have moved."""
        wanted = self.done + Counter({"puts": 3 * SHARDS, "moves": 2, **{f"teller {n}": 12 for n in range(4)}})
        await asyncio.to_thread(wait_until, lambda: all(self.done[name] >= wanted[name] for name in wanted))

    async def _put(self, kv: RaftKV) -> None:
        for number in itertools.count():
            key = key_in(number % SHARDS, f"put:{number}")
            self.sent[key] = b"%d" % number
            self.puts[number % SHARDS].append(key)
            self.version_max = max(await kv.put(key, self.sent[key]), self.version_max)
            self.acknowledged.add(key)
            self.done["puts"] += 1

    async def _move(self, admin: Controllers) -> None:
        """Move a shard after every ten puts. One of those is to that shard, so the moves don't pile up."""
        for shard, gid in itertools.cycle(zip(MOVING * 2, (2, 1, 1, 2), strict=True)):
            await admin.move(shard, gid)
            self.done["moves"] += 1
            puts = self.done["puts"] + SHARDS
            while self.done["puts"] < puts:
                await asyncio.sleep(0.01)

    async def _transfer(self, kv: RaftKV, teller: int) -> None:
        async def body(shards: tuple[int, int], amount: int, txn: Transaction) -> str:
            txid = txn.txid.hex()
            self.transfers[txid] = shards
            for shard, change in zip(shards, (-amount, amount), strict=True):
                account = key_in(shard, f"account:{teller}")
                balance = await txn.get(account)
                self.version_max = max(balance.version if balance else 0, self.version_max)
                await txn.put(account, b"%d" % (int(balance.value if balance else 0) + change))
                self.sent[receipt_in(shard, txid)] = b"%d" % change
                await txn.put(receipt_in(shard, txid), b"%d" % change)
            return txid

        rng = random.Random(teller)
        for number in itertools.count(teller):
            shards = (number % 5, 5 + (number + teller) % 5)
            txid = await kv.run_transaction(partial(body, shards, rng.randrange(1, 1000)))
            self.acknowledged.update(receipt_in(shard, txid) for shard in shards)
            self.done[f"teller {teller}"] += 1


def compare(load: Load, report: dict[str, Any], restored: dict[bytes, bytes]) -> tuple[set[bytes], set[str]]:
    """Check the report against the restored keys. Return the acknowledged keys that are lost, and the torn txids."""
    shard = partial(shard_of, shards=SHARDS)
    assert Counter(map(shard, restored)) == Counter({each["shard"]: each["keys"] for each in report["shards"]})
    written = {key: value for key, value in restored.items() if b"account:" not in key}
    assert written.items() <= load.sent.items()

    listed: dict[str, set[str]] = {outcome: set() for outcome in ("committed", "aborted", "in doubt", "partial")}
    for each in report["transactions"]:
        listed[each["outcome"]].add(each["txid"])
    receipts = {txid: {receipt_in(each, txid) for each in shards} for txid, shards in load.transfers.items()}
    found = {txid: len(keys & restored.keys()) for txid, keys in receipts.items()}
    torn = {txid for txid in found if found[txid] == 1}
    lost = load.acknowledged - restored.keys()
    print(
        f"FIGURES: {len(load.acknowledged)} keys acknowledged, {len(lost)} of them missing, "
        f"{len(written.keys() - load.acknowledged)} restored unacknowledged; {load.done['moves']} moves; shards "
        f"{dict(Counter(each['condition'] for each in report['shards']))}; {len(torn)} transfers torn; "
        f"reported { {outcome: len(txids) for outcome, txids in listed.items()} }"
    )

    behind = {each["shard"] for each in report["shards"] if each["condition"] != "complete"}
    in_doubt = {key for txid in listed["in doubt"] for key in receipts[txid]}
    assert all(shard(key) in behind for key in lost - in_doubt)
    assert all(found[txid] == 2 for txid in listed["committed"])
    assert all(found[txid] == 0 for txid in listed["aborted"] | listed["in doubt"])
    assert not any(receipts[txid] & load.acknowledged for txid in listed["aborted"])
    assert listed["partial"] <= torn
    # A transfer with a moving shard may have been within one group, and then leaves no list of its shards.
    assert {txid for txid in torn if set(MOVING).isdisjoint(load.transfers[txid])} <= listed["partial"]

    for number, keys in load.puts.items():
        present = [key in restored for key in keys]
        assert present == sorted(present, reverse=True), f"shard {number} lacks more than its latest puts"
        assert total(restored, key_in(number, "account:")) == total(restored, key_in(number, "receipt:"))
    return lost, torn


def total(pairs: dict[bytes, bytes], part: bytes) -> int:
    return sum(int(value) for key, value in pairs.items() if part in key)


def under_load(cluster: Cluster, *steps: Callable[[Load], object]) -> Load:
    """Run each step once the load has made progress. The applications stop after the last."""

    async def main() -> None:
        async with load.on(cluster):
            for step in steps:
                await load.progress()
                await asyncio.to_thread(step, load)

    load = Load()
    asyncio.run(main())
    return load


@pytest.mark.release
@pytest.mark.parametrize("paused", [2, *(pytest.param(each, marks=pytest.mark.release) for each in (None, 1))])
def test_two_of_three_machines(folder: Path, paused: int | None) -> None:
    """The surviving replica of group `paused` hangs for a while before the disaster."""
    cluster = Cluster(folder, groups=2, coordinators=3)
    operator = Operator(cluster)
    replicated: set[bytes] = set()
    hanging = [cluster.groups[paused][0]] if paused else []

    def fall_behind(load: Load) -> None:
        replicated.update(load.acknowledged)
        for gid in cluster.groups:
            catch_up(cluster, gid)
        for process in hanging:
            process.signal(signal.SIGSTOP)

    def disaster(_: Load) -> None:
        if paused:
            catch_up(cluster, 3 - paused)  # so that some transfers are certainly torn
        destroy([*operator.machines[2], *operator.machines[3]])

    with running(cluster):
        load = under_load(cluster, fall_behind, disaster)
        operator.find_the_page()
        dry_run, salvage = operator.commands("Two of three machines")
        for process in hanging:
            process.kill()
        stop(operator.machines[1])

    shown = operator.type(dry_run).out.decode()
    assert "may be stale" in shown and "No acknowledged write is missing" not in shown
    report = operator.report_of(dry_run)
    if report["missing"]:
        assert "--allow-missing" in operator.type(salvage, code=1).err
        salvage.append("--allow-missing")
    operator.type(salvage)
    lost, torn = compare(load, report, operator.restore_into_a_new_cluster(load))
    assert set(report["missing"]) <= set(MOVING)
    for txid, shards in load.transfers.items():
        if not set(shards).isdisjoint(report["missing"]):  # the missing shard's vote is lost
            replicated.difference_update(receipt_in(shard, txid) for shard in shards)
    assert {shard_of(key, SHARDS) for key in lost & replicated} <= set(report["missing"])
    assert not paused or (lost and torn)


@pytest.mark.release
def test_the_controllers(folder: Path) -> None:
    cluster = Cluster(folder, groups=2, coordinators=3)
    operator = Operator(cluster)
    with running(cluster):
        load = under_load(cluster, lambda _: destroy(cluster.controllers))
        operator.find_the_page()
        stop(cluster.processes)

    (salvage,) = operator.commands("The controllers")
    report = operator.report_of([*salvage, "--dry-run"])
    promise = "No acknowledged write is missing"
    assert promise in manual.read(PAGE) and promise in operator.type(salvage).out.decode()
    restored = operator.restore_into_a_new_cluster(load)
    assert compare(load, report, restored) == (set(), set())
    assert total(restored, b"account:") == 0


@pytest.mark.release
def test_one_group(folder: Path) -> None:
    """Group 2 never learns the outcome of a transfer that group 1 has committed."""
    cluster = Cluster(folder, replicas=1, controllers=1, coordinators=1)
    survivor, *others = cluster.add_group(2)
    operator = Operator(cluster)
    stalls = {"RAFTKV_FAILPOINTS": "group got decision=stall:3600,group asked in doubt=stall:3600"}
    expected = {key_in(number % SHARDS, f"put:{number}"): b"old" for number in range(50)}
    transfer = {key_in(1, "account"): b"-7", key_in(6, "account"): b"7"}
    with running(cluster, environment=stalls):
        (healthy,) = cluster.groups[1]
        healthy.kill()
        healthy.start()
        with cluster.client() as kv:
            version_max = max(kv.put(key, value) for key, value in expected.items())
            with kv.transaction() as txn:
                for key, value in transfer.items():
                    txn.put(key, value)
            found = kv.get(key_in(1, "account"))
            assert found is not None and found.value == b"-7"
        wait_until(lambda: (healthy.status()["prepared"], survivor.status()["prepared"]) == (0, 1))
        destroy(others)

        operator.find_the_page()
        salvage, leave, restore = operator.commands("One group")
        assert "is in use" in operator.type(salvage, code=1).err
        assert "`raftkv salvage`" in operator.type(leave, code=1).err
        stop([survivor])
        assert "Transactions: 1 in doubt\n" in operator.type(salvage).out.decode()
        forecast = operator.confirm(leave)
        assert "shards 5-9 restart empty" in forecast and "--shards 5-9" in forecast
        with cluster.client() as kv:
            assert all(shard_of(key, SHARDS) < 5 for key, _ in kv.scan())
            early = key_in(5, "put:5")
            kv.put(early, b"written before the restore")
            assert operator.type(restore).out.startswith(b"OK 25 keys")
            assert operator.type(restore).out.startswith(b"OK 0 keys")
            restored = dict(kv.scan())
        values = {key: each.value for key, each in restored.items()}
        assert values == expected | transfer | {early: b"written before the restore"}
        assert all(each.version > version_max for key, each in restored.items() if shard_of(key, SHARDS) >= 5)
