"""Observes the rows that clients can't see: receipts, and the pages of collections."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

import msgpack

from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import Editor, generation_of
from raftkv.machines.collections.pages import Budget
from raftkv.machines.commands.base import Command
from raftkv.machines.rows import KIND_OWNER, KIND_PAGE, KIND_RECEIPT, kind_of, owner_id, unpack_value
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.sim.commands import Requeued
from raftkv.sim.process import ObservedKvMachine, rows_under
from raftkv.storage.engine import Overlay

if TYPE_CHECKING:
    from raftkv.sim.cluster import Cluster


class Storage:
    """Follows the receipts at the first replica that applies each command, and adds to `requeues` by element."""

    def __init__(self, cluster: Cluster, requeues: dict[bytes, list[float]]) -> None:
        self.receipt_changes = 0
        self._cluster = cluster
        self._requeues = requeues
        self._applied: dict[int, tuple[int, int]] = {}
        self._receipts: dict[int, dict[bytes, bytes]] = defaultdict(dict)

    def after_command(self, machine: ObservedKvMachine, view: Overlay, command: Command) -> None:
        if (machine.index, machine.steps) <= self._applied.get(machine.gid, (0, 0)):
            return
        self._applied[machine.gid] = machine.index, machine.steps
        if isinstance(command, Requeued):
            self._note_requeue(machine, command.key, command.undo[-1])
        for number, shard in machine.shards.serving.items():
            present = rows_under(view, shard.prefix + KIND_RECEIPT)
            self.receipt_changes += present != self._receipts[number]
            self._receipts[number] = present

    def _note_requeue(self, machine: KvMachine, key: bytes, element: bytes) -> None:
        """A requeue that the replica doesn't report to its log and metrics excuses no duplicate."""
        for report in machine.receipts.requeued[-1:]:
            if report.key == key and not report.is_dropped:
                self._requeues.setdefault(element, []).append(self._cluster.world.scheduler.now)
                self._cluster.probes.hit(f"requeue after a {'timeout' if report.is_overdue else 'disconnect'}")

    def receipt_left(self) -> str | None:
        """Name a receipt that is still stored. Call this, and `page_left`, only while the cluster is settled."""
        for engine, shard in self._cluster.served_shards():
            for row in rows_under(engine, shard.prefix + KIND_RECEIPT).values():
                return f"NoReceiptRemains: shard {shard.number} has a receipt of {msgpack.unpackb(row)[0]!r}"
        return None

    def page_left(self) -> str | None:
        """Name a page or an owner row that no collection uses."""
        for engine, shard in self._cluster.served_shards():
            pages = rows_under(engine, shard.prefix + KIND_PAGE)
            owners = set(rows_under(engine, shard.prefix + KIND_OWNER))
            unused = set(pages)
            for key, row in rows_under(engine, shard.value_prefix).items():
                if kind_of(row) != op.STRING and generation_of(value := unpack_value(row)[0]):
                    self._cluster.probes.hit("collection with pages")
                    owner = owner_id(key, generation_of(value))
                    owners.discard(owner)
                    unused -= _used_pages(kind_of(row), value, owner, pages)
            if unused or owners:
                return f"NoPageIsOrphaned: shard {shard.number} has {len(unused)} pages and {len(owners)} owner rows"
        return None


def _used_pages(kind: int, value: bytes, owner: bytes, pages: dict[bytes, bytes]) -> set[bytes]:
    """Return the pages that a full read of a list fetches. For other types, return all pages of the generation."""
    if kind != op.LIST:
        return {name for name in pages if name.startswith(owner)}
    used: set[bytes] = set()

    def fetch(number: int, siblings: list[int]) -> bytes:
        used.add(name := owner + number.to_bytes(8))
        return pages[name]

    Editor(kind, value, fetch).apply([op.LIST_RANGE, 0, -1], Budget())
    return used
