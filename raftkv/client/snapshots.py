"""`Snapshot`: consistent reads of the whole store.

For example:

    async with kv.snapshot() as snap:
        total = sum([int(found.value) async for _, found in snap.scan("account/")])
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial
from types import TracebackType

from raftkv.client.kv import RaftKV
from raftkv.client.pinned import PinnedClient
from raftkv.client.values import Value, Values
from raftkv.protocol.errors import BadRequest


class _PinnedKV(PinnedClient, RaftKV):
    """A `PinnedClient` with the reading methods of `RaftKV`."""

    _is_pinned = True


class Snapshot:
    """A read-only view of all keys, created by `RaftKV.snapshot`. A `with` block takes it and closes it."""

    def __init__(self, kv: RaftKV) -> None:
        self._kv = kv
        self._pinned: _PinnedKV | None = None
        self._is_being_taken = False

    @property
    def _view(self) -> _PinnedKV:
        if self._pinned is None:
            raise BadRequest("the snapshot has not been taken; use it in a `with` statement")
        return self._pinned

    async def get(self, key: bytes | str, *, at_version: int | None = None) -> Value | None:
        """Like the client's `get`. A remaining time to live counts from when the snapshot was taken."""
        return await self._view.get(key, at_version=at_version)

    async def get_many(self, keys: Iterable[bytes | str], *, atomic: bool = True) -> Values:
        """Like the client's `get_many`, but atomic whatever `atomic` is."""
        return await self._view.get_many(keys)

    def scan(
        self,
        prefix: bytes | str = b"",
        *,
        after: bytes | str | None = None,
        limit: int | None = None,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        skipped: Callable[[bytes], object] | None = None,
    ) -> AsyncGenerator[tuple[bytes, Value], None]:
        """Like the client's `scan`, but atomic. Consume it before the snapshot is closed."""
        scan = partial(self._view.scan, prefix, after=after, limit=limit, start=start, end=end)
        return scan(reverse=reverse, keys_only=keys_only, skipped=skipped)

    async def count(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Like the client's `count`, but atomic."""
        return await self._view.count(prefix, start=start, end=end, progress=progress)

    async def close(self) -> None:
        """Free the servers' resources. The end of the `with` block does this."""
        if self._pinned is not None:
            await self._pinned.release()

    async def __aenter__(self) -> Snapshot:
        if self._pinned is not None or self._is_being_taken:
            raise BadRequest("the snapshot has already been taken; call `snapshot()` for a new one")
        self._is_being_taken = True
        try:
            self._pinned = await _PinnedKV.take(self._kv)
        finally:
            self._is_being_taken = False
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        await self.close()
