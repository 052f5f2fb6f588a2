"""What the command line says when the SDK gives a request up: the whole line, for every way in which that happens.

The lines are in testdata/error_lines/, as the real SDK and a scripted cluster make them. Addresses have names there.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

import pytest

from raftkv.cli.interpreter.calls import run_call
from raftkv.cli.interpreter.oneshot import error_message
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.session import Session, Settings
from raftkv.cli.interpreter.words import split_words
from raftkv.client.admin.controllers import Controllers
from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.machines.shard_map import ShardMap
from raftkv.protocol.errors import Unavailable
from raftkv.protocol.messages import Verb
from tests.cli.golden import agrees
from tests.client.fakes import Asked, FakeCluster, Rule, drop, on_verb, refusing
from tests.client.txn_fakes import COORDINATORS, TxnCluster
from tests.virtual import run_virtual

FC = TypeVar("FC", bound=FakeCluster)

TIMEOUT_S = 0.4

KV_LINES = (
    "get k",
    'get "it\'s"',
    f"get {'long' * 20}",
    "put k v",
    "append k v",
    "cas k a b",
    "delete k",
    "scan",
    "scan k",
    "begin",
    "txn status 0000000000000001aaaaaaaaaaaaaaaa",
    "txn resolve 0000000000000001aaaaaaaaaaaaaaaa",
)
CTL_LINES = ("query", "query 1", "join 3:127.0.0.1:1", "leave 1", "move 3 1", "txns")


class Connector:
    """Clients of the SDK that ask the replicas in the same order every time."""

    def replace_secret(self, user: str, secret: str) -> bool:
        return False

    def backups(self, controllers: Sequence[str], timeout_s: float) -> Any:
        raise AssertionError("backups are tested with real daemons")

    def kv(self, controllers: Sequence[str], timeout_s: float) -> RaftKV:
        return RaftKV(controllers, timeout_s=timeout_s, rng=random.Random(1))

    def collections(self, kv: RaftKV) -> Collections:
        return Collections(kv)

    def controllers(self, controllers: Sequence[str], timeout_s: float) -> Controllers:
        return Controllers(controllers, timeout_s=timeout_s, rng=random.Random(1))


async def said(controllers: Sequence[str], line: str, program: str = "raftkv-kv") -> list[str]:
    """What is printed on the commands of `line`, which are separated by semicolons."""
    session = Session(Settings(program, tuple(controllers), TIMEOUT_S), Connector())
    lines = []
    try:
        for command in line.split("; "):
            words = split_words(command.encode())
            call = parse(command_table(program), words, environment={}, on_a_line=True).call()
            try:
                result = await run_call(session, call)
                if hasattr(result, "pairs"):
                    async for _ in result.pairs:
                        pass
            except Exception as error:
                lines.append(error_message(session, call, error))
    finally:
        await session.close()
    return lines


async def all_said(controllers: Sequence[str], lines: Sequence[str], program: str = "raftkv-kv") -> list[str]:
    """The same for several lines at once, each in a session of its own."""
    found = await asyncio.gather(*(said(controllers, line, program) for line in lines))
    return [line for lines in found for line in lines]


def named(lines: list[str], names: Mapping[str, Sequence[str]]) -> list[str]:
    """The lines with `a0`, `a1` … for the addresses `names['a']`."""
    for name, addresses in names.items():
        for number, address in enumerate(addresses):
            lines = [line.replace(address, f"{name}{number}") for line in lines]
    return lines


@asynccontextmanager
async def served(cluster: FC) -> AsyncIterator[FC]:
    """A cluster while it runs."""
    await cluster.start()
    try:
        yield cluster
    finally:
        cluster.stop()


def dead_addresses(count: int) -> tuple[str, ...]:
    """Addresses that refuse connections on the simulated network."""
    return tuple(f"127.0.0.1:{20_000 + number}" for number in range(count))


def names_of(cluster: FakeCluster) -> dict[str, list[str]]:
    """For `named`."""
    groups = {"controller-": cluster.controllers}
    groups |= {f"group-{gid}-": members for gid, members in cluster.groups.items()}
    if isinstance(cluster, TxnCluster):
        groups["coordinator-"] = cluster.coordinators
    return {name: [server.address for server in servers] for name, servers in groups.items()}


def die_with_the_group(asked: Asked) -> bool:
    """The request is lost, and so are all replicas of the group."""
    for server in asked.server.cluster.groups[asked.server.hello.gid]:
        server.stop()
    return True


async def nothing_runs() -> list[str]:
    controllers = dead_addresses(3)
    lines = await all_said(controllers, KV_LINES)
    lines += await all_said(controllers, CTL_LINES, "raftkv-ctl")
    return named(lines, {"controller-": controllers})


async def no_controller_leads() -> list[str]:
    async with served(FakeCluster()) as cluster:
        cluster.leaders[0] = None
        lines = await all_said(cluster.addresses, KV_LINES[:3])
        lines += await said(cluster.addresses, "query", "raftkv-ctl")
        return named(lines, {"controller-": cluster.addresses})


async def a_group_is_dead() -> list[str]:
    """Beside coordinators who know nothing of its transactions."""
    dead = dead_addresses(3)
    async with served(TxnCluster()) as cluster:
        cluster.shard_map = ShardMap(1, (1,) * cluster.shards, {1: dead})
        lines = await all_said(cluster.addresses, (*KV_LINES, "begin; put k v; commit"))
        return named(lines, {"controller-": cluster.addresses, "group-1-": dead})


async def one_replica_is_left() -> list[str]:
    """It takes writes, and can't commit any."""
    dead = dead_addresses(2)
    async with served(FakeCluster()) as cluster:
        left = cluster.groups[1][0]
        left.rules.append(on_verb(Verb.WRITE, drop))
        left.rules.append(on_verb(Verb.READ, refusing(Unavailable("no majority agrees that this replica leads"))))
        lines = []
        for members in ((left.address, *dead), (*dead, left.address)):
            cluster.shard_map = ShardMap(1, (1,) * cluster.shards, {1: members})
            lines += await all_said(cluster.addresses, KV_LINES[:8])
        return named(lines, {"left": [left.address], "dead-": dead})


