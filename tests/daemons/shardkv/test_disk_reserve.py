"""What a leader refuses on a low disk: a real replica in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from raftkv.daemons.shardkv import disk_demands, disk_reserve
from raftkv.daemons.shardkv.disk_reserve import GRACE_S, PAUSE_S, Space, Stage, fullest_needed
from raftkv.daemons.shardkv.effects import EFFECTS, Effect
from raftkv.daemons.shardkv.role import ShardKvRole
from raftkv.machines.collections import operations as op
from raftkv.machines.commands.keys import (
    REMOVE,
    SET_TTL,
    STORE,
    Delete,
    DeleteSlice,
    ExpireIf,
    Put,
    Retain,
)
from raftkv.machines.commands.transactions import TxnLock
from raftkv.protocol.error_texts import is_out_of_space
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.replies.migration import DiskRoom
from raftkv.protocol.requests.migration import PausePops
from tests.daemons.shardkv import leader_rig
from tests.daemons.shardkv.leader_rig import commit, edit, operate, replacing, run_of, write
from tests.virtual import run_virtual

POP, PUSH, RECORD = [op.LIST_POP, 0, 1], [op.LIST_PUSH, 0, b"job"], [op.HASH_PUT, 0, b"job", bytes(100_000)]
TRIM, ZADD = [op.LIST_TRIM, 1, -1], [op.SORTED_ADD, 0, 1.0, b"job"]


class Leader(leader_rig.Leader):
    async def fill(self):
        await self.run(operate(b"long", [op.LIST_PUSH, 0, *[b"job"] * 150]))
        await self.run(operate(b"heavy", [op.LIST_PUSH, 0, *[b"job"] * 50]))
        await self.run(operate(b"huge", [op.SORTED_ADD, 0, *(each for n in range(200) for each in (1.0, b"%d" % n))]))
        await self.run(write(Put, b"r/1", b"v", None))


@pytest.mark.parametrize(
    ("make", "refused_below_mib"),
    [
        (lambda: write(Put, b"k", bytes(20_000), None), 256),
        (lambda: commit(bytes(20_000)), 256),
        (lambda: operate(b"long", PUSH), 256),
        (lambda: commit(edit(PUSH)), 256),
        (lambda: operate(b"heavy", [op.LIST_PUSH, 0, bytes(100_000)]), 256),
        (lambda: operate(b"long", POP), 160),
        (lambda: commit(edit(TRIM), reads=[b"long"]), 160),
        (lambda: operate(b"huge", ZADD), 256),
        (lambda: commit(edit(ZADD), key=b"huge"), 64),
        (lambda: commit(edit(TRIM, [op.SET_ADD, b"m"]), reads=[b"long"]), 64),
        (lambda: write(Put, b"k", b"v", None), 128),
        (lambda: commit([b"v", 1, 0]), 128),
        (lambda: operate(b"short", PUSH), 64),
        (lambda: operate(b"long", [op.LIST_PUSH, op.BY_CONSUMER, b"job"]), 64),
        (lambda: operate(b"taken", RECORD), 64),
        (lambda: write(Delete, b"k"), 0),
        (lambda: operate(b"long", TRIM), 0),
        (lambda: operate(b"long", [op.ACKNOWLEDGE, bytes(16)], [op.REQUEUE, bytes(16)]), 0),
        (lambda: commit(None), 0),
        (lambda: run_of(STORE, bytes(20_000)), 256),
        (lambda: run_of(STORE, bytes(10_000)), 128),
        (lambda: run_of(REMOVE), 0),
        (lambda: commit(edit(TRIM)), 0),
        (lambda: write(ExpireIf, b"r/1", None, 60_000), 0),
        (lambda: TxnLock(bytes(16), bytes(16), 0, [b"k"]), 0),
        (lambda: TxnLock(bytes(16), bytes(16), 0, [bytes([n]) * 8_000 for n in range(3)]), 256),
    ],
)
def test_each_kind_of_command_has_its_threshold(make, refused_below_mib, monkeypatch):
    monkeypatch.setattr(disk_demands, "HUGE_SET_MEMBERS", 200)

    async def scenario():
        leader = await Leader().start(500)
        levels = [257, 250, 161, 155, 130, 120, 65, 60, 1]
        refused = []
        for free_mib in levels:
            await leader.leave_free(free_mib, GRACE_S + 1)
            refused += [free_mib] * await leader.refuses(make())
        assert refused == [free_mib for free_mib in levels if free_mib < refused_below_mib]

    run_virtual(scenario())


def test_deleting_retained_keys_is_refused_until_the_rule_is_removed():
    def deletions():
        of_keys = [write(Delete, b"r/1"), commit(None, key=b"r/1"), run_of(REMOVE, key=b"r/1")]
        return [*of_keys, write(ExpireIf, b"r/1", None, 60_000), write(DeleteSlice, b"", b"r", None, 9)]

    async def scenario():
        leader = await Leader().start(100)
        await leader.run(write(Retain, b"r/", 60_000, False))
        for deletion in deletions():
            refusal = await leader.run(deletion)
            assert is_out_of_space(refusal) and "retain PREFIX --off" in str(refusal)
        assert not await leader.refuses(write(Delete, b"other"))
        assert not await leader.refuses(write(DeleteSlice, b"", b"", b"r", 9))
        assert await leader.run(write(Retain, b"r/", 0, False)) == [0, True]
        assert not any([await leader.refuses(each) for each in deletions()])

    run_virtual(scenario())


def test_the_examples_have_every_command_that_changes_keys():
    changing = (Effect.WRITES, Effect.DELETES_SLICE, Effect.DELETES_RANGE)
    assert {type(each) for each in replacing(b"k", b"")} == {kind for kind in EFFECTS if EFFECTS[kind] in changing}


@pytest.mark.parametrize("has_rule", [False, True])
@pytest.mark.parametrize("free_mib", [200, 150, 100])
def test_no_command_copies_a_large_value_on_a_low_disk(free_mib, has_rule):
    """The disk runs low right before the commands, so that the allowance would admit small writes."""
    value = bytes(50_000)

    async def scenario():
        leader = await Leader().start(500)
        commands = [replacing(b"big/%02d" % at, value)[at] for at in range(len(replacing(b"", b"")))]
        for at in range(len(commands)):
            await leader.run(write(Put, b"big/%02d" % at, value, None))
        await leader.run(write(Retain, b"big/", 60_000 * has_rule, False))
        await leader.leave_free(free_mib)
        engine, sizes = leader.rig.store.engine, []

        def measure(changes, *others, write=engine.write):
            sizes.extend(len(row or b"") for row in changes.values())
            write(changes, *others)

        engine.write = measure
        refused = [await leader.refuses(command) for command in commands]
        assert max(sizes, default=0) < 1_000
        deletions = [
            each for each, command in zip(refused, commands, strict=True) if "Delete" in type(command).__name__
        ]
        assert deletions == [has_rule] * 3

    run_virtual(scenario())


def test_old_values_count_against_the_allowance(monkeypatch):
    monkeypatch.setattr(disk_reserve, "ALLOWANCE_BYTES", 50_000)

    async def scenario():
        leader = await Leader().start(200)
        await leader.run(write(Retain, b"r/", 60_000, False))
        for number in range(6):
            await leader.run(write(Put, b"r/%d" % number, bytes(10_000), None))
        await leader.leave_free(100, 0.5)
        refused = [await leader.refuses(write(Put, b"r/%d" % number, b"", None)) for number in range(6)]
        assert refused == [False] * 4 + [True] * 2

    run_virtual(scenario())


@pytest.mark.parametrize(
    "renew", [lambda key: write(ExpireIf, key, None, 3_600_000), lambda key: run_of(SET_TTL, key=key)]
)
def test_only_so_many_keys_get_a_new_ttl_in_the_reserve_and_locks_are_still_renewed(monkeypatch, renew):
    monkeypatch.setattr(disk_reserve, "RENEWED_BYTES_MAX", 5_000)
    sessions = [b"session/%d" % number for number in range(5)]

    async def scenario():
        leader = await Leader().start(200)
        for key in [*sessions, b"lock"]:
            await leader.run(write(Put, key, bytes(1_000), None))
        await leader.leave_free(100)
        for _ in range(5):
            assert [await leader.refuses(renew(key)) for key in sessions] == [False] * 3 + [True] * 2
            assert not await leader.refuses(write(ExpireIf, b"lock", None, 10_000))
        await leader.leave_free(200)
        await leader.leave_free(100)
        assert not await leader.refuses(renew(sessions[-1]))

    run_virtual(scenario())


def test_new_leader_keeps_the_reserve_from_its_first_command():
    async def scenario():
        leader = await Leader().start(100)
        assert await leader.refuses(write(Put, b"k", b"v", None))
        await asyncio.sleep(1)
        assert await leader.refuses(write(Put, b"k", b"v", None)), "it grants no grace"

    run_virtual(scenario())


def test_allowance_is_bounded_and_strings_cannot_use_that_of_elements(monkeypatch):
    monkeypatch.setattr(disk_reserve, "ALLOWANCE_BYTES", 250_000)

    async def scenario():
        leader = await Leader().start(500)
        for _ in range(2):
            await leader.leave_free(200)
            await leader.leave_free(100, 0.5)
            puts = [await leader.refuses(write(Put, b"k", bytes(10_000), None)) for _ in range(30)]
            assert puts == [False] * 23 + [True] * 7
            assert [await leader.refuses(operate(b"taken", RECORD)) for _ in range(3)] == [False, False, True]

    run_virtual(scenario())


def test_error_names_the_missing_space_and_each_change_is_reported(caplog):
    async def scenario():
        leader = await Leader().start(200)
        await asyncio.sleep(1)
        assert "long queues need 64 MiB more than the 200 MiB that are free" in str(
            await leader.run(operate(b"long", PUSH))
        )
        for free_mib in (263, 255, 263, 265, 255, 265):
            await leader.leave_free(free_mib)
            assert await leader.refuses(operate(b"long", PUSH)) == bool(leader.reserve.refusal) == (free_mib < 264)
        await asyncio.sleep(disk_reserve.CALM_S)
        events = leader.rig.replica.events.listing(60_000, bool, False)
        began, ended = (each["text"] for each in events if each["kind"] == "disk")
        assert "nearly full" in began and ended.endswith("has enough disk space again")
        assert [record.levelname for record in caplog.records if "nearly full" in record.message] == ["WARNING"]

    run_virtual(scenario())


def test_pause_from_another_group_stops_only_pops_and_expires():
    async def scenario():
        leader = await Leader().start(500)
        text = Space("2/0", DiskRoom(0, 0)).refusal(Stage.POPS)
        leader.role.handlers[PausePops](SimpleNamespace(reply=lambda *_: None), 1, PausePops(2, text))
        assert "replica 2/0" in str(await leader.run(operate(b"long", POP)))
        assert not await leader.refuses(operate(b"long", PUSH))
        await asyncio.sleep(PAUSE_S)
        assert not await leader.refuses(operate(b"long", POP))
        assert leader.role.write_policy.screen is None

    run_virtual(scenario())


@pytest.mark.parametrize(("gid", "ends"), [(2, True), (3, False)])
def test_only_its_sender_ends_a_pause_early_and_leaves_time_for_a_handover(gid, ends):
    async def scenario():
        leader, client = await Leader().start(500), SimpleNamespace(reply=lambda *_: None)
        leader.role.handlers[PausePops](client, 1, PausePops(2, Space("2/0", DiskRoom(0, 0)).refusal(Stage.POPS)))
        leader.role.handlers[PausePops](client, 2, PausePops(gid, ""))
        await asyncio.sleep(disk_reserve.ANNOUNCE_S + 0.5)
        assert await leader.refuses(operate(b"long", POP))
        await asyncio.sleep(1)
        assert await leader.refuses(operate(b"long", POP)) != ends

    run_virtual(scenario())


def test_end_of_a_pause_follows_the_announcement_in_flight():
    async def scenario():
        leader, sent, answered = await Leader().start(500), [], asyncio.Event()

        async def ask_replica(gid, address, request):
            sent.append(bool(request.refusal))
            leader.role.handlers[PausePops](SimpleNamespace(reply=lambda *_: None), 1, request)
            await answered.wait()

        leader.reserve._calls.ask_replica = ask_replica
        leader.role.machine.shards.groups = {1: ("rig:1",), 2: ()}
        await leader.leave_free(100, wait_s=0.7)
        await leader.leave_free(500, wait_s=0.5)
        answered.set()
        await asyncio.sleep(0.01)
        assert sent == [True, False]

    run_virtual(scenario())


@pytest.mark.parametrize("has_led", [False, True])
def test_pause_also_stops_a_pop_that_arrives_before_the_new_term_has_begun(has_led):
    """The core leads as soon as it has counted the votes. The role learns that at the end of the iteration."""

    async def scenario():
        leader = await Leader().start(500)
        if has_led:
            leader.role.role_changed("follower", 2)
        else:
            leader.role = ShardKvRole(leader.role._context, leader.role.machine)
        leader.role.handlers[PausePops](SimpleNamespace(reply=lambda *_: None), 1, PausePops(2, "group 2 is full"))
        assert isinstance(await leader.run(operate(b"long", POP)), Unavailable)

    run_virtual(scenario())


def test_group_depends_on_the_fullest_disk_of_its_emptiest_majority():
    full, middle, empty = (Space(str(size), DiskRoom(size, 0)) for size in (1, 5, 9))
    assert fullest_needed([empty, full, middle], 2) == middle
    assert fullest_needed([full, empty], 2) == full
