"""Rules by which job queues lose and repeat nothing, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any, ParamSpec

import msgpack
import pytest

from raftkv.backup.at_rest import ShardAtRest
from raftkv.client.collections import Collections
from raftkv.machines.collections.editor import Editor
from raftkv.machines.collections.operations import ACKNOWLEDGE, REQUEUE, decode_operations
from raftkv.machines.commands.keys import Operate
from raftkv.machines.rows import KIND_PAGE, KIND_RECEIPT
from raftkv.machines.shardkv.keys import keyspace
from raftkv.machines.shardkv.keys.collection_rows import CollectionRows
from raftkv.machines.shardkv.keys.collection_writes import CollectionWrites
from raftkv.machines.shardkv.keys.receipts import Receipts
from raftkv.machines.shardkv.migration.exports import Exports, Page
from raftkv.machines.shardkv.transactions.locks import ShardLocks
from raftkv.node import forwarding
from raftkv.node.forwarding import ForwardedClient
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.protocol.parts import Write
from raftkv.redis.blocking import BlockingCommands
from raftkv.redis.commands.collections import pops
from raftkv.redis.execution.operations import OperationStore
from raftkv.redis.session.state import Session
from raftkv.redis.tunnel import Tunnel
from raftkv.sim.queues import users
from raftkv.sim.scenario import BackupPlan, FollowerPlan, Scenario, load
from tests.sim.ablations import Ablation

P = ParamSpec("P")
_WHOLE = replace(load("queues"), follower=FollowerPlan())


def short(name: str, seconds: float, mix: dict[str, float], faults: dict[str, float], think_s: float) -> Scenario:
    """Return a few seconds of the scenario, with only these actions and faults."""
    return replace(
        _WHOLE,
        name=f"queues: {name}",
        virtual_seconds=seconds,
        operations_min=0,
        faults_min=0,
        liveness_seconds=25,
        queues=replace(_WHOLE.queues, mix=mix, think_s=(think_s, think_s), timeout_s=(5, 5)),
        nemesis=replace(_WHOLE.nemesis, faults=faults, start_s=(1.5, 1.5), every_s=(0.3, 0.3)),
    )


ABANDONED = short("abandoned pops", 3, {"push": 1, "abandoned_pop": 1}, {}, 0.1)
CONTENDED = short("contended", 3, {"push": 2, "blocking_pop": 1, "pop": 1, "transaction": 2}, {}, 0.04)
REQUEUED = short("requeues", 3, {"push": 3, "abandoned_pop": 4, "transaction": 3}, {}, 0.03)
COUNTERS = short("counters", 3, {"increment": 1}, {}, 0.1)
IDLE = short("idle", 6, {"push": 1}, {}, 1.0)
PAGES = short("pages", 4, {"push": 4, "discard": 1}, {"move": 1}, 0.2)
BACKLOGS = replace(
    short("backlogs", 2.5, {"trim": 1}, {"move": 1}, 1.0), watch=load("everything").watch, liveness_seconds=15
)
WATCHES = short("WATCH", 2.5, {"watch": 1}, {}, 0.2)
BACKED_UP = replace(CONTENDED, name="queues: backups", backups=BackupPlan(every_s=(0.3, 0.3)))
WATCHED = replace(ABANDONED, name="queues: watched", watch=load("everything").watch)


def on_nodes(action: str, *faults: str) -> Scenario:
    """Return `queues-nodes` with only pushes, this action and these faults."""
    whole = load("queues-nodes")
    return replace(
        whole,
        name=f"queues-nodes: {', '.join((action, *faults))}",
        virtual_seconds=20,
        faults_min=0,
        queues=replace(whole.queues, mix={"push": 1, action: 1}),
        nemesis=replace(whole.nemesis, at_once=2, faults=dict.fromkeys(faults, 1)),
    )


def no_receipt(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Receipts, "issue", lambda *_: None)


def never_acknowledged(patch: pytest.MonkeyPatch) -> None:
    settle = BlockingCommands._settle

    async def only_requeue(self: BlockingCommands, command: Any, key: bytes, operation: list[Any]) -> None:
        if operation[0] == REQUEUE:
            await settle(self, command, key, operation)

    patch.setattr(BlockingCommands, "_settle", only_requeue)


def always_acknowledged(patch: pytest.MonkeyPatch) -> None:
    settle = BlockingCommands._settle
    patch.setattr(
        BlockingCommands, "_settle", lambda self, command, key, old: settle(self, command, key, [ACKNOWLEDGE, old[1]])
    )


def digest_not_compared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CollectionWrites, "is_as_expected", lambda *_: True)


def local_outcomes_unknown(patch: pytest.MonkeyPatch) -> None:
    """A leader doesn't learn the outcome of its own OPERATE, as if it had been deposed just before the commit."""
    logged = OperationStore._logged
    patch.setattr(OperationStore, "_logged", lambda self, token, _: logged(self, token, OutcomeUnknown("this write")))


