"""What this replica knows about the members of its group: their addresses, replica IDs and latest hellos.

The sources are the peers' own hellos, the membership in the log, and `--peers`. This module does no I/O.
"""

from __future__ import annotations

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.replica.replica import Replica
from raftkv.protocol.messages import Hello
from raftkv.raft.membership import Seat
from raftkv.storage.store import Store


class Directory:
    """Looks up the replicas of the group by member ID."""

    def __init__(self, options: DaemonOptions, store: Store) -> None:
        self._options = options
        self._store = store
        self.replica: Replica | None = None
        """The local replica, whose log has the membership; None until it is a member of its group."""
        self.hellos: dict[int, Hello] = {}
        """The latest hello of each peer that has passed the identity check."""
        self.too_old: dict[int, str] = {}
        """The refusal of each replica ID whose latest hello came from a release that doesn't support the floor."""

    @property
    def own_number(self) -> int:
        """This replica's member ID."""
        return self._store.identity.number

    def holds_number(self, number: int, hello: Hello) -> bool:
        """Whether the sender of `hello` still holds `number`, as far as this replica knows.

        If the entry that admits a store is truncated from the log, the next admitted store gets the same number. A
        replica that already participates was admitted permanently, whatever an uncommitted entry says.
        """
        assert self.replica is not None
        membership, committed = self.replica.raft.membership, self.replica.raft.committed_membership
        if hello.formed:
            return not committed.is_removed(number) and committed.store_of(number) in (None, hello.store_id)
        return hello.store_id in (membership.store_of(number), committed.store_of(number))

    def still_valid(self, hellos: dict[int, Hello]) -> dict[int, Hello]:
        """Return the hellos whose senders still hold their member IDs."""
        return {number: hello for number, hello in hellos.items() if self.holds_number(number, hello)}

    def addresses(self, peer: int) -> tuple[str, ...]:
        """Return a peer's candidate addresses, best first: from its latest hello, from the log, and from `--peers`."""
        hello, seat, hint = self.hellos.get(peer), self._seat(peer), self._options.peers.get(peer)
        found = [hello.address if hello is not None else "", seat.address if seat is not None else "", hint]
        return tuple(dict.fromkeys(address for address in found if address))

    def address_of(self, peer: int) -> str | None:
        """Return the advertised address of a replica, which may be this one; None if it is unknown."""
        if peer == self.own_number:
            return self._options.address
        return next(iter(self.addresses(peer)), None)

    def replica_id_of(self, peer: int) -> int:
        """Return the replica ID of the member with this member ID."""
        seat, hello = self._seat(peer), self.hellos.get(peer)
        if seat is not None:
            return seat.replica_id
        return peer if hello is None else hello.replica

    def _seat(self, peer: int) -> Seat | None:
        if self.replica is None:
            return None
        raft = self.replica.raft
        return raft.membership.seat_of(peer) or raft.committed_membership.seat_of(peer)
