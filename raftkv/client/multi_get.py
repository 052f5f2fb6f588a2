"""`get_many` and `existing`: reads several named keys atomically, without locks or coordinators if possible.

Suppose that `alice` is in group 1, and `bob` in group 2. The client reads both concurrently, and then asks each group
for the key's version. If neither has changed, both values existed together between the two rounds. If `bob` has
changed, the client reads it again, and then validates only `alice`: the values existed together at that second read.

So one complete reply from one group needs no validation, and keys that change often do no harm while one group has them
all. A snapshot briefly pauses the writes of all groups, so it is the last resort.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar

from raftkv.client.ranges.scan import FIRST_PAGES_AT_ONCE
from raftkv.client.rpc.cluster import Cluster, ReadAt, bad_reply
from raftkv.client.rpc.routing import split_by_group
from raftkv.client.tasks import gather_ordered
from raftkv.client.values import Keys, Value, Values, decode_value
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import Busy, SnapshotLost, Unavailable, WrongType
from raftkv.protocol.frames import first_fields
from raftkv.protocol.limits import TXN_BYTES_MAX, TXN_KEYS_MAX
from raftkv.protocol.requests.reads import NO_FLAGS, TYPED, UNCONFIRMED, Exists, Get, Gets, KeysRead, Versions

T = TypeVar("T")

KEYS_OF_REQUEST = 512
KEYS_AT_ONCE = 64
"""How many keys are read concurrently, if each needs a request of its own."""
VALIDATIONS_BEFORE_SNAPSHOT = 8
VALIDATIONS_WITHOUT_SNAPSHOT = 32
"""How many more are tried if no snapshot can be taken."""
UNKNOWN_TRACE = -1
NOT_ATOMIC = "pass atomic=False to read each key separately"


class Absent(NamedTuple):
    """An absent key. Any deletion in its shard changes `version`. While `trace` is the same, it has stayed absent."""

    version: int
    trace: int


def decode_entry(body: Any) -> Value | Absent:
    """Decode the reply to a GET."""
    if type(body) is list and len(body) == 2:  # the usual case of `decode_value`, which is twice as fast here
        value, version = body
        if type(value) is bytes and type(version) is int:
            return tuple.__new__(Value, body)
    found, version = decode_value(body)
    if found is not None:
        return found
    _, _, trace = first_fields(body, 3)
    if type(trace) is not int:
        raise bad_reply("a get")
    return Absent(version, trace)


class MultiGet:
    """One call of `get_many` or `existing`, for distinct `keys`. With `is_pinned`, `read` goes to a snapshot."""

    def __init__(
        self, cluster: Cluster, read: ReadAt, read_at_leader: ReadAt, keys: list[bytes], *, is_pinned: bool
    ) -> None:
        self._cluster = cluster
        self._read = read
        self._read_at_leader = read_at_leader
        """For keys that may be locked. A follower often applies a key's next lock together with the release."""
        self._keys = keys
        self._is_pinned = is_pinned
        self._name, self._flags = "get", NO_FLAGS
        self._entries: dict[bytes, Value | Absent] = {}
        self._changing: dict[bytes, None] = {}
        """The keys that have failed a validation."""
        self._shards = 0
        self._requests: list[list[bytes]] = []
        """All keys, as `_split` divides them."""

    async def values(self, atomic: bool) -> Values:
        self._requests = await self._split(self._keys)
        if not atomic or self._is_pinned:
            await self._fetch(self._keys, self._entries)
        elif self._is_too_large():
            await self._fetch_from_snapshot(f"more than {TXN_KEYS_MAX:,} keys, or {TXN_BYTES_MAX >> 20} MiB of keys")
        elif len(self._requests) > 1:  # the validation confirms that the leaders were current
            await self._fetch(self._keys, self._entries, UNCONFIRMED)
            await self._make_atomic()
        elif not await self._fetch(self._keys, self._entries):
            await self._make_atomic()
        entries = self._entries
        return Values([(key, entry) for key in self._keys if isinstance(entry := entries[key], Value)])

    async def existing(self, atomic: bool) -> Keys:
        self._name, self._flags = "exists", TYPED
        if self._is_pinned or (atomic and self._is_too_large()):  # a snapshot doesn't answer EXISTS
            return Keys(await self.values(atomic))
        self._requests = await self._split(self._keys)
        exists: dict[bytes, bool] = {}
        if not atomic or len(self._requests) <= 1:
            is_atomic = await self._ask(Exists, self._keys, partial(_all_of, bool), self._exists_each, exists)
            if is_atomic or not atomic:
                return Keys(key for key, is_there in exists.items() if is_there)
        # A version doesn't show whether its key exists, so EXISTS must come between two reads of the versions.
        versions = await self._versions(self._keys)
        await self._ask(Exists, self._keys, partial(_all_of, bool), self._exists_each, exists)
        self._entries = {
            key: Value(b"", at) if exists[key] else Absent(at, UNKNOWN_TRACE) for key, at in versions.items()
        }
        await self._make_atomic()
        return Keys(key for key, entry in self._entries.items() if isinstance(entry, Value))

    def _is_too_large(self) -> bool:
        return len(self._keys) > TXN_KEYS_MAX or sum(map(len, self._keys)) > TXN_BYTES_MAX

    # ---- atomicity

    async def _make_atomic(self) -> None:
        if await self._validate(VALIDATIONS_BEFORE_SNAPSHOT):
            return
        try:
            await self._fetch_from_snapshot("keys that other clients keep changing")
        except Unavailable:
            if not await self._validate(VALIDATIONS_WITHOUT_SNAPSHOT):
                raise

    async def _validate(self, attempts: int) -> bool:
        """Read the changing keys again until all entries are of one point in time. Return whether they are."""
        for _ in range(attempts):
            unconfirmed = self._keys
            if self._changing and await self._fetch(list(self._changing), self._entries):
                unconfirmed = [key for key in self._keys if key not in self._changing]
            changed = await self._changed(unconfirmed)
            if not changed:
                return True
            self._changing.update(dict.fromkeys(changed))
        return False

    async def _changed(self, keys: list[bytes]) -> list[bytes]:
        """Return the keys that may have been written since their entries were read."""
        entries = self._entries
        changed = [key for key, version in (await self._versions(keys)).items() if version != entries[key].version]
        traces = {key: entry.trace for key in changed if type(entry := entries[key]) is Absent}
        if not traces:
            return changed
        now: dict[bytes, Value | Absent] = {}
        await self._fetch(list(traces), now)
        still_absent = {key for key, entry in now.items() if type(entry) is Absent and entry.trace == traces[key]}
        return [key for key in changed if key not in still_absent]

    async def _fetch_from_snapshot(self, what: str) -> None:
        from raftkv.client.ranges.pins import pin

        live, entries = (self._read, self._read_at_leader), dict[bytes, Value | Absent]()
        try:
            pins = await pin(self._cluster)
            try:
                self._read = self._read_at_leader = pins.read
                await self._fetch(self._keys, entries)
            finally:
                self._read, self._read_at_leader = live
                await pins.release()
        except (Unavailable, Busy, SnapshotLost) as error:
            problem = f"an atomic read of {what} needs a snapshot ({error.details.problem or error}); {NOT_ATOMIC}"
            raise self._cluster.call(self._name).unavailable(problem) from error
        self._entries = entries

    # ---- requests

    async def _fetch(self, keys: list[bytes], entries: dict[bytes, Value | Absent], flags: int = NO_FLAGS) -> bool:
        decode = _entries_without_values if self._name == "exists" else _entries
        return await self._ask(Gets, keys, decode, self._get_each, entries, flags)

    async def _versions(self, keys: list[bytes]) -> dict[bytes, int]:
        versions: dict[bytes, int] = {}
        await self._ask(Versions, keys, partial(_all_of, int), self._check_by_shard, versions)
        return versions

    async def _ask(
        self,
        kind: type[KeysRead],
        keys: list[bytes],
        decode: Callable[[list[Any]], list[T]],
        read_omitted: Callable[[list[bytes]], Awaitable[list[T]]],
        found: dict[bytes, T],
        flags: int = NO_FLAGS,
    ) -> bool:
        """Store the answer for each key in `found`. Return whether one reply had them all, so that they are atomic."""

        async def ask(some: list[bytes]) -> bool:
            def answers_in(body: Any) -> list[T]:
                if type(body) is not list or len(body) > len(some):
                    raise bad_reply(self._name)
                return decode(body)

            request = kind(self._flags | flags, shard_of(some[0], self._shards), some)
            answers = await self._read(self._cluster.call(self._name, some[0]), request, answers_in)
            # A group leaves out the keys that it would have to wait for, has no longer, or can't fit into the reply.
            if omitted := some[len(answers) :]:
                answers += await read_omitted(omitted)
            found.update(zip(some, answers, strict=True))
            return not omitted or len(some) == 1

        requests = self._requests if keys is self._keys else await self._split(keys)
        if len(requests) == 1:
            return await ask(requests[0])
        await gather_ordered((ask(some) for some in requests), FIRST_PAGES_AT_ONCE)
        return not requests

    async def _split(self, keys: list[bytes]) -> list[list[bytes]]:
        """Divide the keys by group."""
        shard_map = await self._cluster.router.shard_map(self._cluster.call(self._name))
        owners, shards = shard_map.owners, shard_map.shards
        self._shards = shards
        return [some for _, some in split_by_group(keys, lambda key: owners[shard_of(key, shards)], KEYS_OF_REQUEST)]

    async def _get(self, key: bytes) -> Value | Absent:
        request = Get(self._flags, shard_of(key, self._shards), key)
        try:
            entry = await self._read_at_leader(self._cluster.call(self._name, key), request, decode_entry)
        except WrongType as error:
            error.key = key
            raise
        return _without_value(entry) if self._name == "exists" else entry

    async def _get_each(self, keys: list[bytes]) -> list[Value | Absent]:
        return await gather_ordered((self._get(key) for key in keys), KEYS_AT_ONCE)

    async def _exists_each(self, keys: list[bytes]) -> list[bool]:
        return [isinstance(entry, Value) for entry in await self._get_each(keys)]

    async def _check_by_shard(self, keys: list[bytes]) -> list[int]:
        from raftkv.client.txn.versions import current_versions

        new_call = partial(self._cluster.call, self._name)
        versions = await current_versions(self._cluster, self._read_at_leader, new_call, keys, self._shards)
        return [versions[key] for key in keys]


def _entries(body: list[Any]) -> list[Value | Absent]:
    return list(map(decode_entry, body))


def _entries_without_values(body: list[Any]) -> list[Value | Absent]:
    return [_without_value(decode_entry(each)) for each in body]


def _without_value(entry: Value | Absent) -> Value | Absent:
    """`existing` may have to fetch values, but its memory must not grow with them."""
    return Value(b"", entry.version) if isinstance(entry, Value) else entry


def _all_of(kind: type[T], body: list[Any]) -> list[T]:
    if not {*map(type, body)} <= {kind}:
        raise bad_reply("a read of several keys")
    return body
