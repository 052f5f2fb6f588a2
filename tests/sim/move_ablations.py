"""Safety rules of moving shards, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, cast

import pytest
from msgspec.structs import replace

from raftkv.daemons.replica.replica import Replica
from raftkv.daemons.replica.waiting import Deliver
from raftkv.daemons.shardkv.migration.moves import Moves
from raftkv.daemons.shardkv.migration.pages import Copier, Pass, _Proposed
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import ShardWrite
from raftkv.machines.commands.migration import ExportRelease, ImportChunk, ImportInstall
from raftkv.machines.commands.replicated import AdvanceClusterTime
from raftkv.machines.results import OK, Result
from raftkv.machines.rows import KIND_SESSION, export_key, meta_key, prefix_end
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shard_states import ShardEvent, ShardState, next_state
from raftkv.machines.shardkv.keys.reads import Reads
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.shardkv.migration import exports
from raftkv.machines.shardkv.migration.exports import Exports
from raftkv.machines.shardkv.migration.imports import Imports, _write
from raftkv.machines.shardkv.shards import Shard, Shards
from raftkv.protocol.errors import Busy, RaftKVError
from raftkv.protocol.replies.migration import ShardPage
from raftkv.protocol.requests.migration import ShardFreeze, ShardRelease, ShardRequest
from raftkv.sim.scenario import Scenario
from raftkv.storage.engine import Overlay
from tests.sim.ablations import NOT_LINEARIZABLE, Ablation, scenario

# ---- what moves


def sessions_not_moved(patch: pytest.MonkeyPatch) -> None:
    """Neither a page of the copy nor one of the changes has a session's row."""
    pull, changes = Exports.pull, Exports.changes

    def without(rows: list[Any]) -> list[Any]:
        return [row for row in rows if row[0][:1] != KIND_SESSION]

    def pull_without(self: Exports, *args: Any) -> Any:
        rows, cursor = pull(self, *args)
        return without(rows), cursor

    def changes_without(self: Exports, *args: Any) -> Any:
        rows, cursor = changes(self, *args)
        return without(rows), cursor

    patch.setattr(Exports, "pull", pull_without)
    patch.setattr(Exports, "changes", changes_without)


def revision_counter_not_moved(patch: pytest.MonkeyPatch) -> None:
    """The new owner counts from nought; what was copied keeps the versions that it had."""
    install = Imports.install

    def install_without(self: Imports, view: Any, command: ImportInstall) -> Result:
        return install(self, view, replace(command, revision=0))

    patch.setattr(Imports, "install", install_without)


def delta_without_deletes(patch: pytest.MonkeyPatch) -> None:
    """The changes are the rows that were written; those that went are passed over."""
    changes = Exports.changes

    def rows_that_are(self: Exports, *args: Any) -> Any:
        rows, cursor = changes(self, *args)
        return [row for row in rows if row[1] is not None], cursor

    patch.setattr(Exports, "changes", rows_that_are)


def delta_from_a_later_base(patch: pytest.MonkeyPatch) -> None:
    """The next pass begins where the last page of this one was read, not where the first one was."""
    pages_of_one_row(patch)
    chunk = Imports.chunk

    def chunk_forgetting(self: Imports, view: Any, page: ImportChunk) -> Result:
        known = self.progress.get(page.shard)
        if known is not None:
            self.progress[page.shard] = known._replace(next_since=0)
        result = chunk(self, view, page)
        if known is not None and not result[1]:
            self.progress[page.shard] = known
        return result

    patch.setattr(Imports, "chunk", chunk_forgetting)


def small_pages(patch: pytest.MonkeyPatch) -> None:
    """The copy of a shard of a few rows takes several pages, as that of a large one does."""
    patch.setattr(exports, "PAGE_ROWS_MAX", 3)


def pages_of_one_row(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(exports, "PAGE_ROWS_MAX", 1)


def touched_keys_not_noted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Exports, "note_changes", lambda self, view, index: None)


# ---- the window of pages in flight


