"""Commands that iterate over all shards, using the `Scanner` of `execution/scanning.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftkv.daemons.redis.wire.parser import Request

if TYPE_CHECKING:
    from raftkv.daemons.redis.gateway import Gateway


async def scan(gateway: Gateway, database: int, args: Request) -> Any:
    return await gateway.scanner.scan(args, gateway.scope(database))


def answer_here(gateway: Gateway, args: Request) -> Any:
    """Return the position of a cursor to the daemon at which its SCAN continues."""
    return gateway.scanner.cursors.answer(args)


async def keys(gateway: Gateway, database: int, args: Request) -> Any:
    return await gateway.scanner.keys(args[1], gateway.scope(database))


async def dbsize(gateway: Gateway, database: int, args: Request) -> Any:
    return await gateway.key_counts.count(gateway.scope(database))


async def randomkey(gateway: Gateway, database: int, args: Request) -> Any:
    return await gateway.scanner.random_key(gateway.scope(database))


async def flush(gateway: Gateway, database: int, args: Request) -> Any:
    """FLUSHDB and FLUSHALL."""
    return await gateway.scanner.flush(args, gateway.scope(database if args[0].upper() == b"FLUSHDB" else None))
