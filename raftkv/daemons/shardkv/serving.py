"""The checks that the request handlers share: this replica leads, and the shard is served."""

from __future__ import annotations

from raftkv.daemons.replica.replica import Replica
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.protocol.errors import Busy, RaftKVError, WrongGroup
from raftkv.protocol.replies.restores import CLOSED


class Serving:
    """Gives a handler the replica, or the error with which to refuse the request."""

    def __init__(self, replica: Replica, machine: KvMachine) -> None:
        self.replica = replica
        self._machine = machine

    def require_leader(self) -> Replica:
        replica = self.replica
        if not replica.is_leader:
            raise replica.not_leader()
        return replica

    def not_served(self, shard: int) -> RaftKVError:
        """Return the error for a shard that this group doesn't serve."""
        return self.redirect(self._machine.placement.wrong_group(shard))

    def redirect(self, refusal: WrongGroup) -> RaftKVError:
        """Return `refusal`, or Busy during a restore, when no other group serves the shard either."""
        return Busy(CLOSED) if self._machine.restores.closed_for else refusal
