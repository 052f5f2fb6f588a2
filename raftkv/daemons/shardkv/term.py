"""The work of a shardkv leader. It is constructed at the election, and dropped when the term ends."""

from __future__ import annotations

from collections import Counter
from functools import partial

from raftkv.daemons.context import Context
from raftkv.daemons.monitoring.histogram import LONG_BOUNDS_S, Histogram
from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.remote.map_follower import MapFollower
from raftkv.daemons.shardkv.disk_reserve import DiskReserve, ReserveState
from raftkv.daemons.shardkv.journals import trim_journals
from raftkv.daemons.shardkv.migration.moves import Moves
from raftkv.daemons.shardkv.migration.outgoing_sizes import OutgoingSizes
from raftkv.daemons.shardkv.migration.pacing import RateLimit
from raftkv.daemons.shardkv.purges import Purges
from raftkv.daemons.shardkv.reaper import reap_orphans
from raftkv.daemons.shardkv.transactions.in_doubt import InDoubtTransactions
from raftkv.daemons.shardkv.write_policy import ShardKvWritePolicy
from raftkv.machines.shardkv.machine import KvMachine


class Totals:
    """What a replica has done in all its terms as the leader."""

    def __init__(self, options: DaemonOptions) -> None:
        self.copies = RateLimit(options.move_bytes_per_s)
        self.migration_durations_s = Histogram(LONG_BOUNDS_S)
        self.requeued: Counter[str] = Counter()
        """How many elements of blocking pops it has requeued or dropped, by cause."""


class LeaderTerm:
    """Follows the shard map, migrates shards, resolves in-doubt transactions and removes dead data."""

    def __init__(
        self, context: Context, machine: KvMachine, reserve: ReserveState, policy: ShardKvWritePolicy, totals: Totals
    ) -> None:
        context = context.for_term()
        self._replica = replica = context.replica
        self._machine = machine
        self._tasks = tasks = context.tasks
        self._follower = MapFollower(context, machine)
        self._in_doubt = InDoubtTransactions(context, machine)
        tasks.start(self._follower.follow(), "map-follower")
        tasks.start(self._in_doubt.watch(), "doubts")
        self.reserve = DiskReserve(context, machine, reserve, policy)
        self.moves = Moves(context, machine, totals.copies, totals.migration_durations_s)
        self.outgoing = OutgoingSizes(replica.name, replica.store, machine.shards, tasks)
        self._purges = Purges(replica, machine)
        self._is_reaping = self._is_trimming = False
        self._trim = partial(trim_journals, machine, replica, context.view)
        self.applied()

    def applied(self) -> None:
        self.moves.applied()
        self.outgoing.applied()
        self._purges.applied()
        if self._machine.shards.paged and not self._is_reaping:
            self._is_reaping = True
            self._tasks.start(reap_orphans(self._machine, self._replica), "reaper")
        if self._machine.shards.journals.retaining and not self._is_trimming:
            self._is_trimming = True
            self._tasks.start(self._trim(), "trimmer")

    def close(self) -> None:
        self._tasks.cancel()
        self.reserve.close()
        self._follower.close()
        self.moves.close()
        self._in_doubt.close()
        self._purges.close()
