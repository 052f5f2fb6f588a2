"""Random, overlapping faults on five nodes with TLS, authentication and retention, under a checked load.

    CHAOS_MINUTES=30 RAFTKV_SEED=1 pytest -s -m soak tests/nodes/test_chaos.py

An episode starts up to three faults, keeps them for a random time, and ends them. That time may exceed the repair
delay, so faults also meet replacements and migrations. A disk is lost or damaged only at full redundancy, because no
group survives the loss of its majority. After an episode, no request of the same clients may fail, and a deletion
from before its faults must be undone. The run continues past its minutes until every fault has occurred.
"""

import os
import random
import shutil
import signal
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

import pytest

import raftkv
from tests.nodes.cluster import NodeCluster, supervised
from tests.nodes.drill import REPAIR_AFTER_S, STORAGE_OPTIONS, Drill
from tests.nodes.network import private_network
from tests.waiting import HANG_S, wait_until

MINUTES = float(os.environ.get("CHAOS_MINUTES", "5"))
SEED = int(os.environ.get("RAFTKV_SEED", "1"))
FAULTS = ("power loss", "partition", "frozen machine", "killed node", "stopped node", "frozen daemon", "killed daemon")
OPENINGS = ("scale", "lost disk", "damaged table", "power loss of all")
"""What may precede the faults of an episode. Its consequences are still in progress when they begin."""
UNDONE = "undone/"


class Nemesis:
    def __init__(self, drill, rng):
        self.counts = Counter()
        self._drill = drill
        self._cluster = drill.cluster
        self._rng = rng
        self._groups = 2
        self._decks = {FAULTS: [], OPENINGS: []}

    def episode(self):
        rng = self._rng
        opening = [self._draw(OPENINGS)] if rng.random() < 0.6 else []
        faults = [self._draw(FAULTS) for _ in range(rng.randint(1, 3))]
        self.counts.update(opening + faults)
        with self._drill.load.step(", ".join(opening + faults) + " ", is_planned=False):
            for name in opening:
                getattr(self, "_" + name.replace(" ", "_"))()
            with ExitStack() as stack:
                for name, node in zip(faults, rng.sample(self._cluster.nodes, len(faults)), strict=True):
                    time.sleep(rng.uniform(0, 2))
                    stack.enter_context(getattr(self, "_" + name.replace(" ", "_"))(node))
                time.sleep(rng.uniform(0, 2.5 * REPAIR_AFTER_S))
        with self._drill.load.step("    healed", is_planned=True):
            time.sleep(2)

    def _draw(self, names):
        """Draw without replacement, so that a short run has every fault."""
        deck = self._decks[names]
        deck += [] if deck else self._rng.sample(names, len(names))
        return deck.pop()

    # ---- openings

    def _scale(self):
        self._cluster.wait_redundant()
        self._groups = self._rng.choice([count for count in (2, 3, 4) if count != self._groups])
        self._cluster.ctl("scale", str(self._groups), "--no-wait", "--yes")

    def _lost_disk(self):
        self._cluster.wait_balanced()
        node = self._rng.choice(self._cluster.nodes)
        self._drill.power_off(node)
        shutil.rmtree(node.data_dir)
        self._drill.power_on(node)

    def _damaged_table(self):
        self._drill.damage_table()

    def _power_loss_of_all(self):
        self._drill.power_off(*self._cluster.nodes)
        self._drill.power_on(*self._cluster.nodes)

    # ---- faults of one machine

    @contextmanager
    def _power_loss(self, node):
        self._drill.power_off(node)
        yield
        self._drill.power_on(node)

    @contextmanager
    def _partition(self, node):
        self._drill.network.partition([node.host])
        yield
        self._drill.network.connect([node.host])

    @contextmanager
    def _killed_node(self, node):
        node.kill()
        yield
        wait_until(lambda: not node.processes(), lambda: str(node.processes()))
        self._drill.power_on(node)

    @contextmanager
    def _stopped_node(self, node):
        assert node.terminate() == 0
        yield
        self._drill.power_on(node)

    def _frozen_machine(self, node):
        return signalled(list(node.processes()), signal.SIGSTOP)

    def _frozen_daemon(self, node):
        return signalled(self._one_daemon(node), signal.SIGSTOP)

    def _killed_daemon(self, node):
        return signalled(self._one_daemon(node), signal.SIGKILL)

    def _one_daemon(self, node):
        pids = sorted(
            pid for pid, command in node.processes().items() if {"controller", "coordinator", "shardkv"} & set(command)
        )
        return self._rng.sample(pids, min(1, len(pids)))


@contextmanager
def signalled(pids, number):
    """Send the signal before the block, and SIGCONT after it."""

    def send(number):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    send(number)
    yield
    if number == signal.SIGSTOP:
        send(signal.SIGCONT)


@contextmanager
def undone_deletion(cluster):
    """Delete some keys before the block, and undo that after it."""
    pairs = {f"{UNDONE}{number}".encode(): os.urandom(8) for number in range(40)}
    with raftkv.connect(cluster.join, timeout_s=HANG_S, **cluster.login) as kv:
        kv.put_many(pairs)
        since = time.time()
        assert kv.delete_prefix(UNDONE) == len(pairs)
        yield
        kv.undo_prefix(UNDONE, since=since)
        assert {key: found.value for key, found in kv.scan(UNDONE)} == pairs


@pytest.mark.cluster
@pytest.mark.soak
@pytest.mark.timeout(60 * MINUTES + 1800)
def test_nodes_with_tls_lose_no_write_and_heal_after_random_faults(tmp_path):
    with private_network(5) as network:
        cluster = NodeCluster(tmp_path, [f"{host}:7000" for host in network.hosts], STORAGE_OPTIONS)
        with supervised(cluster):
            drill = Drill(network, cluster)
            drill.create()
            drill.power_on(*cluster.nodes[3:])
            cluster.ctl("retain", "", "1m")  # the load's journals are trimmed during the faults
            cluster.ctl("retain", UNDONE, "1h")
            nemesis, end_s = Nemesis(drill, random.Random(SEED)), time.monotonic() + 60 * MINUTES
            with drill.load.running():
                while time.monotonic() < end_s or len(nemesis.counts) < len(FAULTS + OPENINGS):
                    with undone_deletion(cluster):
                        nemesis.episode()
                cluster.wait_balanced()
            print(dict(nemesis.counts), cluster.ctl("nodes"), sep="\n")
            cluster.ctl("verify")
            status = partial(cluster.run, "raftkv-ctl", "status")
            wait_until(lambda: status().code == 0, lambda: status().out.decode())
