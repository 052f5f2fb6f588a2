"""The scans of the blocking client and of its snapshots: they run the event loop once for each batch."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Generator

from raftkv.client.blocking.runner import Runner
from raftkv.client.kv import RaftKV
from raftkv.client.ranges.names import Name
from raftkv.client.ranges.scan import Pair, strings_in
from raftkv.machines.key_ranges import KeyRange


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

    # No cleanup: it would run in a finalizer, where Python discards the exceptions of signal handlers.
    while (batch := runner.run(following())) is not None:
        yield from batch if keys_only else strings_in(batch, skipped)


def blocking_ls(
    runner: Runner, kv: RaftKV, prefix: bytes | str, delimiter: bytes | str | None
) -> Generator[bytes, None, None]:
    batches = kv._names(prefix, delimiter)

    async def following() -> list[Name] | None:
        return await anext(batches, None)

    while (batch := runner.run(following())) is not None:
        yield from (each.name for each in batch)
