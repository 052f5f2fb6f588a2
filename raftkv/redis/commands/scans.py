"""Commands that iterate over all shards, using the `Scanner` of `execution/scanning.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.redis.execution.scanning import EVERYTHING, scope_of
from raftkv.redis.wire.parser import Request

if TYPE_CHECKING:
    from raftkv.redis.gateway import Gateway


async def read(gateway: Gateway, database: int, args: Request) -> Any:
    """KEYS, SCAN, DBSIZE and RANDOMKEY, outside of scripts and MULTI."""
    return await gateway.scanner.read(database, args)


def answer_here(gateway: Gateway, args: Request) -> Any:
    """Return the position of a cursor to the daemon at which its SCAN continues."""
    return gateway.scanner.cursors.answer(args)


async def flush(gateway: Gateway, database: int, args: Request) -> Any:
    """FLUSHDB and FLUSHALL."""
    return await gateway.scanner.flush(args, scope_of(database) if args[0].upper() == b"FLUSHDB" else EVERYTHING)
