"""`RedisSource` reads all keys of a Redis server, or of all primaries of a Redis Cluster."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Iterator

from raftkv.cli.commands.data.from_redis.keys import Database
from raftkv.cli.commands.data.from_redis.server import CHANGING, Server, parse_url
from raftkv.cli.files.records import Record, Unavailable, Unreadable, Unsupported
from raftkv.cli.output.results import count


class RedisSource:
    """Has the interface of `PairFile`, but measures sizes and positions in keys, and ends with `aclose`.

    After `open`, `database` is the one in the URL, or None for all.
    """

    has_distinct_keys = True
    is_resumable = False
    line = 0
    known = ()

    def __init__(self, url: str, timeout_s: float, tell: Callable[[str], None]) -> None:
        self.how = ""
        self.size_bytes = 0
        self.database: int | None = None
        self._text = url
        self._timeout_s = timeout_s
        self._tell = tell
        self._servers: list[Server] = []
        self._before: dict[Server, dict[str, str]] = {}
        """The INFO of each server to read, from before the first key was read."""
        self._batches = self._read()
        self._ahead: asyncio.Task[list[Record] | None] | None = None

    def position_of(self, record: Record) -> int:
        return record.end

    async def open(self) -> None:
        """Find the servers and their databases. Raises Unreadable."""
        url = parse_url(self._text)
        self.database = url.database
        self._servers.append(first := Server(url, self._timeout_s))
        info = await first.info()
        if "raftkv_version" in info:  # if it is the target, each key would be replaced while it is read
            raise Unreadable(f"{first.address} is a RaftKV daemon, not Redis: use Export and Import, or a backup")
        mode = info.get("redis_mode") or info.get("server_mode")
        if mode == "sentinel":
            raise Unreadable(f"{first.address} is a Sentinel: specify the primary, which `SENTINEL MASTERS` lists")
        if url.database:
            await first.ask([(b"SELECT", url.database)])
        if mode == "cluster":
            (ranges,) = await first.ask([(b"CLUSTER", b"SLOTS")])
            if not ranges:
                raise Unavailable(f"{first.address} is in cluster mode, but knows no node that serves a slot")
            primaries = sorted({((host or b"").decode(), port) for _, _, (host, port, *_), *_ in ranges})
            for host, port in primaries:  # an empty host, or ?, is that of the node that answers
                self._servers.append(Server(url._replace(host=host.strip("?") or url.host, port=port), self._timeout_s))
        for server in self._servers[1:] or [first]:
            self._before[server] = before = await server.info()
            if mode == "cluster":
                await _check_no_migration(server)
            await server.close()  # the server may close an idle connection before its turn
            self._check(server, before)
        databases = [each for before in self._before.values() for each in self._databases(before).items()]
        self.size_bytes = sum(int(re.findall(r"keys=(\d+)", counts)[0]) for _, counts in databases)
        numbers = ", ".join(map(str, sorted({number for number, _ in databases})))
        where = f" in database{'s' if ',' in numbers else ''} {numbers}" if numbers else ""
        product = (
            f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info.get('redis_version')}"
        )
        cluster = f", a cluster of {count(len(self._before), 'shard')}" if mode == "cluster" else ""
        self.how = (
            f"{product}{cluster}: {count(self.size_bytes, 'key')}{where}; "
            "this is a copy, not replication, so stop all writers first"
        )

    def _check(self, server: Server, info: dict[str, str]) -> None:
        if "# Keyspace" not in info:
            raise Unsupported(f"the INFO of {server.address} doesn't list databases: specify Redis itself, not a proxy")
        if "1" in (info.get("loading"), info.get("master_sync_in_progress")):
            raise Unavailable(f"{server.address} is still loading its data: try again when it has finished")
        if info.get("master_link_status") == "down":
            self._tell(f"warning: {server.address} is a replica that has lost its primary, so its data may be stale")
        if info.get("number_of_functions", "0") != "0" and server is next(iter(self._before)):
            self._tell("warning: Redis functions (FUNCTION LIST) are not copied, because RaftKV has only EVAL")

    def _databases(self, info: dict[str, str]) -> dict[int, str]:
        """Return the databases to read that have keys, each with its line of INFO."""
        found = {int(name[2:]): counts for name, counts in info.items() if re.fullmatch(r"db\d+", name)}
        return {number: counts for number, counts in found.items() if self.database in (None, number)}

    async def aclose(self) -> None:
        if self._ahead is not None:
            self._ahead.cancel()
            await asyncio.gather(self._ahead, return_exceptions=True)
        await self._batches.aclose()
        for server in self._servers:
            await server.close()

    async def more(self) -> Iterator[Record] | None:
        """Return the next records; None at the end. Raises Unreadable."""
        records = await (self._ahead or self._next())
        if records is None:
            return None
        self._ahead = asyncio.get_running_loop().create_task(self._next())
        await asyncio.sleep(0)  # sends the next request, so that Redis works while the caller does
        return iter(records)

    async def _next(self) -> list[Record] | None:
        return await anext(self._batches, None)

    async def _read(self) -> AsyncGenerator[list[Record], None]:
        position = 0
        for server, before in self._before.items():
            for number in self._databases(before):
                await server.close()  # a new connection is in database 0, and a cluster may have no SELECT
                await server.ask([(b"SELECT", number)] if number else [])
                database = Database(server, number, position)
                async for records in database.records():
                    if records:
                        yield records
                position = database.position
            await server.close()
        for server, before in self._before.items():
            if _was_written(before, await server.info()):
                self._tell(
                    f"warning: {server.address} was written meanwhile, so keys may differ: {CHANGING}, and repeat"
                )


async def _check_no_migration(server: Server) -> None:
    """Some keys of a migrating slot are on a node that doesn't serve them yet, and may not be listed in the slots."""
    (nodes,) = await server.ask([(b"CLUSTER", b"NODES")])
    if slot := re.search(rb"\[(\d+)-[<>]-", nodes):
        advice = "wait for the resharding, or finish it with `redis-cli --cluster fix`"
        raise Unsupported(f"{server.address} is migrating slot {int(slot[1])}: {advice}")


def _was_written(before: dict[str, str], after: dict[str, str]) -> bool:
    """Compare the number of unsaved changes, which a save resets. So a write just before a save goes unnoticed."""
    changes, saves = "rdb_changes_since_last_save", ("rdb_last_save_time", "rdb_saves")
    has_saved = any(before.get(name) != after.get(name) for name in saves)
    return after.get(changes, "0") != ("0" if has_saved else before.get(changes, "0"))
