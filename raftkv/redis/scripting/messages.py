"""The protocol between a daemon and its worker. Each message is a length-prefixed pickle.

The daemon sends an `Assignment`. The worker may send any number of notifications (`Began`, `Logged`) and blocking
requests (`Read`, `ReadPages`, `ListKeys`, `Claim`, `Ask`, `Lacks`, `MayGuess`). Its last message is `Done`, `Guessed`
or `Failed`.
"""

from __future__ import annotations

import pickle
from io import BufferedIOBase
from typing import Any, NamedTuple

from raftkv.machines.records import Found, Item
from raftkv.redis.execution.view import Edit
from raftkv.redis.session.login import Lack
from raftkv.redis.wire.parser import Request

LENGTH_BYTES = 4

CPU_S_MAX = 2
"""How much processor time one job may take. Its client waits for twice as long."""
DRY_RUN_CPU_S_MAX = 1
"""The same for a dry run."""
MEMORY_BYTES_MAX = 128 * 1024 * 1024
"""How much memory a script's values may take."""


class Step(NamedTuple):
    """A command, whose keys have no prefix yet, and its database. If it names a script, `source` is the text."""

    database: int
    args: Request
    sha: bytes = b""
    source: bytes = b""


class Program(NamedTuple):
    """What one client has asked for: a single command, or those of an EXEC.

    The steps have been admitted. What their scripts call is checked against `grants`, unless that is None.
    """

    steps: list[Step]
    resp3: bool
    grants: dict[bytes, int] | None
    is_logged_in: bool
    is_consumer: bool = False


class Assignment(NamedTuple):
    """Jobs that run one after the other, as one transaction, and the keys that were read ahead for them."""

    jobs: list[Program]
    found: dict[bytes, Found]
    is_cluster: bool


class Began(NamedTuple):
    """The job at this position runs from now on. The first one isn't announced."""

    position: int


class Logged(NamedTuple):
    """A script has called `redis.log`."""

    level: int
    text: bytes


class Read(NamedTuple):
    """Asks for more keys. The answer has them as `Assignment.found` does, or is None if the run is abandoned."""

    keys: Request
    used: int = 0
    """How many other keys the run has used."""


class ReadPages(NamedTuple):
    """Asks for pages of a collection. The answer has some by number, or is None if the run is abandoned."""

    key: bytes
    version: int
    numbers: list[int]


class ListKeys(NamedTuple):
    """Asks for the reply to KEYS, SCAN, DBSIZE or RANDOMKEY. The answer is [reply], or None if the run is abandoned."""

    database: int
    args: Request


class Claim(NamedTuple):
    """Asks, in cluster mode, whether this daemon serves all of these keys."""

    keys: Request


class Ask(NamedTuple):
    """Asks for the reply to a command that only the daemon can execute, such as INFO, for the job at `position`."""

    position: int
    database: int
    args: Request


class Lacks(NamedTuple):
    """A script of the job at `position` lacks a permission. The answer is its Refusal, or None if it may go on."""

    position: int
    lack: Lack
    is_query: bool = False
    """The script only tests its permission, so nothing is audited."""


class MayGuess(NamedTuple):
    """Asks whether the run may continue as a dry run. If so, nothing of it counts, not even a failure."""


class Guessed(NamedTuple):
    """A dry run has ended. It has taken these keys as absent."""

    keys: Request


class Effect(NamedTuple):
    """The reply to a step, and the PUBLISH commands that are executed after the commit.

    `is_consumer` says that the client now counts as one (`Session.is_consumer`).
    """

    reply: Any
    publishes: list[Request]
    is_consumer: bool = False


class Done(NamedTuple):
    """The first jobs of the batch have run, one for each item of `effects`. They have looked at the keys in `read`."""

    effects: list[list[Effect]]
    read: Request
    changes: dict[bytes, Item | None]
    edits: dict[bytes, Edit]


class Failed(NamedTuple):
    """The running job was ended, and nothing of the batch counts. The worker can't be used again."""

    reason: str
    is_transient: bool = False
    """Whether the same job may well succeed another time."""


def framed(message: Any) -> bytes:
    body = pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
    return len(body).to_bytes(LENGTH_BYTES) + body


def read_message(stream: BufferedIOBase) -> Any:
    """Wait for the next message, and return it. Raise EOFError if the other end has gone."""
    return pickle.loads(stream.read(int.from_bytes(stream.read(LENGTH_BYTES))))