def new_seq_on_retry(patch: pytest.MonkeyPatch) -> None:
    async def send_anew(self: Collections, command: Operate) -> bytes:
        return msgpack.packb(await self.operate(command.key, decode_operations(command.operations)))

    local_outcomes_unknown(patch)
    patch.setattr(Collections, "retry", send_anew)


def pages_not_migrated(patch: pytest.MonkeyPatch) -> None:
    def without_pages(export: Callable[P, Page]) -> Callable[P, Page]:
        def without(*args: P.args, **kwargs: P.kwargs) -> Page:
            rows, cursor = export(*args, **kwargs)
            return [row for row in rows if row[0][:1] != KIND_PAGE], cursor

        return without

    patch.setattr(Exports, "pull", without_pages(Exports.pull))
    patch.setattr(Exports, "changes", without_pages(Exports.changes))


def all_are_orphans(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CollectionRows, "_is_orphan", lambda *_: True)


def none_is_an_orphan(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CollectionRows, "_is_orphan", lambda *_: False)


def rebuild_keeps_the_generation(patch: pytest.MonkeyPatch) -> None:
    apply = Editor.apply

    def in_the_same_generation(self: Editor, *args: Any) -> Any:
        generation, reply = self.generation, apply(self, *args)
        if self._pages.is_rebuilt and self.count:
            self.generation = generation
        return reply

    patch.setattr(Editor, "apply", in_the_same_generation)


def rebuild_replaces_the_key(patch: pytest.MonkeyPatch) -> None:
    apply = Editor.apply

    def as_a_new_key(self: Editor, *args: Any) -> Any:
        reply = apply(self, *args)
        self.is_replaced |= self._pages.is_rebuilt
        return reply

    patch.setattr(Editor, "apply", as_a_new_key)


def no_delete_marks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(keyspace, "mark_deleted", lambda *_: None)


def deletes_leave_no_trace(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(keyspace, "last_deleted_version", lambda *_: 0)


def many_requeues(patch: pytest.MonkeyPatch) -> None:
    """All users share one list, whose receipts are never settled and are soon overdue."""
    store, settle = Receipts._store, BlockingCommands._settle

    def store_briefly(self: Receipts, view: Any, shard: Any, suffix: bytes, row: bytes, lifetime_ms: int) -> None:
        is_brief = suffix.startswith(KIND_RECEIPT) and msgpack.unpackb(row)[0] == b"l-0"
        store(self, view, shard, suffix, row, 100 if is_brief else lifetime_ms)

    async def settle_others(self: BlockingCommands, command: Any, key: bytes, operation: list[Any]) -> None:
        if key != b"l-0":
            await settle(self, command, key, operation)

    patch.setattr(users, "BUSY_QUEUES", (b"l-0",))
    patch.setattr(users, "FAMILIES", ((b"l-0",),))
    patch.setattr(Receipts, "_store", store_briefly)
    patch.setattr(BlockingCommands, "_settle", settle_others)


def requeue_ignores_locks(patch: pytest.MonkeyPatch) -> None:
    """A requeue changes the head of a list between a transaction's vote and its commit."""
    rows_due = Receipts._rows_due

    def despite_locks(self: Receipts, view: Any, shard: Any, suffixes: list[bytes]) -> None:
        with pytest.MonkeyPatch.context() as meanwhile:
            meanwhile.setattr(ShardLocks, "of_write", lambda *_: None)
            rows_due(self, view, shard, suffixes)

    many_requeues(patch)
    patch.setattr(Receipts, "_rows_due", despite_locks)


def poll_not_renewed(patch: pytest.MonkeyPatch) -> None:
    """After its first long poll has ended without an element, the gateway doesn't send another."""
    wait = Collections.wait

    async def once(self: Collections, key: bytes, version: int, wait_s: float) -> Any:
        try:
            if (change := await wait(self, key, version, wait_s)).version:
                return change
        except RaftKVError:
            pass
        return await asyncio.get_running_loop().create_future()

    patch.setattr(Collections, "wait", once)


def keys_in_any_order(patch: pytest.MonkeyPatch) -> None:
    pop_first = pops._pop_first
    patch.setattr(pops, "_pop_first", lambda kind, flags, keys, *rest: pop_first(kind, flags, keys[::-1], *rest))


def backup_drops_commits(patch: pytest.MonkeyPatch) -> None:
    """Of a committed transaction that a shard has only prepared, a backup lacks the writes to queues."""
    settle = ShardAtRest._settle

    def without_queues(self: ShardAtRest, commits: list[list[Write]]) -> None:
        settle(self, [[write for write in writes if write[0] not in users.QUEUES] for writes in commits])

    patch.setattr(ShardAtRest, "_settle", without_queues)


def emptying_not_reported(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        keyspace.Keyspace, "remove_collection", lambda self, view, shard, key, _: self.remove(view, shard, key)
    )


def forwarder_confirms_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(forwarding, "CONFIRM_S", 0.01)


def forwarder_ignores_silence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ForwardedClient, "_confirm_later", lambda self: None)


