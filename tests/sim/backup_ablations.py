"""Rules of backups, each with a way to switch it off in the real daemons or in the client."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import pytest

from raftkv.backup import instant
from raftkv.backup.clocks import Ttls
from raftkv.backup.contents import Contents
from raftkv.client.admin.members import Group, look
from raftkv.daemons.replica import backups
from raftkv.daemons.replica.applying import Applier
from raftkv.daemons.replica.backups import Backups
from raftkv.daemons.replica.write_barriers import WriteBarriers
from raftkv.daemons.replica.writes import WriteQueue
from raftkv.daemons.shardkv.transactions import decisions
from raftkv.machines.commands.maintenance import RestoreOpen
from raftkv.machines.controller.restore_book import RestoreBook
from raftkv.machines.shard_states import ShardState
from raftkv.machines.shardkv.restores import Restores
from raftkv.sim.scenario import load
from raftkv.storage.store import EngineCopy
from tests.sim.ablations import Ablation

BACKUPS = replace(load("backups"), served_within_s=0)
RESTORES = replace(load("restores"), virtual_seconds=8, operations_min=0, faults_min=0)
BUSY = replace(
    BACKUPS,
    name="backups, transfers",
    virtual_seconds=6,
    operations_min=0,
    faults_min=0,
    transactions=replace(BACKUPS.transactions, users=3, think_s=(0.05, 0.1), mix={"transfer": 1, "swap": 1}),
    backups=replace(BACKUPS.backups, every_s=(0.05, 0.2)),
    nemesis=replace(BACKUPS.nemesis, faults={"reset": 1.0}),
)
LISTS = replace(
    BUSY,
    name="backups, lists",
    transactions=replace(BACKUPS.transactions, think_s=(0.5, 1.5), locked=0.0, mix={"lists": 1}),
)
MOVES = replace(
    BUSY,
    name="backups, moves",
    transactions=BACKUPS.transactions,
    nemesis=replace(BACKUPS.nemesis, start_s=(2, 2), every_s=(0.05, 0.2), faults={"move": 1.0}),
)


def slow_client(patch: pytest.MonkeyPatch) -> None:
    """The client sets the groups' write barriers at different moments. That takes longer, and does no harm."""
    write_barrier = instant._Attempt._write_barrier

    async def slowly(self: instant._Attempt, group: Group) -> None:
        await asyncio.sleep(0.1 * (group.gid % 4))
        await write_barrier(self, group)

    patch.setattr(instant._Attempt, "_write_barrier", slowly)


def groups_write_at_barrier(patch: pytest.MonkeyPatch) -> None:
    """A write barrier only says that there is one."""
    slow_client(patch)
    patch.setattr(Applier, "is_at_write_barrier", False)
    patch.setattr(WriteQueue, "is_held", property(lambda self: False, lambda self, held: None), raising=False)


def leaders_change_in_write_barriers(patch: pytest.MonkeyPatch) -> None:
    """Group 1 gets another leader as soon as its barrier is set, and the others get theirs later. That does no harm."""
    write_barrier = instant._Attempt._write_barrier

    async def and_hand_over(self: instant._Attempt, group: Group) -> None:
        if group.name not in ("controller", "1"):
            await asyncio.sleep(0.6)
        await write_barrier(self, group)
        if group.name == "1":
            await self._client.transfer(self._leaders[group])
            await asyncio.sleep(0.2)
            leader = (await look(self._client, group.addresses)).leader_address
            self._at_write_barrier[self._at_write_barrier.index(self._leaders[group])] = leader or self._leaders[group]

    patch.setattr(instant._Attempt, "_write_barrier", and_hand_over)


