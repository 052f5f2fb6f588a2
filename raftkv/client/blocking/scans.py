"""The scans of the blocking client and of its snapshots: they run the event loop once for each batch."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterator
from typing import Any, TypeVar

from raftkv.client.blocking.runner import Runner
from raftkv.client.kv import RaftKV
from raftkv.client.ranges.groups import Pair
from raftkv.client.ranges.scan import strings_in
from raftkv.client.rpc.cluster import is_tracing
from raftkv.client.values import as_key
from raftkv.machines.key_ranges import KeyRange

T = TypeVar("T")


def blocking_scan(
    runner: Runner,
    kv: RaftKV,
    keys: KeyRange,
    limit: int | None,
    reverse: bool,
    keys_only: bool,
    skipped: Callable[[bytes], object] | None,
) -> Generator[Pair, None, None]:
    scanner = kv._scanner(keys, keys_only, is_typed=skipped is not None)
    batches: AsyncIterator[list[Pair]] | None = None

    async def following() -> list[Pair] | None:
        nonlocal batches
        batches = batches or await scanner.begin(limit, reverse)
        return await anext(batches, None)

    for batch in _batches(runner, kv, "scan", keys.prefix, following):
        yield from batch if keys_only else strings_in(batch, skipped)


def blocking_items(
    runner: Runner, kv: RaftKV, name: str, prefix: bytes | str, batches: AsyncIterator[list[T]]
) -> Generator[T, None, None]:
    async def following() -> list[T] | None:
        return await anext(batches, None)

    for batch in _batches(runner, kv, name, as_key(prefix, "prefix"), following):
        yield from batch


def _batches(
    runner: Runner, kv: RaftKV, name: str, prefix: bytes, following: Callable[[], Coroutine[Any, Any, T | None]]
) -> Iterator[T]:
    """Only a span needs cleanup. That may run in a finalizer, where Python discards a signal handler's exception."""
    batches = iter(lambda: runner.run(following()), None)

    def traced() -> Iterator[T]:
        with kv._cluster.scan_span(name, prefix):
            yield from batches

    return traced() if is_tracing() else batches
