"""The base of all state machines: decides which commands a group executes at its cluster version.

The cluster version defines what all replicas of a group support, whichever release each runs
(docs/internals/cluster-versions.md). It is replicated state: the runtime reads it from the log's `CLUSTER_VERSION`
entries and passes it to the machine. A command that requires a higher version is rejected before it enters the log. If
the log contains such a command anyway:

- a replica that knows the command rejects it, without any effect;
- a replica that doesn't know it stops before applying any part of the entry. At cluster version 0 it rejects the
  command instead, because release 0.1.0 skips unknown commands.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from raftkv.machines.codec import Codec
from raftkv.machines.commands.base import Command, Invalid
from raftkv.machines.results import Result, bad_request
from raftkv.machines.rules import refuse
from raftkv.protocol.error_texts import REQUIRES_CLUSTER_VERSION

A = TypeVar("A")
C = TypeVar("C", bound=Command)
R = TypeVar("R")


class UnknownCommand(Exception):
    """The log has a command that this release doesn't know. Only a later release can continue."""

    def __init__(self, number: int) -> None:
        super().__init__(f"command {number} is from a newer release")
        self.number = number


def on(kind: type[C], handler: Callable[[A, C], R]) -> tuple[type[Command], Callable[[A, Any], R]]:
    """Return an item of a handler table. Unlike in a dict literal, mypy checks that the handler takes this command."""
    return kind, handler


class Versioned:
    """`codec` has all commands that the machine knows, and `above` those that its cluster version doesn't have yet."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        self.cluster_version = 0
        self.above = self._commands_above(0)

    def set_cluster_version(self, cluster_version: int) -> None:
        """Set the group's cluster version, as of the last applied entry."""
        self.cluster_version = cluster_version
        self.above = self._commands_above(cluster_version)

    def too_early(self, kind: type[Command]) -> Result:
        """Return the refusal of a command in `above`."""
        return bad_request(
            f"{kind.display_name().upper()} {REQUIRES_CLUSTER_VERSION} {kind.since}, but this group is at version "
            f"{self.cluster_version}; run `raftkv-ctl upgrade` once all daemons run a release that supports it"
        )

    def _refuse_logged(self, command: Command, shards: int) -> Result | None:
        """Return the result of a command in the log that must not be executed; else None. Raise UnknownCommand."""
        refusal = refuse(command, shards, self.cluster_version)
        if refusal is None:
            return self.too_early(type(command)) if self.above and type(command) in self.above else None
        if self.cluster_version and isinstance(command, Invalid) and command.unknown_number is not None:
            raise UnknownCommand(command.unknown_number)
        return refusal

    def _commands_above(self, cluster_version: int) -> frozenset[type[Command]]:
        return frozenset([kind for kind in self.codec.kinds.values() if kind.since > cluster_version])
