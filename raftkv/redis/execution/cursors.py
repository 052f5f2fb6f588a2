"""SCAN cursors. A cursor is a number, which is too short for a position: a shard and a key in that shard.

The daemon that issues a cursor stores its position, and the cursor's leading digits identify that daemon. Any other
daemon fetches the position from there, and continues the scan itself, with its own client's database and pattern. A
cursor whose position can't be found is refused, so that a SCAN never silently skips keys.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from raftkv.protocol.typed import decode
from raftkv.redis.wire.parser import Request, parse_int
from raftkv.redis.wire.replies import Refusal

CURSORS_MAX = 4_096
"""How many cursors are remembered, with a key each. The oldest are forgotten first."""
ISSUERS = 10**3
"""A cursor begins with its issuer's boot ID modulo this. Daemons that share those digits are all asked."""
SERIALS = 10**11
"""Its other digits are random. JavaScript and Lua keep a cursor in a double, which Lua prints with 14 digits."""
FETCH_TIMEOUT_S = 3.0
QUESTION = b"scan"

Ask = Callable[[Request, float, Callable[[int], bool]], Awaitable[tuple[list[Any], list[str]]]]
"""`Bus.ask`."""


class ScanPosition(NamedTuple):
    """How far a SCAN has come.

    The SCAN goes through the shards in `wanted`, lowest first, and has been through those in `walked`. Both are sets:
    bit n is shard n. It goes on behind the key `after` of `shard`, or with the next shard if `after` is None.
    A SCAN in a transaction advances `floor` instead: all shards have been scanned up to and including that key.
    """

    wanted: int = 0
    walked: int = 0
    shard: int = 0
    after: bytes | None = None
    floor: bytes | None = None

    @property
    def left(self) -> int:
        """The shards that the SCAN hasn't been through, as a set."""
        return self.wanted & ~self.walked

    def next_shard(self) -> int:
        return self.shard if self.after is not None else (self.left & -self.left).bit_length() - 1

    def precedes(self, shard: int, key: bytes) -> bool:
        """Whether the SCAN has yet to return this key, which is above `floor`."""
        return bool(self.left >> shard & 1) and (shard != self.shard or self.after is None or key > self.after)

    def then(self, shard: int, after: bytes | None) -> ScanPosition:
        """Return how far the SCAN has come after a page of keys of `shard`.

        `after` is the page's last key, or None if the shard has no further page.
        """
        return ScanPosition(self.wanted, self.walked | (after is None) << shard, shard, after, self.floor)


class _SentPosition(NamedTuple):
    """A `ScanPosition` between daemons. Its sets are too large for msgpack's integers."""

    wanted: bytes
    walked: bytes
    shard: int
    after: bytes | None
    floor: bytes | None = None
    """Release 0.6.0 ignores this, and so returns some keys twice, which a SCAN may do."""


class Cursors:
    """The cursors of the daemon with the boot ID `boot`."""

    def __init__(self, boot: int, rng: random.Random, ask: Ask) -> None:
        self._first = boot % ISSUERS * SERIALS
        self._rng = rng
        self._ask = ask
        self._positions: dict[int, ScanPosition] = {}

    def issue(self, position: ScanPosition) -> int:
        """Return a new cursor for this position."""
        if len(self._positions) >= CURSORS_MAX:
            del self._positions[next(iter(self._positions))]
        cursor = 0
        while not cursor or cursor in self._positions:
            cursor = self._first + self._rng.randrange(SERIALS)
        self._positions[cursor] = position
        return cursor

    async def resolve(self, cursor: int) -> ScanPosition:
        """Return the position of a cursor that any daemon has issued. Raise Refusal or Malformed."""
        if (position := self._own(cursor)) is not None:
            return position
        question = [QUESTION, b"%d" % cursor]
        answers, silent = await self._ask(question, FETCH_TIMEOUT_S, lambda boot: boot % ISSUERS == cursor // SERIALS)
        for answer in filter(None, answers):
            sent = decode(_SentPosition, answer)
            wanted, walked = int.from_bytes(sent.wanted), int.from_bytes(sent.walked)
            return ScanPosition(wanted, walked, sent.shard, sent.after, sent.floor)
        cause = f": the daemon at {silent[0]} may have issued it, and did not answer" if silent else ""
        raise Refusal(f"ERR unknown or expired cursor{cause}; restart the scan with cursor 0")

    def answer(self, question: Request) -> _SentPosition | None:
        """Reply to another daemon's `resolve`."""
        _, cursor, *_ = question
        position = self._own(parse_int(cursor) or 0)
        if position is None:
            return None
        wanted, walked = (bits.to_bytes(bits.bit_length() // 8 + 1) for bits in (position.wanted, position.walked))
        return _SentPosition(wanted, walked, position.shard, position.after, position.floor)

    def _own(self, cursor: int) -> ScanPosition | None:
        position = self._positions.pop(cursor, None)
        if position is not None:
            self._positions[cursor] = position  # now it is the last to be forgotten
        return position
