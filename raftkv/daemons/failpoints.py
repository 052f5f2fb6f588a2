"""Failpoints: named steps of a transaction or an upgrade at which a test can make a daemon crash or stall.

A failpoint does nothing until a test arms it, through the daemon's `Failpoints` or, for a separate process, the
environment variable RAFTKV_FAILPOINTS: a comma-separated list of `NAME=crash` or `NAME=stall:SECONDS`. In production
this module must never have any effect.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from typing import Any

from raftkv.protocol.durations import parse_duration

NAMES = (
    "coordinator took over",
    "coordinator resolved a group",
    "coordinator got a vote",
    "coordinator got all votes",
    "coordinator answered",
    "coordinator got an acknowledgement",
    "coordinator got all acknowledgements",
    "coordinator logged fence",
    "coordinator got all outcomes",
    "group got prepare",
    "group logged prepare",
    "group got decision",
    "group logged decision",
    "group got commit",
    "group logged commit",
    "group asked in doubt",
)
"""The failpoints of a transaction, in the order in which it passes them: those of coordinators, then those of groups.
`commit` is the request of a transaction that one group decides alone, without coordinators."""

FLOOR_NAMES = ("leader will log floor", "replica appended floor", "replica applied floor")
"""The failpoints of a group's raise to the floor, in order. At the second, the entry is not in the log yet, but the
identity file already has its version. That one can't stall."""

VARIABLE = "RAFTKV_FAILPOINTS"

Action = Callable[[], float]
"""What an armed failpoint does: it returns for how many seconds to stall, or it ends the process."""


class Failpoints:
    """The armed failpoints of one daemon."""

    def __init__(self) -> None:
        self.armed: dict[str, Action] = {}

    def arm(self, name: str, action: Action) -> None:
        assert name in NAMES + FLOOR_NAMES, name
        self.armed[name] = action

    def disarm(self, name: str) -> None:
        self.armed.pop(name, None)

    async def reach(self, name: str) -> None:
        """Stall the calling task, or crash, if the failpoint is armed. To be called at the step that `name` names."""
        if self.armed:
            await self._stall(name)

    def pass_by(self, name: str, go_on: Callable[..., None], *args: Any) -> None:
        """Do the same as `reach` for a callback, which can't wait: call `go_on(*args)` at once, or after the stall."""
        action = self.armed.get(name)
        stall_s = 0.0 if action is None else action()
        if stall_s > 0:
            asyncio.get_running_loop().call_later(stall_s, go_on, *args)
        else:
            go_on(*args)

    async def _stall(self, name: str) -> None:
        action = self.armed.get(name)
        stall_s = 0.0 if action is None else action()
        if stall_s > 0:
            await asyncio.sleep(stall_s)


def from_environment(crash: Callable[[str], None]) -> Failpoints:
    """The failpoints that RAFTKV_FAILPOINTS arms. `crash(text)` must end the process. Raise ValueError if the variable
    can't be parsed."""
    failpoints = Failpoints()
    for part in filter(None, os.environ.get(VARIABLE, "").split(",")):
        name, _, what = (text.strip() for text in part.partition("="))
        kind, _, seconds = what.partition(":")
        if name not in NAMES + FLOOR_NAMES or kind not in ("crash", "stall"):
            raise ValueError(f"{VARIABLE}: {part!r} is not NAME=crash or NAME=stall:SECONDS")
        failpoints.arm(name, _crash(crash, name) if kind == "crash" else _stall(parse_duration(seconds)))
    return failpoints


def _crash(crash: Callable[[str], None], name: str) -> Action:
    def action() -> float:
        crash(f"failpoint: {name}")
        return 0.0

    return action


def _stall(seconds: float) -> Action:
    return lambda: seconds