def forwarders_close_confirms(patch: pytest.MonkeyPatch) -> None:
    close = ForwardedClient.close

    def confirm_and_close(self: ForwardedClient) -> None:
        self._send(self._sent_bytes)
        close(self)

    patch.setattr(ForwardedClient, "close", confirm_and_close)


def forwarder_ignores_disconnect(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ForwardedClient, "connection_lost", lambda self, error: self.close())


def gateways_close_confirms(patch: pytest.MonkeyPatch) -> None:
    confirm = Session.confirm
    patch.setattr(Session, "confirm", lambda self, is_delivered=True: confirm(self))


def quit_closes_the_tunnel(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Tunnel, "close_when_confirmed", lambda self: self._transport.close())


INTERRUPTED = ("InterruptedPopsReturn",)
REPEATED = ("ReceiptsAreAcknowledged",)
LOST = ("NoElementIsLost",)
WRONG_ELEMENT = ("NoElementIsLost", "NoDuplicateElement", "NoPhantomElement")
DAMAGED = ("OnlyRetryableErrors",)

QUEUE_ABLATIONS = {
    "blocking pop leaves no receipt": Ablation(no_receipt, ABANDONED, LOST),
    "receipt never acknowledged": Ablation(never_acknowledged, IDLE, REPEATED),
    "forwarder confirms at once, and is killed": Ablation(
        forwarder_confirms_at_once, on_nodes("slow_pop", "kill_forwarder"), INTERRUPTED
    ),
    "forwarder confirms at once, and loses power": Ablation(
        forwarder_confirms_at_once, on_nodes("slow_pop", "power_off_forwarder"), INTERRUPTED
    ),
    "forwarder's own close confirms": Ablation(
        forwarders_close_confirms, on_nodes("slow_pop", "stop_forwarder"), INTERRUPTED
    ),
    "gateway's own close confirms": Ablation(
        gateways_close_confirms, on_nodes("slow_pop", "stop_gateway"), INTERRUPTED
    ),
    "forwarded client's silence doesn't confirm": Ablation(forwarder_ignores_silence, on_nodes("slow_pop"), REPEATED),
    "forwarded client's reset doesn't confirm": Ablation(forwarder_ignores_disconnect, on_nodes("last_pop"), REPEATED),
    "forwarded QUIT doesn't await the confirmation": Ablation(quit_closes_the_tunnel, on_nodes("last_pop"), REPEATED),
    "receipt acknowledged after a disconnect": Ablation(always_acknowledged, ABANDONED, LOST),
    "digest of a transaction's replies not compared": Ablation(digest_not_compared, CONTENDED, WRONG_ELEMENT),
    "OPERATE retried with a new sequence number": Ablation(
        new_seq_on_retry, COUNTERS, ("IncrementsApplyOnce", *LOST), beside=local_outcomes_unknown
    ),
    "pages not migrated": Ablation(pages_not_migrated, PAGES, DAMAGED),
    "REAP without its orphan check": Ablation(all_are_orphans, PAGES, DAMAGED),
    "orphaned pages not reaped": Ablation(none_is_an_orphan, PAGES, ("NoPageIsOrphaned",)),
    "rebuilt collection keeps its generation": Ablation(rebuild_keeps_the_generation, BACKLOGS, ("NoPageIsOrphaned",)),
    "rebuilt collection loses its TTL": Ablation(rebuild_replaces_the_key, BACKLOGS, ("TrimKeepsTheRest",)),
    "no delete marks": Ablation(no_delete_marks, WATCHES, ("WatchIsExact",)),
    "WATCH misses a key that was created and deleted": Ablation(deletes_leave_no_trace, WATCHES, ("WatchIsExact",)),
    "requeue ignores locks": Ablation(requeue_ignores_locks, REQUEUED, WRONG_ELEMENT, beside=many_requeues),
    "long poll of a blocked client not renewed": Ablation(poll_not_renewed, IDLE, ("BlockedClientsAreServed",)),
    "blocking pop ignores the order of its keys": Ablation(keys_in_any_order, CONTENDED, ("NilIsJustified",)),
    "backup omits prepared writes to collections": Ablation(backup_drops_commits, BACKED_UP, ("BackupIsASnapshot",)),
    "watch omits the pop that empties a collection": Ablation(emptying_not_reported, WATCHED, ("WatchIsComplete",)),
}
