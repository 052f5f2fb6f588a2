"""Nothing that a leader starts survives its term, and nothing that it counts is lost with the term."""

import asyncio
import gc
import weakref
from contextlib import suppress
from itertools import count, takewhile

import pytest

from raftkv.daemons.monitoring.metrics import collector
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.unformed import ROLE_REQUESTS
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.replies.nodes import Supervision
from raftkv.protocol.request_codec import declared_requests
from tests.daemons.coordinator.rig import TxnRig

CHANGES = 50


def parts_of(term):
    """Return the term, and the objects of the daemons that it has constructed."""
    own = [part for part in vars(term).values() if type(part).__module__.startswith("raftkv.daemons")]
    return [term, *(part for part in own if not isinstance(part, Replica | DaemonOptions))]


def counters_of(process):
    daemon = process.daemon
    if process.options.role == "controller":
        return {"decisions": daemon.role.totals.decisions}
    is_shardkv = process.options.role == "shardkv"
    values = collector._shardkv(daemon, daemon.machine) if is_shardkv else collector._coordinator(daemon.role)
    return {
        (name, labels): total
        for name, value in values.items()
        if name.endswith("_total")
        for labels, total in (value.items() if isinstance(value, dict) else [((), value)])
    }


async def keep_working(clerk, keys, goes_on):
    """Run transactions, with keys that expire, and migrate a shard back and forth."""

    async def write_all(txn):
        for key in keys:
            await txn.put(key, b"v")

    for step in takewhile(lambda _: goes_on(), count()):
        await clerk.kv.run_transaction(write_all)
        await clerk.kv.put(b"expiring %d" % step, b"v", ttl_s=1)
        if step % 20 == 0:
            await clerk.controllers.move(0, 1 + step // 20 % 2)
        await asyncio.sleep(0.1)


def hand_over(rig, group):
    def transfer():
        with suppress(RaftKVError):
            old.replica.transfer(None)

    old = rig.leader(group)
    while group.leader() in (old, None) or group.leader().daemon.role.leader is None:
        old.loop.post(transfer)
        rig.sleep(0.05)


@pytest.mark.long
@pytest.mark.parametrize("role", ["controller", "shardkv", "coordinator"])
def test_earlier_terms_leave_only_their_counts(role):
    with TxnRig(controllers=3) as rig:
        group = next(group for group in rig.cluster.groups if group.processes[0].options.role == role)
        for process in group.processes:  # so that the terms run the reconciler and watch the disks
            object.__setattr__(process.options, "supervision", Supervision(b"n" * 8, (), b"", False))
        clerk = rig.clerk()
        parts, task_sets = [], []
        work = clerk.spawn(keep_working(clerk, rig.keys(), lambda: len(task_sets) < CHANGES))
        counted = [counters_of(process) for process in group.processes]
        for _ in range(CHANGES):
            term = rig.leader(group).daemon.role.leader
            assert term._tasks._tasks or not parts
            parts += map(weakref.ref, parts_of(term))
            task_sets.append(term._tasks._tasks)
            del term
            hand_over(rig, group)
            rig.sleep(0.15)
            assert not any(task_sets)
            before, counted = counted, [counters_of(process) for process in group.processes]
            assert all(new[name] >= old[name] for old, new in zip(before, counted, strict=True) for name in old)
        rig.finish_all([work], 30)
        assert work.error is None
        assert role == "controller" or any(any(counts.values()) for counts in counted)
        rig.sleep(10)  # the timeout of a transaction's votes refers to its term
        for process in group.processes:
            process.loop.tasks = [task for task in process.loop.tasks if not task.done()]
        gc.collect()
        assert [part() for part in parts if part() is not None] == []


def test_each_role_declares_the_requests_that_it_handles():
    with TxnRig() as rig:
        for process in rig.cluster.daemons:
            declared, handled = ROLE_REQUESTS[process.options.role], tuple(process.daemon.role.handlers)
            for request in declared_requests():
                assert issubclass(request, declared) == issubclass(request, handled), request
