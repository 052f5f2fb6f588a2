"""Atomic imports and moves on real processes, while leaders and the command itself are killed.

RAFTKV_TREE_ROUNDS sets the number of imports, each of which is followed by a move.
"""

import itertools
import os
import random
import re
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

import raftkv
from tests.cli.clusters import BIN, clean_environment
from tests.system.cluster import Cluster, running
from tests.waiting import wait_until

pytestmark = pytest.mark.release

ROUNDS = int(os.environ.get("RAFTKV_TREE_ROUNDS", "10"))
KEYS = 4_000


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(Cluster(tmp_path_factory.mktemp("trees"), groups=2, controllers=1, coordinators=3)) as started:
        yield started


@contextmanager
def beside(*steps):
    """Call each step in a loop of its own during the block."""
    stop = threading.Event()

    def repeat(step):
        while not stop.is_set():
            step()

    with ThreadPoolExecutor(len(steps)) as pool:
        loops = [pool.submit(repeat, step) for step in steps]
        try:
            yield
        finally:
            stop.set()
        for loop in loops:
            loop.result()


def leader_killer(cluster, seen):
    rng = random.Random(1)

    def kill():
        time.sleep(rng.uniform(1, 5))
        leader = cluster.leader_of(rng.choice([*cluster.groups.values(), cluster.coordinators]), "a group")
        leader.kill()
        leader.start()
        leader.wait_ready()
        seen["kills"] += 1

    return kill


def until_committed(cluster, kv, seen, *words):
    """Repeat a command after a conflict, or after a timeout that a killed leader has caused."""
    while (ran := cluster.kv(*words)).code:
        seen[f"exit code {ran.code}"] += 1
        assert ran.code in (3, 6, 7), ran.err
        txid = re.search(r"\b[0-9a-f]{32}\b", ran.err)
        if ran.code == 6 and kv.resolve_txn(bytes.fromhex(txid[0])) is raftkv.TxnStatus.COMMITTED:
            return


def tree_of(generation):
    return {f"{number:06}": str(generation) for number in range(7 * generation, 7 * generation + KEYS)}


def test_snapshots_see_only_whole_trees(cluster, tmp_path):
    seen, source = Counter(), tmp_path / "tree.tsv"

    def read():
        with suppress(raftkv.SnapshotLost), kv.snapshot() as snapshot:  # its replica was killed
            pairs = {key.decode(): found.text for key, found in snapshot.scan("t/")}
            key, generation = next(iter(pairs.items()))
            assert pairs == {key[:4] + name: value for name, value in tree_of(int(generation)).items()}
            seen["snapshots"] += 1
            seen[key[:4], generation] = 0
        time.sleep(0.1)

    with cluster.client() as kv:
        kv.put_many({f"t/a/{name}": value for name, value in tree_of(0).items()})
        with beside(read, read, leader_killer(cluster, seen)):
            for generation in range(1, ROUNDS + 1):
                here, there = ("t/b/", "t/a/")[generation % 2], ("t/a/", "t/b/")[generation % 2]
                source.write_text("".join(f"{name}\t{value}\n" for name, value in tree_of(generation).items()))
                options = ("--format", "tsv", "--prefix", here, "--atomic", "--prune", "--yes", "--trust-end")
                until_committed(cluster, kv, seen, "import", str(source), *options)
                until_committed(cluster, kv, seen, "mv", "-r", here, there)
        assert dict(kv.scan(there)).keys() == {f"{there}{name}".encode() for name in tree_of(ROUNDS)}
    states = [seen.pop(key) for key in list(seen) if isinstance(key, tuple)]
    print(f"{2 * ROUNDS} commits, {len(states)} trees seen, {dict(seen)}")
    assert seen["kills"] and seen["snapshots"]


@pytest.mark.parametrize("options", [(), ("--batches",)], ids=["atomic", "batches"])
def test_a_key_written_during_a_move_is_never_lost(cluster, options):
    """Each move has its own target, so every value must still exist, unless a later one replaced it at the source."""
    seen, latest, numbers, rng = Counter(), {}, itertools.count(1), random.Random(2)

    def write():
        number = next(numbers)
        name = f"{number if number % 2 else rng.randrange(50)}"
        kv.put(f"w/from/{name}", str(number))
        latest[name] = number
        time.sleep(rng.uniform(0, 0.4))

    with cluster.client() as kv:
        kv.delete_prefix("w/")
        with beside(write, leader_killer(cluster, seen)):
            for move in range(ROUNDS):
                kv.put_many({f"w/from/filler{number}": "0" for number in range(KEYS)})
                while (ran := cluster.kv("mv", "-r", "w/from/", f"w/{move}.{seen.total()}/", *options)).code:
                    assert ran.code in (3, 4, 6, 7), ran.err
                    seen[f"exit code {ran.code}"] += 1
                    if ran.code == 4:  # the attempt before it has committed after all
                        break
        with kv.snapshot() as snapshot:
            pairs = [(key.decode().split("/")[2], int(found.value)) for key, found in snapshot.scan("w/")]
    assert set(latest.items()) <= set(pairs)
    assert len(pairs) == len({pair for pair in pairs if pair[1]}) + ROUNDS * KEYS, "a key was lost or duplicated"
    print(f"{ROUNDS} moves, {next(numbers) - 1} writes, {dict(seen)}")


def test_a_batched_move_that_is_killed_and_repeated_loses_nothing(cluster):
    pairs = {f"{number:06}".encode(): b"%d" % number for number in range(1_000 * ROUNDS)}
    rng, kills = random.Random(3), 0
    command = [BIN / "raftkv-kv", "mv", "-r", "k/a/", "k/b/", "--batches"]
    with cluster.client() as kv:
        kv.put_many({b"k/a/" + name: value for name, value in pairs.items()}, ttl_s=1e6)
        while left := kv.count("k/a/"):
            with subprocess.Popen(command, env=clean_environment(RAFTKV_CONTROLLERS=cluster.addresses)) as process:
                wait_until(lambda: process.poll() is not None or kv.count("k/a/") < left)
                time.sleep(rng.uniform(0, 0.1))
                process.kill()
            assert process.returncode in (0, -9)
            kills += process.returncode != 0
            with kv.snapshot() as snapshot:
                found = [(key[4:], value.value) for key, value in snapshot.scan("k/") if value.ttl_s]
            assert sorted(found) == list(pairs.items())
        assert subprocess.run(command, env=clean_environment(RAFTKV_CONTROLLERS=cluster.addresses)).returncode == 0
    print(f"{len(pairs)} keys, {kills} kills")
