"""Commands that iterate over the shards: SCAN, KEYS, DBSIZE, RANDOMKEY, FLUSHDB and FLUSHALL.

In cluster mode each daemon scans the shards of its own group. Shards may migrate in or out during a SCAN. The SCAN
follows shards that have left, and ends when it has covered every shard that was in the group at any of its steps. KEYS
and DBSIZE cover the shards that the group serves at a single point in time, or fail with TRYAGAIN.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, NamedTuple, TypeVar

from raftkv.client.kv import RaftKV
from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import Tally, key_range
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Collection, Value
from raftkv.machines.collections.operations import STRING, TYPE_NAMES
from raftkv.machines.key_ranges import KeyRange
from raftkv.machines.rows import prefix_end
from raftkv.protocol.cluster_versions import DATABASES_PREFIX
from raftkv.protocol.errors import RaftKVError
from raftkv.protocol.limits import KEY_BYTES_MAX, SHARDS_MAX
from raftkv.redis.execution.cursors import Cursors, ScanPosition
from raftkv.redis.execution.databases import PREFIXES
from raftkv.redis.wire.errors import Failure, Transient, refusal_of
from raftkv.redis.wire.globs import Glob, scan_options
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import OK, SYNTAX, Refusal, Status

PAGES_MAX = 64
"""How many pages of keys one SCAN reads, even if it finds too few keys: many shards may be empty, or full of expired
keys."""
KEYS_MAX = 100_000
"""How many keys KEYS goes through. If there are more, the command is refused."""
KEYS_PAGE = 2_000
"""How many keys KEYS reads at a time."""
AHEAD_MAX = 256
"""How many shards are asked for their first pages together. A SCAN does that once it has found a shard empty, because
others are likely to be so, too."""
KEYS_BYTES_MAX = 16 * 1024 * 1024
"""How many bytes of keys KEYS may answer with."""

_TOO_MANY = f"ERR there are more than {KEYS_MAX} keys to examine; use SCAN"

MOVES_PAUSE_S = 0.05
"""How long KEYS and DBSIZE wait before they try again because shards have come or gone."""

ShardsHere = Callable[[float], Awaitable[tuple[int, int]]]
"""Called with a timeout in seconds. Returns (the shards that the group serves, those that it is handing over), each as
a set, where bit n is shard n."""

T = TypeVar("T")


class Scope(NamedTuple):
    """The keys of a database: those that begin with `prefix`, but not with `hidden`, unless that is empty."""

    prefix: bytes = b""
    hidden: bytes = b""

    def start(self, name: bytes) -> bytes:
        """Return how the store's keys begin whose names begin with `name`."""
        return (self.prefix + name)[:KEY_BYTES_MAX]

    def hides(self, key: bytes) -> bool:
        return bool(self.hidden) and key.startswith(self.hidden)

    def ranges(self, name: bytes = b"", after: bytes | None = None) -> list[KeyRange]:
        """Return the ranges of the keys whose names begin with `name`, ascending. `after` has the prefix."""
        start = self.start(name)
        if not self.hidden or not self.hidden.startswith(start):
            return [] if self.hides(start) else [key_range(start, after=after)]
        return [key_range(start, end=self.hidden, after=after), key_range(start, prefix_end(self.hidden), after=after)]


EVERYTHING = Scope()


def scope_of(database: int) -> Scope:
    return Scope(PREFIXES[database], b"" if database else DATABASES_PREFIX)


