"""`RedisSource` reads all keys of a Redis server, or of all primaries of a Redis Cluster."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, Callable, Iterator

from raftkv.cli.files.records import Incomplete, Record, Unavailable, Unreadable, Unsupported
from raftkv.cli.kv.from_redis.keys import Database
from raftkv.cli.kv.from_redis.server import CHANGING, MayFail, Server, parse_url
from raftkv.cli.output.results import count

PROBED_DATABASES = 32
_NO_DATABASE = 2**31 - 1
_READS = re.compile(
    r"cmdstat_(?:[hs]?scan|h?pttl|type|get|getrange|strlen|[hlx]len|[sz]card|[lxz]range|xinfo|memory|select|info|ping"
    r"|auth|hello|client|cluster|command|config|dbsize|latency|slowlog|replconf|save|bgsave|lastsave)\b"
)
"""The statistics of the commands that an import, a replica or a monitoring agent sends."""


class RedisSource:
    """Has the interface of `PairFile`, but measures sizes and positions in keys, and ends with `aclose`.

    After `open`, `database` is the one in the URL, or None for all. Unless it `allows_writes`, it raises
    Incomplete after the last key if a server was written meanwhile.
    """

    has_distinct_keys = has_known_end = True
    is_resumable = False
    line = 0
    known = ()

    def __init__(self, url: str, timeout_s: float, tell: Callable[[str], None], *, allows_writes: bool) -> None:
        self.how = ""
        self.size_bytes = 0
        self.database: int | None = None
        self._text = url
        self._timeout_s = timeout_s
        self._tell = tell
        self._allows_writes = allows_writes
        self._servers: list[Server] = []
        self._before: dict[Server, dict[str, str]] = {}
        """The INFO of each server to read, from before the first key was read."""
        self._numbers: dict[Server, list[int]] = {}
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
            self._check(server, before)
            if mode == "cluster":
                await _check_no_migration(server)
            self._numbers[server] = await self._databases(server, before)
            await server.close()  # the server may close an idle connection before its turn
            counts = "".join(before.get(f"db{number}", "") + "," for number in self._numbers[server])
            self.size_bytes += sum(map(int, re.findall(r"\bkeys=(\d+)", counts)))
        numbers = ", ".join(map(str, sorted(set().union(*self._numbers.values()))))
        where = f" in database{'s' if ',' in numbers else ''} {numbers}" if numbers else ""
        product = (
            f"Valkey {info['valkey_version']}" if "valkey_version" in info else f"Redis {info.get('redis_version')}"
        )
        cluster = f", a cluster of {count(len(self._before), 'shard')}" if mode == "cluster" else ""
        self.how = f"{product}{cluster}: {count(self.size_bytes, 'key')}{where}"

    def _check(self, server: Server, info: dict[str, str]) -> None:
        if "# Keyspace" not in info:
            raise Unsupported(f"the INFO of {server.address} doesn't list databases: specify Redis itself, not a proxy")
        if "1" in (info.get("loading"), info.get("master_sync_in_progress")):
            raise Unavailable(f"{server.address} is still loading its data: try again when it has finished")
        _check_link(server, info)
        if info.get("number_of_functions", "0") != "0" and server is next(iter(self._before)):
            self._tell("warning: Redis functions (FUNCTION LIST) are not copied, because RaftKV has only EVAL")

    async def _databases(self, server: Server, info: dict[str, str]) -> list[int]:
        """Return the databases to read. INFO may be out of date, so it only adds to those in which SCAN finds keys."""
        if self.database is not None:
            return [self.database]
        if await server.ask([MayFail((b"SELECT", _NO_DATABASE))]) != [None]:  # Kvrocks ignores SELECT
            return [0]
        found = {int(name[2:]) for name in info if re.fullmatch(r"db\d+", name)}
        numbers = range(PROBED_DATABASES)
        while True:
            probes = [each for number in numbers for each in (MayFail((b"SELECT", number)), (b"SCAN", 0, b"COUNT", 1))]
            replies = await server.ask(probes)
            for number, selected, page in zip(numbers, replies[::2], replies[1::2], strict=True):
                if number and selected is None:
                    return sorted(found)
                if page != [b"0", []]:
                    found.add(number)
            numbers = range(numbers.stop, numbers.stop + PROBED_DATABASES)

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
        for server, numbers in self._numbers.items():
            for number in numbers:
                await server.close()  # a new connection is in database 0, and a cluster may have no SELECT
                await server.ask([(b"SELECT", number)] if number else [])
                database = Database(server, number, position)
                async for records in database.records():
                    if records:
                        yield records
                position = database.position
            await server.close()
        for server, before in self._before.items():
            _check_link(server, after := await server.info())
            if not self._allows_writes and (how := _how_written(before, after)):
                advice = f"{CHANGING}, and repeat; an import then needs --overwrite"
                raise Incomplete(f"{server.address} {how} meanwhile, so keys may differ: {advice}")


def _check_link(server: Server, info: dict[str, str]) -> None:
    if info.get("master_link_status") == "down":
        advice = "specify the primary, or promote this replica with `REPLICAOF NO ONE`"
        raise Incomplete(f"{server.address} is a replica that has lost its primary, so it may be stale: {advice}")


async def _check_no_migration(server: Server) -> None:
    """Some keys of a migrating slot are on a node that doesn't serve them yet, and may not be listed in the slots."""
    (nodes,) = await server.ask([(b"CLUSTER", b"NODES")])
    if slot := re.search(rb"\[(\d+)-[<>]-", nodes):
        advice = "wait for the resharding, or finish it with `redis-cli --cluster fix`"
        raise Unsupported(f"{server.address} is migrating slot {int(slot[1])}: {advice}")


def _how_written(before: dict[str, str], after: dict[str, str]) -> str:
    """Say whether a server was written between two INFOs; an empty string if not.

    A save resets the number of unsaved changes, and Kvrocks has none. Then only the counts of commands can tell.
    """
    changed = {name for name in before.keys() | after.keys() if before.get(name) != after.get(name)}
    changes = "rdb_changes_since_last_save"
    if changes in after and not changed & {"rdb_last_save_time", "rdb_saves"}:
        return "was written" if changes in changed else ""
    commands = [name for name in changed if name.startswith("cmdstat_")]
    is_unknown = not commands and changes in after
    return "may have been written by another client" if is_unknown or not all(map(_READS.match, commands)) else ""
