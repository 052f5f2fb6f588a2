"""Connections take turns with their large reads."""

import asyncio
from functools import partial
from unittest.mock import Mock

import pytest

from raftkv.daemons.replica import turns as turns_module
from raftkv.daemons.replica.turns import GAP_ITERATIONS, TURN_BYTES, WAITING_MAX, Turns
from raftkv.protocol.runtime.long_work import ITEM_BYTES, note_work
from tests.daemons.coordinator.rig import TxnRig
from tests.virtual import run_virtual


def turns_of(requests, before_each=lambda: None):
    """Return the names that each turn answers. A request is (client, name, share of a turn)."""
    answered = [[]]

    def answer(name, share):
        answered[-1].append(name)
        note_work(int(share * TURN_BYTES) - ITEM_BYTES)

    async def scenario():
        turns = Turns(Mock())
        for client, *token in requests:
            turns.add(client, partial(answer, *token))
        while answered[-1]:
            answered.append([])
            before_each()
            for _ in range(GAP_ITERATIONS):
                await asyncio.sleep(0)
                assert not answered[-1], "these iterations are for small requests"
            await asyncio.sleep(0)

    run_virtual(scenario())
    return ["".join(names) for names in answered[:-1]]


def client():
    return Mock(closed=False)


def test_small_reads_share_a_turn():
    assert turns_of([(client(), name, 0.26) for name in "abcdef"]) == ["abcd", "ef"]


def test_connection_waits_for_one_batch_of_each_other():
    many, other = client(), client()
    assert turns_of([*((many, name, 1) for name in "abcd"), (other, "X", 0.1)]) == ["a", "b", "Xc", "d"]


def test_closed_connection_costs_nothing():
    gone, other = client(), client()
    requests = [*((gone, name, 1) for name in "abc"), (other, "X", 1)]
    assert turns_of(requests, lambda: setattr(gone, "closed", True)) == ["a", "X"]


def test_connection_is_not_read_while_too_many_requests_wait():
    many, held = client(), []
    connection = many.connection
    requests = [(many, "a", 1)] * (WAITING_MAX + 4)
    answered = turns_of(requests, lambda: held.append(connection.hold.call_count - connection.release.call_count))
    assert (len(answered), held[:5], held[-1]) == (len(requests), [1, 1, 1, 0, 0], 0)


@pytest.mark.long
def test_a_waiting_read_delays_a_stop_and_keeps_its_place_in_the_slow_log(monkeypatch):
    monkeypatch.setattr(turns_module, "TURN_BYTES", 1)
    keys, was_idle = [b"{t}%d" % number for number in range(5)], []
    with TxnRig(groups=1, shards=4) as rig:
        clerk, leader = rig.clerk(), rig.leader()
        clerk.do(clerk.kv.get_many(keys))
        next_turn = Turns._next_turn

        def watched(turns, iterations):
            if not turns.is_empty:
                was_idle.append(leader.replica.idle)
            next_turn(turns, iterations)

        monkeypatch.setattr(Turns, "_next_turn", watched)
        followers = [each for each in rig.cluster.serving_groups[0].processes if each is not leader]
        for follower in followers:
            follower.pause()
        tasks = [clerk.spawn(clerk.kv.get_many(keys)) for _ in range(6)]
        rig.sleep(0.25)
        for follower in followers:
            follower.resume()
        for task in tasks:
            rig.finish(task, 10)
        assert was_idle and not any(was_idle)
        records = list(leader.daemon.slow_log.records)[:6]
        assert len(records) == 6 and all(each.phases.other < 0.1 * sum(each.phases) for each in records)