def pages_lost(patch: pytest.MonkeyPatch) -> None:
    """Some pages are refused before the log, as by a full queue, while those behind them are logged."""
    small_pages(patch)
    submit = Replica.submit

    def lossy(self: Replica, raw: bytes, deliver: Deliver, token: Any, decoded: Command | None = None) -> None:
        if _is_unlucky(self, raw):
            deliver(token, Busy("the page is lost"))
        else:
            submit(self, raw, deliver, token, decoded)

    patch.setattr(Replica, "submit", lossy)


def pages_reordered(patch: pytest.MonkeyPatch) -> None:
    """Some pages are overtaken by those behind them."""
    pages_of_one_row(patch)
    submit = Replica.submit

    def late(self: Replica, raw: bytes, deliver: Any, token: Any, decoded: Command | None = None) -> None:
        if _is_unlucky(self, raw):
            asyncio.get_running_loop().call_later(0.02, submit, self, raw, deliver, token, decoded)
        else:
            submit(self, raw, deliver, token, decoded)

    patch.setattr(Replica, "submit", late)


def _is_unlucky(replica: Replica, raw: bytes) -> bool:
    command = replica.machine.codec.decode(raw)
    return isinstance(command, ImportChunk) and (replica.now_ms() + command.chunk) % 5 == 0


def _page_numbers_ignored(patch: pytest.MonkeyPatch) -> None:
    chunk = Imports.chunk

    def any_chunk(self: Imports, view: Any, page: ImportChunk) -> Result:
        known = self.progress.get(page.shard)
        return chunk(
            self, view, page if known is None or known.handoff_requested else replace(page, chunk=known.chunks)
        )

    patch.setattr(Imports, "chunk", any_chunk)


def lost_page_not_noticed(patch: pytest.MonkeyPatch) -> None:
    pages_lost(patch)
    _page_numbers_ignored(patch)


def reordered_page_accepted(patch: pytest.MonkeyPatch) -> None:
    """The install, too, may overtake a page of the final pass."""
    pages_reordered(patch)
    _page_numbers_ignored(patch)
    install = Imports.install

    def any_install(self: Imports, view: Any, command: ImportInstall) -> Result:
        known = self.progress.get(command.shard)
        return install(self, view, replace(command, chunk=known.chunks) if known else command)

    patch.setattr(Imports, "install", any_install)


def window_not_drained(patch: pytest.MonkeyPatch) -> None:
    """A pass resumes from the applied cursor while its earlier pages are still in flight."""
    small_pages(patch)

    async def hardly_wait(self: _Proposed) -> None:
        await asyncio.sleep(0.001)
        self.is_broken |= bool(self.results)

    patch.setattr(_Proposed, "drain", hardly_wait)


# ---- who serves


def old_owner_serves_on(patch: pytest.MonkeyPatch) -> None:
    """Until it is released the source reads and writes a shard that it has frozen: before the log, and at apply."""
    served_while_frozen(patch)
    execute, scan = KvMachine._answer, Reads.scan

    def execute_any(self: KvMachine, view: Any, command: Command) -> Result:
        with _served(self.shards, cast(ShardWrite, command).shard, ShardState.EXPORTING):
            return execute(self, view, command)

    def scan_any(self: Reads, engine: Any, shard: int, *args: Any, **options: Any) -> Any:
        with _served(self._shards, shard, ShardState.EXPORTING):
            return scan(self, engine, shard, *args, **options)

    patch.setattr(KvMachine, "_answer", execute_any)
    patch.setattr(Reads, "scan", scan_any)


def served_while_frozen(patch: pytest.MonkeyPatch) -> None:
    """The source answers reads until it is released; writes are still refused at apply."""
    serves = KvMachine.serves

    def serves_frozen(self: KvMachine, shard: int) -> bool:
        with _served(self.shards, shard, ShardState.EXPORTING):
            return serves(self, shard)

    patch.setattr(KvMachine, "serves", serves_frozen)
    _read_in_state(patch, ShardState.EXPORTING)


