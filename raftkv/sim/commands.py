"""Commands that exist only in simulations. They have a module of their own because mypyc can't compile them."""

from __future__ import annotations

from raftkv.machines.collections.operations import Operation
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Put
from raftkv.protocol.cluster_versions import PRESENT


class PutCounted(Put, tag=31):
    """The mock next release's command: a put that also counts the key's writes, in a row of a new type."""

    since = PRESENT.highest + 1


class Requeued(Command):
    """Tells observers that an element was returned to a collection, by the operation `undo`. It is never logged."""

    key: bytes
    undo: Operation