def write_barrier_holds_for_one_term(patch: pytest.MonkeyPatch) -> None:
    """Only the leader that has logged a write barrier keeps commands out."""
    leaders_change_in_write_barriers(patch)
    propose, applied = WriteBarriers.propose, WriteBarriers.applied
    terms: dict[WriteBarriers, int] = {}

    def propose_and_remember(self: WriteBarriers, *arguments: Any) -> None:
        terms[self] = self._replica.raft.term
        propose(self, *arguments)

    def hold_if_remembered(self: WriteBarriers) -> None:
        applied(self)
        self._writes.is_held &= terms.get(self) == self._replica.raft.term

    patch.setattr(WriteBarriers, "propose", propose_and_remember)
    patch.setattr(WriteBarriers, "applied", hold_if_remembered)
    patch.setattr(Applier, "is_at_write_barrier", False)


def copy_of_a_later_state(patch: pytest.MonkeyPatch) -> None:
    """A replica applies on before it copies its state, and doesn't look which state it has copied."""

    async def make(self: Backups, number: int, copy: backups._Copy) -> EngineCopy:
        async with self._replica.write_barriers.stay_at(number, backups.WAIT_S):
            if (machine := self._machine) is not None:
                copy.held, copy.deciders = machine.placement.held_shards(), machine.participants.deciders()
        await asyncio.sleep(0.2 * self._store.identity.gid)
        return await self._store.copy_engine()

    patch.setattr(Backups, "_make", make)


def cancelled_restore_stays(patch: pytest.MonkeyPatch) -> None:
    """A group serves what it has got, however the restore has ended."""
    open_shards = Restores.open
    patch.setattr(
        Restores, "open", lambda self, view, command: open_shards(self, view, RestoreOpen(command.restore, True))
    )


def groups_open_at_the_first_mark(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RestoreBook, "mark", lambda self, view, command: self.end(view, command.restore, True, 0, 0))


def ttls_resume(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Ttls, "age_ms", lambda self: 0)


def half_moved_shard_counts(patch: pytest.MonkeyPatch) -> None:
    """A shard that moves is taken from its next owner, which may have only a part of it."""
    places_of = instant.places_of

    def next_owners(held: Mapping[int, Mapping[int, tuple[int, int]]]) -> dict[int, int]:
        importing = {
            shard: gid
            for gid, shards in held.items()
            for shard, (state, _) in shards.items()
            if state == ShardState.IMPORTING
        }
        return places_of(held) | importing

    patch.setattr(instant, "places_of", next_owners)


def prepared_transactions_aborted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Contents, "_is_committed", lambda *_: False)


def late_decisions(patch: pytest.MonkeyPatch) -> None:
    """Groups hold decisions back for long, which does no harm."""
    patch.setattr(decisions, "DELAY_S", 1.0)


def votes_not_counted(patch: pytest.MonkeyPatch) -> None:
    late_decisions(patch)
    patch.setattr(Contents, "has_voted", lambda *_: False)


HISTORY = (
    "not-linearizable", "stale-read", "lost-write", "phantom", "incompatible-order", "future-read",
    "order-against-real-time", "cycle", "BankKeepsItsMoney", "RingStaysARing",
)  # fmt: skip
BACKUP_ABLATIONS = {
    "writes applied during the write barrier": Ablation(groups_write_at_barrier, BUSY, HISTORY, 20, slow_client),
    "new leader ignores the write barrier": Ablation(
        write_barrier_holds_for_one_term, BUSY, HISTORY, 20, leaders_change_in_write_barriers
    ),
    "backup checkpoint taken after the write barrier": Ablation(copy_of_a_later_state, BUSY, HISTORY, 10),
    "backup takes a migrating shard from its destination": Ablation(half_moved_shard_counts, MOVES, HISTORY, 20),
    "backup aborts all prepared transactions": Ablation(prepared_transactions_aborted, BUSY, HISTORY, 20),
    "a backup doesn't count votes": Ablation(votes_not_counted, LISTS, HISTORY, 20, late_decisions),
    "a cancelled restore is served": Ablation(cancelled_restore_stays, RESTORES, ("RestoreIsWhole",), 10),
    "a restore doesn't subtract the backup's age": Ablation(ttls_resume, RESTORES, ("RestoreKeepsDeadlines",), 10),
    "groups serve before the restore is complete": Ablation(
        groups_open_at_the_first_mark, RESTORES, ("RestoreIsWhole",), 10
    ),
}
