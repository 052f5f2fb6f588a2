"""The coordinators' commands, all from their own leader. `machines/coordinator.py` executes them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from raftkv.machines.commands.base import Command
from raftkv.protocol.fields import Id, ShardNumber, Shards
from raftkv.protocol.limits import ARRAY_LEN_MAX, SHARDS_MAX


class RecordCommand(Command):
    """A command that changes the record of one transaction."""

    txid: Id


class Begin(RecordCommand, tag=80):
    """Create the record. `digest` is a hash of the parts: a txid must not be reused with different ones."""

    digest: Id
    shards: Shards


class Decide(RecordCommand, tag=81):
    """Commit or abort a transaction that has begun."""

    commit: bool


class Fence(RecordCommand, tag=82):
    """Keep a transaction without a record from ever beginning. Without `shards` it is aborted immediately."""

    shards: Annotated[list[ShardNumber], Meta(max_length=SHARDS_MAX)]


class Settle(RecordCommand, tag=83):
    """Commit or abort a fenced transaction, according to its state in its shards."""

    commit: bool


class Unfence(RecordCommand, tag=86):
    """Drop the record of a fenced transaction whose outcome its shards no longer know."""

    since = 2


class End(Command, tag=84):
    """Record that all shards of these transactions have acknowledged the decision."""

    txids: Annotated[list[Id], Meta(max_length=ARRAY_LEN_MAX)]


class TakeOver(Command, tag=85):
    """A new leader's first command: abort every transaction that has begun and is undecided."""