async def a_write_is_lost_with_its_group() -> list[str]:
    async with served(FakeCluster()) as cluster:
        cluster.everywhere(1, on_verb(Verb.WRITE, die_with_the_group))
        cluster.everywhere(2, on_verb(Verb.WRITE, die_with_the_group))
        lines = await said(cluster.addresses, "put k v")
        return named(lines, names_of(cluster))


async def there_is_no_group() -> list[str]:
    async with served(FakeCluster()) as cluster:
        cluster.shard_map = ShardMap.initial(cluster.shards)
        return named(await all_said(cluster.addresses, KV_LINES[:8]), {"controller-": cluster.addresses})


async def a_commit_is_lost() -> list[str]:
    """At one group and over two; with coordinators and without."""

    async def one(keys: Sequence[str], rule: Rule, *, with_coordinators: bool) -> list[str]:
        async with served(TxnCluster(with_coordinators=with_coordinators)) as cluster:
            for gid in (1, 2):
                cluster.everywhere(gid, on_verb(Verb.TXN, rule))
            cluster.everywhere(COORDINATORS, on_verb(Verb.COORDINATE, drop))
            puts = "; ".join(f"put {key} v" for key in keys)
            lines = await said(cluster.addresses, f"begin; {puts}; commit")
            return [re.sub("[0-9a-f]{32}", "TXID", line) for line in named(lines, names_of(cluster))]

    found = await asyncio.gather(
        *(
            one(keys, rule, with_coordinators=with_coordinators)
            for with_coordinators in (True, False)
            for keys in (("k",), ("k", "k2"))
            for rule in (drop, die_with_the_group)
        )
    )
    return [line for lines in found for line in lines]


CASES: dict[str, Callable[[], Coroutine[Any, Any, list[str]]]] = {
    "nothing runs": nothing_runs,
    "no controller leads": no_controller_leads,
    "a group is dead": a_group_is_dead,
    "one replica is left": one_replica_is_left,
    "a write is lost with its group": a_write_is_lost_with_its_group,
    "there is no group": there_is_no_group,
    "a commit is lost": a_commit_is_lost,
}


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_the_line_of_a_request_that_was_given_up(case: str) -> None:
    lines = run_virtual(CASES[case]())
    agrees(f"error_lines/{case.replace(' ', '_')}.txt", "".join(f"{line}\n" for line in lines))
