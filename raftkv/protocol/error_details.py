"""Client-side context for a failed request, in addition to the error message.

The CLI uses these records to reword an error and to choose its advice. They are never sent
over the wire, so errors stay compatible between releases.
"""

from __future__ import annotations

from typing import Literal, NamedTuple


class Tried(NamedTuple):
    """One address that was asked, and in a few words how the last attempt there ended."""

    address: str
    ending: str
    is_refused: bool = False
    """Whether the connection was refused: then no process listens there."""


class Unwritten(NamedTuple):
    """The parts of a message of the form "PROBLEM; nothing was written; ADVICE"."""

    problem: str
    advice: str = ""

    def text(self, *, with_outcome: bool = True) -> str:
        """Return the message. Omit the outcome if the request was only one batch of a larger write."""
        outcome = "; nothing was written" if with_outcome else ""
        return f"{self.problem}{outcome}{self.advice and f'; {self.advice}'}"


class Remedy(NamedTuple):
    """The parts of a message of the form "PROBLEM; `COMMAND` EFFECT". The CLI fills in the command's arguments."""

    problem: str
    command: Literal["raftkv-ctl retain PREFIX TIME", "raftkv-kv changes --key"]
    effect: str

    def text(self, command_line: str = "") -> str:
        """Return the message, with `command_line` in place of the command if it is given."""
        return f"{self.problem}; `{command_line or self.command}` {self.effect}"


class Details(NamedTuple):
    """The parts of which an error's text is made. All of them are empty for an error that a server sent."""

    command: str = ""
    """What the command line calls the request, in small letters: 'move' for a "move of shard 3 to group 1"."""
    key: bytes | None = None
    """The key of the request, if the error's text names it."""
    problem: str = ""
    """Why the request was given up: the error's text without the name of the request, with which it begins, and without
    "read before you try again"."""
    tried: tuple[Tried, ...] = ()
    sought: Literal["", "controllers", "replicas"] = ""
    """Whom the client looked for in vain: the controllers, or the replicas of one other group. Empty if it was several
    of them, or if nobody was looked for."""
    advises_majority: bool = False
    """Whether the error's text already says that a majority of the replicas has to be started."""
