"""The latency of a commit, as the number of sequential messages and fsyncs, measured in the simulator.

In one run only messages take time, and in another only fsyncs. Each takes UNIT_S, so a commit's duration gives their
number.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.daemons.coordinator.rig import TxnClient, TxnRig

UNIT_S = 0.1
COMMITS = 5


def sequential_steps(kind: str, *, write: bool, slow_messages: bool) -> int:
    """Count the sequential messages (two per round trip) or fsyncs of the fastest of several commits.

    The client already knows the leaders.
    """
    with TxnRig(3) as rig:
        one, other = rig.keys(2)
        keys = [one, other] if kind == "two groups" else rig.keys(3)[::2]
        client = TxnClient(rig)

        async def commit(number: int, write: bool) -> float:
            txn = await client.clerk.kv.transaction().begin()
            for key in keys:
                await txn.get(key)
                if write:
                    await txn.put(key, b"%d" % number)
            began_s = rig.now
            await txn.commit()
            return rig.now - began_s

        client.do(commit(0, True))
        messages_s, sync_s = (UNIT_S, 1e-6) if slow_messages else (1e-6, UNIT_S)
        rig.network.profile = replace(rig.network.profile, latency_s=messages_s, jitter_s=0.0)
        for process in rig.cluster.daemons:
            process.media.profile = replace(process.media.profile, sync_s=sync_s, jitter_s=1e-9, spike=0.0)
        rig.sleep(2.0)
        times_s: list[float] = [client.do(commit(number, write)) for number in range(1, COMMITS)]
        return round(min(times_s) / UNIT_S)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "write", "messages", "fsyncs"),
    [
        ("two groups", True, 6, 1),  # round trips: to the coordinators, VOTE, replication
        ("one group", True, 4, 1),
        ("two groups", False, 4, 0),  # round trips: to the groups, and their quorum rounds
        ("one group", False, 4, 0),
    ],
)
def test_a_commit_waits_for_the_expected_messages_and_fsyncs(
    kind: str, write: bool, messages: int, fsyncs: int
) -> None:
    """One round of consensus, and none without writes."""
    assert sequential_steps(kind, write=write, slow_messages=True) == messages
    assert sequential_steps(kind, write=write, slow_messages=False) == fsyncs
