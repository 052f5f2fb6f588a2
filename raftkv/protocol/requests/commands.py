"""The requests that carry a command of `machines/commands/`. The reply is the command's result."""

from __future__ import annotations

from raftkv.protocol.messages import Verb
from raftkv.protocol.requests.base import UNKNOWN, Request
from raftkv.protocol.users import ADMIN


class CommandRequest(Request):
    """The sender encodes `command` once, and the leader logs these bytes.

    The request has the name and permission of its command. Those of this class apply to a command that it can't carry.
    """

    label = UNKNOWN

    command: bytes


class WriteRequest(CommandRequest):
    """Carries a `ShardWrite` to a shard group."""

    verb = Verb.WRITE


class TxnRequest(CommandRequest):
    """Carries a `TxnCommand` to a shard group."""

    verb = Verb.TXN


class ControlRequest(CommandRequest):
    """Carries a `ControlCommand` to the controllers."""

    verb = Verb.CONTROL


class RestoreRequest(CommandRequest):
    """Carries a `RestoreCommand` to a shard group. All of these have this name and permission."""

    verb = Verb.RESTORE
    label = "restore"
    permission = ADMIN