def read_while_imported(patch: pytest.MonkeyPatch) -> None:
    """The new owner answers reads from what it has copied so far."""
    _read_in_state(patch, ShardState.IMPORTING)


def _read_in_state(patch: pytest.MonkeyPatch, state: ShardState) -> None:
    readable = Reads._readable

    def readable_in_state(self: Reads, number: int, *args: Any) -> Shard:
        with _served(self._shards, number, state):
            return readable(self, number, *args)

    patch.setattr(Reads, "_readable", readable_in_state)


@contextmanager
def _served(shards: Shards, number: int, state: ShardState) -> Iterator[None]:
    """Meanwhile the shard counts as served, if it is here in that state."""
    shard = shards.here.get(number)
    if shard is None or shard.state is not state:
        yield
        return
    shards.serving[number] = shard
    try:
        yield
    finally:
        del shards.serving[number]


def installed_without_a_freeze(patch: pytest.MonkeyPatch) -> None:
    """The importer doesn't ask, and the source gives its counters all the same."""
    ask = Moves._ask

    async def ask_but_for_ask(self: Moves, gid: int, body: ShardRequest) -> Any:
        return [0] if type(body) is ShardFreeze else await ask(self, gid, body)

    def counters(self: Exports, number: int) -> list[Any]:
        shard = self._shards.here[number]
        return [shard.revision, shard.last_delete_revision, shard.min_timestamp_ms]

    patch.setattr(Moves, "_ask", ask_but_for_ask)
    patch.setattr(Exports, "counters", counters)


def served_by_the_configuration_alone(patch: pytest.MonkeyPatch) -> None:
    """The new owner serves at once, with whatever it has."""
    take = Shards.apply_config

    def take_and_serve(self: Shards, view: Any, config: ShardMap, *rest: Any, **options: Any) -> list[int]:
        take(self, view, config, *rest, **options)
        return [number for number in config.shards_of(self.gid) if number not in self.here]

    patch.setattr(Shards, "apply_config", take_and_serve)


# ---- what happens twice, early or late


def installs_logged_twice(patch: pytest.MonkeyPatch) -> None:
    """Each install is logged again a little later. Elections cause that too rarely to test it."""
    submit = Replica.submit

    def twice(self: Replica, raw: bytes, deliver: Any, token: Any, decoded: Command | None = None) -> None:
        submit(self, raw, deliver, token, decoded)
        if isinstance(self.machine.codec.decode(raw), ImportInstall):
            asyncio.get_running_loop().call_later(0.2, submit, self, raw, lambda *_: None, None)

    patch.setattr(Replica, "submit", twice)


def install_not_idempotent(patch: pytest.MonkeyPatch) -> None:
    """An install that is logged twice is carried out twice: the progress that the first one has ended and the number
    of its chunk, which both make it stale, aren't looked at; that the shard is here by this very attempt is enough.
    """
    installs_logged_twice(patch)
    install = KvMachine._install

    def install_again(self: KvMachine, view: Any, command: ImportInstall) -> Result:
        result = install(self, view, command)
        shard = self._serving.get(command.shard)
        if result[1] or shard is None or shard.incarnation != (command.config_num, command.attempt):
            return result
        _write(view, shard, command.rows)
        shard.revision, shard.last_delete_revision = command.revision, command.last_delete_revision
        shard.min_timestamp_ms = command.min_timestamp_ms
        self.shards.mark_dirty(shard)
        _forget_cached_sessions(self)
        return [OK, True]

    patch.setattr(KvMachine, "_install", install_again)


def release_before_the_install_is_durable(patch: pytest.MonkeyPatch) -> None:
    """The source is told to release the shard as soon as the install is on its way to this group's log."""
    propose = Copier._propose

    async def propose_and_release(
        self: Copier, todo: Pass, move: Any, number: int, page: ShardPage, proposed: Any
    ) -> None:
        await propose(self, todo, move, number, page, proposed)
        if todo.progress.handoff_requested and page.cursor is None:
            body = ShardRelease(todo.shard, self._gid, todo.incarnation.config_num)
            with suppress(RaftKVError):  # it is released in the end, as always
                await self._ask(todo.progress.source_gid, body)

    patch.setattr(Copier, "_propose", propose_and_release)


