"""COORDINATE requests to the coordinators. A `state` in a reply is a `State` of `replies/transactions.py`.

A request that has only a `txid` needs no permission on a key, because other users' transaction IDs are secret.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from raftkv.protocol.fields import Id, Need, Shards
from raftkv.protocol.limits import ARRAY_LEN_MAX
from raftkv.protocol.messages import Verb
from raftkv.protocol.part_lists import parts_to_wire
from raftkv.protocol.parts import Parts, needs_of
from raftkv.protocol.requests.base import Request, require_distinct
from raftkv.protocol.timeouts import PAUSE_MS_MAX
from raftkv.protocol.users import USER


class CoordinateRequest(Request):
    verb = Verb.COORDINATE


class CoordinateCommit(CoordinateRequest, tag=1):
    """Reply: [COMMITTED], or Conflict, Aborted or Expired. A retry with different parts is a BadRequest."""

    label = "txn_commit"
    permission = USER
    needs_grant = True

    txid: Id
    parts: Parts

    def needs(self) -> Iterable[Need]:
        return needs_of(self.parts)

    def to_fields(self) -> list[object]:
        return [self.txid, parts_to_wire(self.parts)]


class CoordinateResolve(CoordinateRequest, tag=2):
    """Make a transaction's outcome final. Reply: [COMMITTED] or [ABORTED], or the error Expired."""

    label = "txn_resolve"
    permission = USER
    needs_grant = True

    txid: Id
    shards: Shards

    def validate(self) -> None:
        require_distinct(self.shards)


class CoordinateStatus(CoordinateRequest, tag=3):
    """Reply: [state]. Any replica answers, unless the votes decide the transaction: those leave no record."""

    label = "txn_status"
    permission = USER

    txid: Id


class CoordinateDoubt(CoordinateRequest, tag=4):
    """From a group that has prepared these transactions. Those without a record are first logged as aborted.

    Reply: [[txid, state] …], each BEGUN, COMMITTED or ABORTED.
    """

    label = "txn_doubt"

    txids: Annotated[list[Id], Meta(min_length=1, max_length=ARRAY_LEN_MAX)]


class CoordinateRecover(CoordinateRequest, tag=5):
    """Replaces DOUBT for transactions that their votes decide: probe their shards, and send them the outcome."""

    label = "txn_recover"

    voters: list[tuple[Id, Shards]]

    def validate(self) -> None:
        for _, shards in self.voters:
            require_distinct(shards)


class CoordinateSnapshot(CoordinateRequest, tag=6):
    """Reply: a `pins.Cut`. Each read of the snapshot needs its own permission."""

    label = "snapshot"
    permission = USER
    needs_grant = True


class CoordinateDefer(CoordinateRequest, tag=7):
    """Delay new commits for `defer_ms`; 0 resumes them. The reply comes once no commit is in progress."""

    label = "snapshot_defer"

    defer_ms: Annotated[int, Meta(ge=0, le=PAUSE_MS_MAX)]
