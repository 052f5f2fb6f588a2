"""The transaction commands of a shard group. `shardkv/transactions/participants.py` executes and explains them.

`coordinator` is the gid of the coordinator group that sends a command, and `term` the term of its leader. A command
that has only a `txid` needs no permission on a key, because other users' transaction IDs are secret.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta
from msgspec.structs import astuple

from raftkv.machines.commands.base import Command
from raftkv.protocol.fields import Gid, Id, Need, Number, Positive, ShardNumber, Shards
from raftkv.protocol.limits import SHARDS_MAX
from raftkv.protocol.part_lists import parts_to_wire
from raftkv.protocol.parts import Parts, needs_of
from raftkv.protocol.users import NODE, USER, WRITE


class TxnCommand(Command):
    """A command that is sent in a TXN request."""


class TxnStep(TxnCommand):
    """A command for one transaction (`machines/txids.py`)."""

    txid: Id


class _WithParts(TxnStep):
    """Its last field is `parts`. A base class can't declare that, because its fields come first."""

    encode = Command._encode_array

    def to_array(self) -> list[object]:
        *fields, parts = astuple(self)
        return [self.__struct_config__.tag, *fields, parts_to_wire(parts)]

    def needs(self) -> Iterable[Need]:
        assert isinstance(self, WithParts)
        return needs_of(self.parts)


class TxnCommit(_WithParts, tag=48):
    """Commit a transaction whose shards are all in this group."""

    permission = USER
    needs_grant = True

    parts: Parts


class TxnPrepare(_WithParts, tag=49):
    """Vote on a transaction that the coordinators' log decides. A yes locks its keys."""

    coordinator: Gid
    term: Positive
    parts: Parts


class TxnVote(_WithParts, tag=57):
    """Vote on a transaction that is committed once all `voters`, its shards in all groups, have voted yes."""

    since = 2

    coordinator: Gid
    term: Positive
    voters: Shards
    parts: Parts


class TxnDecide(TxnStep, tag=50):
    """Commit or abort a transaction in these shards. A client sends an abort to release its explicit locks."""

    permission = USER
    needs_grant = True

    commit: bool
    shards: Shards

    def needs(self) -> Iterable[Need]:
        """Only coordinators may commit. An abort has no effect on a vote."""
        return [(NODE, b"")] if self.commit else ()


class TxnResolve(TxnCommand, tag=51):
    """Fence the coordinators' earlier leaders, and list the transactions that they have prepared."""

    coordinator: Gid
    term: Positive


class TxnLock(TxnStep, tag=52):
    """Take explicit locks. `age` is when the transaction, or an earlier attempt, first requested one, as a txid.

    A transaction's locks in a shard have one deadline, so a new lock renews the earlier ones.
    """

    permission = USER

    age: Id
    shard: ShardNumber
    keys: Annotated[list[bytes], Meta(min_length=1)]

    def needs(self) -> Iterable[Need]:
        return [(WRITE, key) for key in self.keys]


class TxnHeartbeat(TxnStep, tag=53):
    """Extend a transaction's explicit locks."""

    label = "txn_beat"
    permission = USER
    needs_grant = True

    shards: Shards


class TxnProbe(TxnStep, tag=58):
    """Make the votes of these shards final: seal a yes that another leader requested, and otherwise abort."""

    since = 2

    coordinator: Gid
    term: Positive
    shards: Shards


class TxnAbort(TxnStep, tag=59):
    """Abort a transaction of which some shard has a tombstone, even if these shards have voted yes."""

    since = 2

    shards: Shards


class TxnSweep(TxnCommand, tag=60):
    """Advance the safe point, drop old outcomes, and report how far each of `shards` lets the safe point advance.

    No shard holds, or will hold, a vote for a txid that is older than the cluster time `safe_ms`.
    """

    since = 2

    safe_ms: Number
    shards: Annotated[list[ShardNumber], Meta(max_length=SHARDS_MAX)]


WithParts = TxnCommit | TxnPrepare | TxnVote
WithShards = TxnDecide | TxnHeartbeat | TxnProbe | TxnAbort | TxnSweep