def late_release_obeyed(patch: pytest.MonkeyPatch) -> None:
    """A release takes away the shard that is here, whichever group and configuration it was frozen for: also one that
    has come back, and is served again. The table of states would refuse that too; so it goes as if given up."""
    release = Exports.release

    def release_any(self: Exports, view: Overlay, command: ExportRelease) -> Result:
        number = command.shard
        shard = self._shards.here.get(number)
        if shard is None or shard.state is ShardState.IMPORTING:
            return release(self, view, command)
        if self.change_lists.pop(number, None) is not None:
            del self._by_prefix[shard.prefix]
            view.delete(export_key(number))
        served = shard.state is ShardState.SERVING
        self._shards.leave(view, shard, ShardEvent.GIVEN_UP if served else ShardEvent.RELEASED)
        return [OK, True]

    patch.setattr(Exports, "release", release_any)


TO_DELETE = b"gd"
"""Prefix of rows that only `deleted_later` has: the prefix of a shard that has left, to be deleted yet."""
DELETED_AFTER_S = 0.3
SHARD_BYTES = 3
"""Of a prefix: what stands before the incarnation."""


def deleted_later(patch: pytest.MonkeyPatch, *, prefix_bytes: int | None = None) -> None:
    """The rows of a shard that leaves go by a later entry, which the leader proposes in the background.

    Not a rule: as it is, they go in the entry with which the shard leaves, when no other incarnation can be here. In a
    program that deletes later the incarnation is what makes it safe, and this one is built so that it could."""
    advance, applied = KvMachine._advance_cluster_time, Moves.applied
    deleting: set[Moves] = set()

    def leave(self: Shards, view: Overlay, shard: Shard, event: ShardEvent) -> None:
        assert next_state(shard.state, event) is ShardState.ABSENT
        self.serving.pop(shard.number, None)
        view.delete(meta_key(shard.number))
        view.put(TO_DELETE + shard.prefix, b"")
        self._dirty.pop(shard.number, None)
        del self.here[shard.number]
        self.changes += 1

    def advance_and_delete(self: KvMachine, view: Overlay, command: AdvanceClusterTime) -> Result:
        for key in [key for key, _ in view.scan(TO_DELETE, prefix_end(TO_DELETE))]:
            prefix = key[len(TO_DELETE) :][:prefix_bytes]
            view.delete_range(prefix, prefix_end(prefix))
            view.delete(key)
            _forget_cached_sessions(self)
        return advance(self, view, command)

    def applied_and_deletes(self: Moves) -> None:
        applied(self)
        engine = self._store.engine
        is_due = next(engine.scan(TO_DELETE, prefix_end(TO_DELETE)), None) is not None
        if is_due and self not in deleting:
            deleting.add(self)
            self._tasks.start(delete(self), "delete")

    async def delete(self: Moves) -> None:
        try:
            await asyncio.sleep(DELETED_AFTER_S)
            await self._propose(AdvanceClusterTime(0))
        except RaftKVError:
            pass
        finally:
            deleting.discard(self)

    patch.setattr(Shards, "leave", leave)
    patch.setattr(KvMachine, "_advance_cluster_time", advance_and_delete)
    patch.setattr(Moves, "applied", applied_and_deletes)


def range_delete_without_incarnation(patch: pytest.MonkeyPatch) -> None:
    """What is deleted late is all of the shard, whichever incarnation of it is here by then."""
    deleted_later(patch, prefix_bytes=SHARD_BYTES)


def _forget_cached_sessions(machine: KvMachine) -> None:
    """The rows were changed behind the cache's back."""
    assert not machine._sessions._changed
    machine._sessions._young.clear()
    machine._sessions._old.clear()


MAP = {"join": 6.0, "leave": 4.0, "move": 12.0}
DELETING = {"get": 40, "put": 20, "append": 20, "delete": 20, "cas": 10, "put_if": 10}


