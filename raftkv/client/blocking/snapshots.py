"""`SyncSnapshot`: the blocking version of `Snapshot`. While it is open, the event loop runs, to renew it."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from types import TracebackType

from raftkv.client.blocking.runner import Runner
from raftkv.client.blocking.scans import blocking_scan
from raftkv.client.ranges.scan import key_range
from raftkv.client.snapshots import Snapshot
from raftkv.client.values import Value, Values, as_keys


class SyncSnapshot:
    """A read-only view of all keys, created by `SyncRaftKV.snapshot`. A `with` block takes it and closes it."""

    def __init__(self, snapshot: Snapshot, runner: Runner) -> None:
        self._snapshot = snapshot
        self._runner = runner

    def get(self, key: bytes | str, *, at_version: int | None = None) -> Value | None:
        """Like the client's `get`. A remaining time to live counts from when the snapshot was taken."""
        return self._runner.run(self._snapshot.get(key, at_version=at_version))

    def get_many(self, keys: Iterable[bytes | str], *, atomic: bool = True) -> Values:
        """Like the client's `get_many`, but atomic whatever `atomic` is."""
        return self._runner.run(self._snapshot.get_many(as_keys(keys)))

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
    ) -> Generator[tuple[bytes, Value], None, None]:
        """Like the client's `scan`, but atomic. Consume it before the snapshot is closed."""
        keys = key_range(prefix, start, end, after, reverse)
        yield from blocking_scan(self._runner, self._snapshot._view, keys, limit, reverse, keys_only, skipped)

    def count(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str | None = None,
        end: bytes | str | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> int:
        """Like the client's `count`, but atomic."""
        progress = self._runner.in_caller(progress)
        return self._runner.run(self._snapshot.count(prefix, start=start, end=end, progress=progress))

    def close(self) -> None:
        """Free the servers' resources. The end of the `with` block does this."""
        if not self._runner.closed:
            self._runner.run(self._snapshot.close())

    def __enter__(self) -> SyncSnapshot:
        async def take() -> None:
            renewal = (await self._snapshot.__aenter__())._view.pins.renewal
            self._runner.keep_running(renewal, self, renewal.cancel)

        self._runner.run(take())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()
