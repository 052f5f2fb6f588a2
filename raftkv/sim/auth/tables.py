"""The invariant SameUserTable, checked on the tables in memory after every event-loop iteration.

A table's number determines its contents in all groups. Within a group, the applied index determines the number, whether
the replica got there by its log, a snapshot or a restart.
"""

from __future__ import annotations

from raftkv.machines.users import UserTable
from raftkv.protocol.users import User
from raftkv.raft.invariants import violated
from raftkv.sim.probes import Probes
from raftkv.sim.process import DaemonProcess


def table_of(process: DaemonProcess) -> UserTable | None:
    """Return the user table of a daemon; None unless it runs as a member of its group."""
    daemon = process.daemon
    return daemon.logins.table if process.running and daemon is not None and daemon.replica is not None else None


class TableInvariant:
    def __init__(self, probes: Probes) -> None:
        self._probes = probes
        self._tables: dict[DaemonProcess, tuple[dict[str, User], int, int]] = {}
        """By daemon: the `users` object, which each load replaces, the `revoked_num`, and the incarnation."""
        self._contents: dict[int, tuple[object, ...]] = {}
        self._indexes: dict[tuple[str, int], dict[int, tuple[int, int]]] = {}
        """By group and table number: the lowest and the highest applied index at which a replica had that table."""
        self._seen: dict[DaemonProcess, tuple[int, int]] = {}

    def check(self, process: DaemonProcess) -> None:
        daemon = process.daemon
        if daemon is None or (replica := daemon.replica) is None or replica.snapshots.installing:
            return
        if replica.applier.is_stalled:  # the table has an entry that the applied index doesn't count yet
            return
        table, applied = daemon.logins.table, replica.applied_index
        if self._seen.get(process) == (applied, table.num):
            return
        self._seen[process] = applied, table.num
        self._probe(process, table)
        contents = (table.mode, table.revoked_num, dict(table.users))
        if self._contents.setdefault(table.num, contents) != contents:
            violated("SameUserTable", f"user table {table.num} of {process.host} differs from another replica's")
        indexes = self._indexes.setdefault((process.options.role, process.options.gid), {})
        low, high = indexes.get(table.num, (applied, applied))
        indexes[table.num] = min(low, applied), max(high, applied)
        for num, (low, high) in indexes.items():
            if (num > table.num and low <= applied) or (num < table.num and high >= applied):
                violated(
                    "SameUserTable",
                    f"{process.host} has user table {table.num} at index {applied}; "
                    f"its group had table {num} from index {low} to {high}",
                )

    def _probe(self, process: DaemonProcess, table: UserTable) -> None:
        now = table.users, table.revoked_num, process.incarnation
        users, revoked_num, incarnation = self._tables.get(process, now)
        self._tables[process] = now
        if incarnation != process.incarnation and table.num > 0 and table.revoked_num < revoked_num:
            self._probes.hit("revocation lost by a crash")
        elif incarnation == process.incarnation and users is not table.users and users != table.users:
            self._probes.hit("user table changed by a snapshot")