def moving(name: str, faults: dict[str, float], *, shards: int = 6, **settings: Any) -> Scenario:
    settings = {"nemesis": {"every_s": [0.3, 0.9]}, **settings}
    return scenario(name, MAP | faults, cluster={"groups": 3, "shards": shards}, **settings)


MOVES = moving("moves", {})
DEPOSED = moving("moves and new leaders", {"transfer": 8, "kill_leader": 6, "isolate_leader": 4, "pause": 4})
HANDOVER = moving(
    "leaders die at handovers",
    {"kill_at_handover": 3, "move": 20, "join": 1, "leave": 0.5},
    shards=3,
    workload={"clients": 8, "workers": 6, "keys": 48, "think_s": 0.1},
    network={"latency_ms": [3, 8]},
    nemesis={"every_s": [0.2, 0.4], "at_once": 6},
)
SLOW = moving(
    "moves and slow disks",
    {"slow_disk": 24},
    workload={"clients": 8, "follower_reads": 0.0},
    nemesis={"every_s": [0.2, 0.4], "at_once": 8},
)
BUSY = moving(
    "moves of busy shards",
    {"move": 40},
    shards=2,
    virtual_seconds=10,
    workload={"clients": 4, "workers": 3, "keys": 16, "think_s": 0.05},
    network={"latency_ms": [3, 8]},
)
LATE = moving("moves and late releases", {"late_release": 6})

MOVE_ABLATIONS: dict[str, Ablation] = {
    "sessions not migrated": Ablation(
        sessions_not_moved, moving("moves and lost answers", {"reset": 10, "clog": 3}), NOT_LINEARIZABLE
    ),
    "revision counter not migrated": Ablation(
        revision_counter_not_moved, MOVES, ("RevisionNeverFalls", *NOT_LINEARIZABLE)
    ),
    "source group keeps serving after the handoff": Ablation(old_owner_serves_on, MOVES, NOT_LINEARIZABLE),
    "delta without deletes": Ablation(
        delta_without_deletes, moving("moves and deletes", {}, workload={"mix": DELETING}), NOT_LINEARIZABLE
    ),
    "delta from a later base": Ablation(delta_from_a_later_base, BUSY, NOT_LINEARIZABLE, beside=pages_of_one_row),
    "lost page in the window": Ablation(lost_page_not_noticed, MOVES, NOT_LINEARIZABLE, beside=pages_lost),
    "reordered page in the window": Ablation(reordered_page_accepted, BUSY, NOT_LINEARIZABLE, beside=pages_reordered),
    "pass resumed while pages are in flight": Ablation(window_not_drained, SLOW, NOT_LINEARIZABLE, beside=small_pages),
    "install not idempotent": Ablation(
        install_not_idempotent, HANDOVER, ("RevisionNeverFalls", *NOT_LINEARIZABLE), beside=installs_logged_twice
    ),
    "release before the install is durable": Ablation(
        release_before_the_install_is_durable, DEPOSED, ("NoShardIsLost",)
    ),
    "stale release request executed": Ablation(late_release_obeyed, LATE, ("NoShardIsLost",)),
    "range delete without incarnation": Ablation(
        range_delete_without_incarnation, MOVES, NOT_LINEARIZABLE, beside=deleted_later
    ),
    "a frozen shard is read": Ablation(served_while_frozen, SLOW, NOT_LINEARIZABLE),
    "a shard is read while it is imported": Ablation(read_while_imported, MOVES, NOT_LINEARIZABLE),
    "a shard is installed though its source has not frozen it": Ablation(
        installed_without_a_freeze, MOVES, ("OneGroupServesAShard",)
    ),
    "changes during a copy not recorded": Ablation(touched_keys_not_noted, MOVES, NOT_LINEARIZABLE),
    "destination group serves before the data arrives": Ablation(
        served_by_the_configuration_alone, MOVES, ("OneGroupServesAShard",)
    ),
}