class Scanner:
    """Executes these commands for one daemon. `here` tells for which shards it answers; None stands for all.

    Commands wait up to `timeout_s` for a leader, and for shards to stop migrating.
    """

    random_among = 100
    """Among how many keys RANDOMKEY picks one."""

    def __init__(
        self, kv: RaftKV, rng: random.Random, here: ShardsHere | None, cursors: Cursors, timeout_s: float
    ) -> None:
        self._timeout_s = timeout_s
        self._kv = kv
        self._rng = rng
        self._here = here
        self.cursors = cursors
        self._rounds: dict[Scope, ScanPosition | None] = {}
        """Where the next RANDOMKEY of each database goes on."""

    async def read(self, database: int, args: Request) -> Any:
        """Execute KEYS, SCAN, DBSIZE or RANDOMKEY. Raise Refusal or a RaftKVError."""
        scope = scope_of(database)
        match args[0].lower():
            case b"keys":
                return await self.keys(args[1], scope)
            case b"scan":
                return await self.scan(args, scope)
            case b"dbsize":
                return await self.count(scope)
        return await self.random_key(scope)

    async def scan(self, args: Request, scope: Scope = EVERYTHING) -> list[object]:
        """Execute a SCAN, and return [the next cursor, the keys found]. Raise Refusal or a RaftKVError."""
        cursor = int(args[1]) if args[1].isdigit() and len(args[1]) <= 20 else None
        if cursor is None:
            raise Refusal("ERR invalid cursor")
        pattern, count, kind = scan_options(args)
        place = await self.cursors.resolve(cursor) if cursor else ScanPosition()
        place, found = await self._step(scope, place, Glob(pattern), count, kind)
        return [b"%d" % (self.cursors.issue(place) if place.left else 0), found]

    async def random_key(self, scope: Scope) -> bytes | None:
        """Execute RANDOMKEY: take the next step of a scan that wraps around, and pick one of its keys."""
        for place in (self._rounds.get(scope), ScanPosition()):
            while place is not None:
                behind, found = await self._step(scope, place, Glob(b"*"), self.random_among)
                place = self._rounds[scope] = behind if behind.left else None
                if found:
                    return self._rng.choice(found)
        return None

    async def keys(self, pattern: bytes, scope: Scope = EVERYTHING) -> list[bytes]:
        """Execute KEYS: return all keys that match. Raise Refusal if there are too many keys, or a RaftKVError."""
        glob = Glob(pattern)

        async def matching(shards: int) -> list[bytes]:
            found: list[bytes] = []
            found_bytes = 0
            async for key in self._all(shards, scope, glob.prefix):
                if await _matches(glob, key):
                    found.append(key)
                    found_bytes += len(key)
                    if found_bytes > KEYS_BYTES_MAX:
                        raise Refusal(f"ERR the matching keys exceed {KEYS_BYTES_MAX} bytes; use SCAN")
            return found

        return await self._of_one_moment(matching)

    async def count(self, scope: Scope) -> int:
        """Execute DBSIZE: have the groups count the keys. Raise Refusal or a RaftKVError."""

        async def counted(shards: int) -> int:
            tally, only = Tally(None), None if self._here is None else set(_lowest(shards, SHARDS_MAX))
            counts = [self._kv._scanner(keys, keys_only=True).count(tally, only) for keys in scope.ranges()]
            await gather_ordered(counts, len(counts))
            return tally.total

        return await self._of_one_moment(counted)

    async def flush(self, args: Request, scope: Scope) -> Status:
        """Execute FLUSHDB or FLUSHALL, shard by shard. Raise Refusal or a RaftKVError."""
        if [word.upper() for word in args[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
            raise Refusal(SYNTAX)
        shards = _lowest(await self.shards(), SHARDS_MAX)
        try:
            clearing = (
                self._kv.clear_shard(shard, scope.prefix, spared=scope.hidden, all=not scope.prefix) for shard in shards
            )
            await gather_ordered(clearing, AHEAD_MAX)
        except RaftKVError as error:
            raise Failure(f"ERR the flush failed; some shards may have been emptied ({refusal_of(error)})") from None
        return OK

    async def shards(self) -> int:
        """Return the shards for which this daemon answers, as a set."""
        return (await self._with_shards_here(ScanPosition())).wanted

    async def pages(self, shards: int, scope: Scope = EVERYTHING, prefix: bytes = b"") -> AsyncIterator[list[Pair]]:
        """Yield all keys of these shards whose names begin with `prefix`, page by page. Their values may be empty."""
        place = ScanPosition(shards)
        ahead: dict[int, Any] = {}
        while place.left:
            if not ahead and place.after is None:
                ahead = await self._first_pages(scope, place, prefix, KEYS_PAGE)
            place, page = await self._next_page(scope, place, prefix, KEYS_PAGE, ahead)
            yield page

    async def _step(
        self, scope: Scope, place: ScanPosition, glob: Glob, count: int, kind: bytes | None = None
    ) -> tuple[ScanPosition, Request]:
        """Look at about `count` keys. Return where to go on, and the names that match and have the type `kind`."""
        place, pairs = await self._look_at(scope, await self._with_shards_here(place), glob.prefix, count)
        found = [key for key, value in pairs if kind in (None, _type_of(value)) and await _matches(glob, key)]
        if not place.left:  # the SCAN is over, unless another shard has come meanwhile
            place = await self._with_shards_here(place)
        return place, found

    async def _look_at(
        self, scope: Scope, place: ScanPosition, prefix: bytes, count: int
    ) -> tuple[ScanPosition, list[Pair]]:
        """Return the position behind the next `count` keys or so whose names begin with `prefix`, and their pairs."""
        pairs: list[Pair] = []
        requests = 0
        ahead: dict[int, Any] = {}
        is_sparse = False
        while len(pairs) < count and place.left and requests < PAGES_MAX:
            if is_sparse and not ahead and place.after is None and place.floor is None:
                ahead = await self._first_pages(scope, place, prefix, count - len(pairs))
                requests += 1
            requests += place.next_shard() not in ahead
            place, page = await self._next_page(scope, place, prefix, count - len(pairs), ahead)
            is_sparse = not page
            pairs += page
        return place, pairs

    async def _first_pages(self, scope: Scope, place: ScanPosition, prefix: bytes, limit: int) -> dict[int, Any]:
        shards = _lowest(place.left, AHEAD_MAX)
        return await self._kv.scan_shards(shards, scope.start(prefix), limit=limit, keys_only=True)

    async def _next_page(
        self, scope: Scope, place: ScanPosition, prefix: bytes, limit: int, ahead: dict[int, Any]
    ) -> tuple[ScanPosition, list[Pair]]:
        """Return the position behind the next page, and that page. It is taken from `ahead` if it is there."""
        shard, behind = place.next_shard(), [key for key in (place.after, place.floor) if key is not None]
        page, after = ahead.pop(shard, None) or await self._kv.scan_shard(
            shard, scope.start(prefix), after=max(behind, default=None), limit=limit, keys_only=True
        )
        if after is not None and scope.hides(after):
            after = max(after, scope.hidden + b"\xff")
        skipped = len(scope.prefix)
        return place.then(shard, after), [(key[skipped:], value) for key, value in page if not scope.hides(key)]

    async def _with_shards_here(self, place: ScanPosition) -> ScanPosition:
        """Return `place` with the shards for which this daemon answers at present added to `wanted`: some may have come
        since the last step of the SCAN."""
        if self._here is not None:
            serving, leaving = await self._here(self._timeout_s)
            has_come = (serving | leaving) & ~place.wanted
            return place._replace(wanted=place.wanted | has_come, floor=None) if has_come else place
        return place if place.wanted else place._replace(wanted=(1 << await self._kv.shard_count()) - 1)

    async def _of_one_moment(self, look: Callable[[int], Awaitable[T]]) -> T:
        """Return what `look` finds in the shards for which this daemon answers, all as they are at one moment.

        If shards have come or gone while `look` ran, it is called again. Raise Refusal if they keep moving.
        """
        if self._here is None:
            return await look((1 << await self._kv.shard_count()) - 1)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + self._timeout_s
        while True:
            serving, leaving = await self._here(self._timeout_s)
            if not leaving:
                found = await look(serving)
                if await self._here(self._timeout_s) == (serving, 0):
                    return found
            if loop.time() >= deadline_s:
                raise Transient("TRYAGAIN shards are migrating to or from this daemon")
            await asyncio.sleep(MOVES_PAUSE_S)

    async def _all(self, shards: int, scope: Scope, prefix: bytes) -> AsyncIterator[bytes]:
        """Yield the names of `pages`. Raise Refusal if there are more than KEYS_MAX."""
        seen = 0
        async for page in self.pages(shards, scope, prefix):
            seen += len(page)
            if seen > KEYS_MAX:
                raise Refusal(_TOO_MANY)
            for key, _ in page:
                yield key


def _lowest(shards: int, count: int) -> list[int]:
    """Return the numbers of the lowest shards in the set `shards` (bit n is shard n), at most `count` of them."""
    found: list[int] = []
    while shards and len(found) < count:
        found.append((shards & -shards).bit_length() - 1)
        shards &= shards - 1
    return found


def _type_of(value: Value) -> bytes:
    return TYPE_NAMES[value.kind if isinstance(value, Collection) else STRING].encode()


async def _matches(glob: Glob, key: bytes) -> bool:
    if glob.is_slow:
        await asyncio.sleep(0)  # others are served meanwhile
    return glob.matches(key)
