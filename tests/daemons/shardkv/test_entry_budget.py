"""A leader keeps each entry's old values within the budget. At cluster version 5, any excess would be dropped."""

import asyncio

import pytest

from raftkv.machines.commands.keys import REMOVE, Append, Clear, Delete, DeleteSlice, Put, Retain, RunStep, WriteRun
from raftkv.machines.commands.transactions import TxnCommit, TxnDecide, TxnVote
from raftkv.machines.shardkv.changes.journal_rows import header_of
from raftkv.protocol.error_texts import CLEARS_RETAINED
from raftkv.protocol.errors import BadRequest, TooLarge
from raftkv.protocol.parts import Part
from raftkv.protocol.replies.journals import NOT_KEPT, WAS_STRING
from tests.daemons.shardkv import leader_rig
from tests.daemons.shardkv.leader_rig import MIB, SEQS, replacing, write
from tests.virtual import run_virtual

LARGE = bytes(MIB)
KEYS = [b"r/%d" % number for number in range(5)]


class Leader(leader_rig.Leader):
    """Its entries stay in flight until `settle`. Its budget is two large values."""

    async def begin(self, stored=KEYS, has_rule=True):
        self.before = [write(Put, key, LARGE, None) for key in stored] + [retain()] * has_rule
        return await self.start(voters=3, cluster_version=5)

    async def fill(self):
        await self.settle(*self.before)
        self.machine.shards.journals.entry_bytes_max = 2 * MIB

    async def propose(self, *commands):
        results = [self.submit(command) for command in commands]
        await asyncio.sleep(0.05)
        return results

    async def settle(self, *commands):
        results = [self.submit(command) for command in commands]
        while not self.rig.replica.writes.is_empty:
            await self.rig.commit_all()
        return await asyncio.gather(*results)

    def kept(self):
        """Return how many old strings the journal has. None may have been dropped."""
        (rule,) = self.machine.shards.serving[0].rules
        replaced = [header_of(row).was for _, row in self.rig.store.engine.scan(rule.base, rule.end)]
        assert NOT_KEPT not in replaced
        return replaced.count(WAS_STRING)


def retain():
    return write(Retain, b"r/", 60_000, False)


def deletes(keys=KEYS):
    return [write(Delete, key) for key in keys]


def txn(kind, keys, item=None):
    txid, parts = next(SEQS).to_bytes(16), [Part(0, [], [(key, item) for key in keys])]
    return TxnCommit(txid, parts) if kind is TxnCommit else TxnVote(txid, 9, 1, [0], parts)


def scenario(test):
    """Run an asynchronous test in virtual time."""
    return lambda: run_virtual(test())


@pytest.mark.parametrize("at", range(len(replacing(b"", b""))), ids=[type(c).__name__ for c in replacing(b"", b"")])
def test_any_command_waits_for_a_later_entry(at):
    async def run():
        leader = await Leader().begin(KEYS[:3])
        command = replacing(KEYS[2], LARGE)[at]
        await leader.settle(*deletes(KEYS[:2]), command)
        assert leader.kept() >= 2

    run_virtual(run())


@scenario
async def test_small_values_share_an_entry():
    leader = await Leader().begin([])
    before = leader.rig.replica.raft.last_index
    await leader.settle(*(write(Put, b"r/%d" % (number % 7), bytes(100), None) for number in range(500)))
    assert leader.rig.replica.raft.last_index == before + 1 and leader.kept() == 493


@pytest.mark.parametrize("grow", [lambda key: write(Put, key, LARGE, None), lambda key: write(Append, key, LARGE)])
def test_values_count_as_entries_in_flight_will_leave_them(grow):
    async def run():
        leader = await Leader().begin([])
        await leader.propose(*map(grow, KEYS[:3]))
        await leader.settle(*deletes(KEYS[:3]))
        assert leader.kept() == 3

    run_virtual(run())


@scenario
async def test_a_rule_in_flight_counts():
    leader = await Leader().begin(has_rule=False)
    await leader.propose(retain())
    *_, cleared = await leader.settle(*deletes(), write(Clear, b"r/", b""))
    assert leader.kept() == 5
    assert type(cleared) is BadRequest and cleared.reason == CLEARS_RETAINED


@scenario
async def test_a_new_leader_counts_entries_that_it_has_not_seen_proposed():
    class Successor(Leader):
        async def fill(self):
            await super().fill()
            await self.propose(*(write(Put, key, LARGE, None) for key in KEYS[:3]))

    leader = await Successor().begin([])
    await leader.settle(*deletes(KEYS[:3]))
    assert leader.kept() == 3


@scenario
async def test_slices_and_decisions_wait_for_a_later_entry():
    leader = await Leader().begin()
    votes = [txn(TxnVote, KEYS[:2]), txn(TxnVote, KEYS[2:3])]
    await leader.settle(*votes)
    slices = [write(DeleteSlice, key, b"", None, 9) for key in KEYS[3:]]
    await leader.settle(*(TxnDecide(vote.txid, True, [0]) for vote in votes), *slices)
    assert leader.kept() == 5


@scenario
async def test_a_command_that_alone_is_too_large_is_refused_without_delaying_others():
    leader = await Leader().begin()
    run = WriteRun([RunStep(0, key, None, REMOVE, b"", 0, 0) for key in KEYS])
    *refusals, fitting = await leader.settle(txn(TxnCommit, KEYS), txn(TxnVote, KEYS), run, txn(TxnCommit, KEYS[:2]))
    assert [(type(each), each.limit_bytes) for each in refusals] == [(TooLarge, 2 * MIB)] * 3
    assert fitting[0] == 0 and leader.kept() == 2


@scenario
async def test_a_commit_is_not_refused_for_values_that_an_entry_in_flight_deletes():
    leader = await Leader().begin()
    await leader.propose(*deletes(KEYS[:2]), *deletes(KEYS[2:4]))
    (result,) = await leader.settle(txn(TxnCommit, KEYS))
    assert result[0] == 0 and leader.kept() == 5


@scenario
async def test_a_repeated_commit_gets_its_result_although_its_keys_have_grown():
    leader = await Leader().begin([])
    commit = txn(TxnCommit, KEYS[:3], LARGE)
    first, second = [await leader.settle(commit) for _ in range(2)]
    assert second == first and first[0][0] == 0


@scenario
async def test_a_decision_is_never_refused():
    leader = await Leader().begin(has_rule=False)
    leader.machine.set_cluster_version(6)
    vote = txn(TxnVote, KEYS)
    await leader.settle(vote, retain())
    await leader.settle(TxnDecide(vote.txid, True, [0]))
    assert leader.kept() == 5


@scenario
async def test_ticks_do_not_keep_a_command_waiting_for_a_slow_log():
    leader = await Leader().begin()
    replica = leader.rig.replica
    replica.propose_tick()
    (result,) = await leader.propose(txn(TxnCommit, KEYS))
    last_index = replica.raft.last_index
    replica.propose_tick()
    assert replica.raft.last_index == last_index and not result.done()
    await leader.settle()
    assert type(result.result()) is TooLarge


@scenario
async def test_a_wait_in_a_quiet_group_does_not_look_like_a_stalled_log():
    leader = await Leader().begin()
    replica = leader.rig.replica
    replica.writes._proposed_ms = replica.writes._held_ms = replica.now_ms() - 60_000
    replica.propose_tick()
    await leader.propose(txn(TxnCommit, KEYS))
    assert 0 < replica.writes.stuck_ms < 1_000, "the gateway would refuse these writes"
