"""Receives Pub/Sub messages from other daemons, and disconnects subscribers that may have missed a message.

A message may be lost if a daemon's message numbers have a gap, if the daemon stops responding, or if its process exits
without notice. A gap doesn't affect subscriptions that were created after it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto

from raftkv.redis.pubsub.subscriptions import Subscriptions, Topic


class Standing(Enum):
    """What this daemon knows of another one's messages."""

    EXPECTED = auto()
    """It answers, but hasn't sent anything here yet."""
    HEARD = auto()
    SILENT = auto()
    ENDED = auto()
    """It has said that it sends no more."""


@dataclass(slots=True)
class Sender:
    """Another daemon's process, when it was last heard, and the number of its last known message."""

    boot: int
    heard_s: float
    number: int = 0
    standing: Standing = Standing.EXPECTED


class Senders:
    """The daemons from which messages may come."""

    def __init__(self, subscriptions: Subscriptions) -> None:
        self._subscriptions = subscriptions
        self._loop = asyncio.get_running_loop()
        self._at: dict[str, Sender] = {}

    def is_heard(self, address: str, boot: int) -> bool:
        sender = self._at.get(address)
        return sender is not None and sender.boot == boot and sender.standing is Standing.HEARD

    def expect(self, address: str, boot: int) -> Sender:
        """Note that this process runs at `address`, and return what is known of it."""
        sender = self._at.get(address)
        if sender is None or sender.boot != boot:
            if sender is not None and sender.standing is not Standing.ENDED:
                self._subscriptions.close(f"the daemon at {address} has restarted; its last messages may be lost")
            sender = self._at[address] = Sender(boot, self._loop.time())
        return sender

    def take(
        self,
        address: str,
        boot: int,
        before: int,
        age_s: float,
        messages: Sequence[tuple[Topic, bytes, bytes] | None],
        is_last: bool,
    ) -> list[int]:
        """Deliver the messages that follow number `before`, which is `age_s` old. Return how many got each."""
        sender = self.expect(address, boot)
        sender.heard_s = self._loop.time()
        sender.standing = Standing.ENDED if is_last else Standing.HEARD
        if before < sender.number:  # they were held up on a connection that the sender has abandoned
            return [0] * len(messages)
        if before > sender.number:
            self._subscriptions.close(f"messages from the daemon at {address} were lost", sender.heard_s - age_s)
        sender.number = before + len(messages)
        return [0 if message is None else self._subscriptions.deliver(*message) for message in messages]

    def look_for_silence(self, silence_s: float) -> None:
        for address, sender in self._at.items():
            is_awaited = sender.standing in (Standing.EXPECTED, Standing.HEARD)
            if is_awaited and self._loop.time() > sender.heard_s + silence_s:
                sender.standing = Standing.SILENT
                self._subscriptions.close(f"the daemon at {address} is not responding; its messages may be lost")

    def out_of_reach(self, address: str) -> None:
        """Note that nobody answers at `address`. A process that this daemon has never heard of may publish there."""
        self._at.setdefault(address, Sender(-1, self._loop.time(), standing=Standing.SILENT))

    def left(self, address: str) -> None:
        """Note that a daemon has left the map. If it is silent, nobody will ever say what it has published."""
        if address in self._at and self._at[address].standing is Standing.SILENT:
            del self._at[address]
            self._subscriptions.close(f"the daemon at {address} has left; its last messages may be lost")
