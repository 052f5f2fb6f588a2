"""The benchmark workloads: the requests of each scenario, and the keys they use.

A scenario is an entry in SCENARIOS: request types with their proportions. Each key is `bench:` followed by a number.
Keys are assigned to groups by the shard map at the start of the run. This module measures nothing: a request that
returns has succeeded, and one that raises has failed or has an unknown outcome.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import floor

from raftkv.bench.plan import KEY_PREFIX, BadPlan, Plan
from raftkv.bench.zipf import Scrambled, Zipf
from raftkv.client.kv import RaftKV
from raftkv.client.tasks import gather_ordered
from raftkv.client.txn.attempts import run_transaction
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.slots import shard_of
from raftkv.protocol.errors import TooLarge
from raftkv.protocol.limits import TXN_BYTES_MAX

COMMON_KEYS = 4
"""How many keys are the common ones, for which clients compete as `--conflict` says: in all, or in each group if the
scenario chooses keys by group."""
SCAN_PAIRS_MAX = 100
"""The most keys that a scan of YCSB's workload E reads."""
SCAN_DIGITS = 2
"""A scan reads keys whose numbers differ only in so many last digits. There are SCAN_PAIRS_MAX of them."""
VALUE_POOL_BYTES = 1 << 20
"""Values are slices of a pool of random bytes. It is far larger than a table's block, whose values would otherwise
overlap and compress."""
_KEY_FORMAT = KEY_PREFIX + b"%010d"


class KeyMissing(Exception):
    """A key that was loaded isn't there."""


class Client:
    """One client of the SDK with one request at a time. `number` is its number among the clients of all processes."""

    def __init__(self, kv: RaftKV, number: int, seed: int) -> None:
        self.kv = kv
        self.number = number
        self.rng = random.Random(f"{seed} client {number}")
        self.failed_attempts = 0

    async def read(self, key: bytes) -> None:
        if await self.kv.get(key) is None:
            raise KeyMissing

    async def transact(self, body: Callable[[Transaction], Awaitable[None]]) -> None:
        attempts = self.kv.attempts()
        try:
            await run_transaction(attempts, body)
        finally:
            self.failed_attempts += attempts.failures


class World:
    """The keys and values that the requests of one loading process use. `owners` has the gid that serves each shard."""

    def __init__(self, plan: Plan, owners: Sequence[int], process: int = 0) -> None:
        self.plan = plan
        self.inserted: list[int] = []
        """The numbers of the keys that this process has inserted, in the order in which that was acknowledged."""
        self._owners = owners
        self._next_insert = plan.keys + process
        self._values = random.Random(f"{plan.seed} values {process}").randbytes(VALUE_POOL_BYTES + plan.value_bytes)
        self._zipf = Zipf()
        self._scrambled = Scrambled(plan.keys)

    @staticmethod
    def key(number: int) -> bytes:
        return _KEY_FORMAT % number

    def value(self, rng: random.Random) -> bytes:
        """Return random bytes, which no server can compress."""
        start = floor(rng.random() * VALUE_POOL_BYTES)  # several times faster than randrange
        return self._values[start : start + self.plan.value_bytes]

    def uniform(self, client: Client) -> bytes:
        return _KEY_FORMAT % floor(client.rng.random() * self.plan.keys)

    def hot(self, client: Client) -> bytes:
        """Draw one of the few common keys, for which clients compete, with the probability `conflict`, else any key."""
        rng = client.rng
        if rng.random() >= self.plan.conflict:
            return self.uniform(client)
        return self.key(rng.randrange(min(COMMON_KEYS, self.plan.keys)))

    def zipfian(self, client: Client) -> bytes:
        return self.key(self._scrambled.draw(client.rng))

    def latest(self, client: Client) -> bytes:
        """Draw a key by its age, with Zipfian frequencies: the last one that this process has inserted is the
        likeliest."""
        age = self._zipf.draw(client.rng, self.plan.keys + len(self.inserted))
        if age < len(self.inserted):
            return self.key(self.inserted[-1 - age])
        return self.key(self.plan.keys - 1 - (age - len(self.inserted)))

    async def insert(self, client: Client) -> None:
        number = self._next_insert
        self._next_insert += self.plan.processes
        await client.kv.put(self.key(number), self.value(client.rng))
        self.inserted.append(number)

    # ---- by group

    def key_of_each_group(self) -> list[bytes]:
        """Return one of the plan's keys for each group that the requests touch."""
        if SCENARIOS[self.plan.scenario].by_group:
            return [keys[0] for keys in self.groups]
        gids = len(set(self._owners))
        by_gid: dict[int, bytes] = {}
        for key in map(self.key, range(self.plan.keys)):
            by_gid.setdefault(self._owners[shard_of(key, len(self._owners))], key)
            if len(by_gid) == gids:
                break
        return list(by_gid.values())

    @cached_property
    def groups(self) -> list[list[bytes]]:
        """The keys of each group that the requests touch. Keys and groups are in ascending order."""
        gids = sorted({gid for gid in self._owners if gid})
        wanted = self.plan.groups or len(gids)
        if wanted > len(gids):
            raise BadPlan(f"--groups {wanted}: only {len(gids)} of the cluster's groups serve shards")
        by_gid: dict[int, list[bytes]] = {gid: [] for gid in gids[:wanted]}
        for key in map(self.key, range(self.plan.keys)):
            gid = self._owners[shard_of(key, len(self._owners))]
            if gid in by_gid:
                by_gid[gid].append(key)
        return list(by_gid.values())

    @cached_property
    def own_keys(self) -> int:
        """How many keys of each group every client has for itself: no other client uses them."""
        return (min(map(len, self.groups)) - COMMON_KEYS) // self.plan.clients

    def pair(self, client: Client) -> list[bytes]:
        """Draw two keys, from two groups if there are so many.

        With the probability `conflict` they are common keys, else keys that only this client uses.
        """
        rng = client.rng
        first, count = 0, COMMON_KEYS
        if rng.random() >= self.plan.conflict:
            first, count = COMMON_KEYS + client.number * self.own_keys, self.own_keys
        if len(self.groups) == 1:
            return self.sample(self.groups[0], 2, rng, first, count)
        return [keys[first + rng.randrange(count)] for keys in rng.sample(self.groups, 2)]

    def batch(self, client: Client, groups: Sequence[Sequence[bytes]]) -> list[bytes]:
        """Draw as many keys as `--batch` says, evenly from all `groups`."""
        size = self.plan.batch
        return [
            key
            for position, keys in enumerate(groups)
            for key in self.sample(keys, len(range(position, size, len(groups))), client.rng)
        ]

    def sample(
        self, keys: Sequence[bytes], size: int, rng: random.Random, first: int = 0, count: int | None = None
    ) -> list[bytes]:
        """Draw `size` different keys at random: of all `keys`, or of the `count` ones from position `first` on."""
        count = len(keys) if count is None else count
        return [keys[first + position] for position in rng.sample(range(count), size)]

    def check(self) -> None:
        """Raise BadPlan if there are too few keys or groups for the scenario."""
        plan = self.plan
        if not SCENARIOS[plan.scenario].by_group:
            return
        fewest = min(map(len, self.groups))
        need = 1
        if plan.scenario == "txn":
            need = COMMON_KEYS + 2 * plan.clients
        elif plan.scenario.startswith("batch"):
            need = plan.batch
            if plan.batch * (len(self.key(0)) + plan.value_bytes) > TXN_BYTES_MAX:
                raise BadPlan(
                    f"--batch {plan.batch} with {plan.value_bytes}-byte values exceeds the transaction size limit"
                )
        if plan.scenario in ("batch", "batch-cross") and len(self.groups) < 2:
            raise BadPlan(f"{plan.scenario} needs two groups that serve shards, and --groups must be at least 2")
        if fewest < need:
            raise BadPlan(f"--keys {plan.keys}: each group needs {need} keys, but one group has only {fewest}")


Operation = Callable[[World, Client], Awaitable[object]]
"""Makes one request. Those that only choose a key return the client's awaitable, which saves a coroutine."""


def get(world: World, client: Client) -> Awaitable[object]:
    return client.read(world.uniform(client))


def get_hot(world: World, client: Client) -> Awaitable[object]:
    return client.read(world.hot(client))


async def get_lock(world: World, client: Client) -> None:
    key = world.hot(client)

    async def body(txn: Transaction) -> None:
        if await txn.get(key, for_update=True) is None:
            raise KeyMissing

    await client.transact(body)


def put(world: World, client: Client) -> Awaitable[object]:
    return client.kv.put(world.uniform(client), world.value(client.rng))


async def append(world: World, client: Client) -> None:
    """Append to a key that no other kind of request uses, so that the values that are read keep their size."""
    key = KEY_PREFIX + b"append:%010d" % client.rng.randrange(world.plan.keys)
    try:
        await client.kv.append(key, world.value(client.rng))
    except TooLarge:
        await client.kv.put(key, b"")


async def txn(world: World, client: Client) -> None:
    keys = world.pair(client)

    async def body(txn: Transaction) -> None:
        for key in keys:
            if await txn.get(key) is None:
                raise KeyMissing
            await txn.put(key, world.value(client.rng))

    await client.transact(body)


async def batch_single(world: World, client: Client) -> None:
    await _batch(world, client, [client.rng.choice(world.groups)])


async def batch_cross(world: World, client: Client) -> None:
    await _batch(world, client, world.groups)


async def _batch(world: World, client: Client, groups: Sequence[Sequence[bytes]]) -> None:
    keys = world.batch(client, groups)

    async def body(txn: Transaction) -> None:
        for key in keys:
            await txn.put(key, world.value(client.rng))

    await client.transact(body)


async def fanout(world: World, client: Client) -> None:
    reads = [client.read(client.rng.choice(keys)) for keys in world.groups]
    await gather_ordered(reads, len(reads))


def read_zipfian(world: World, client: Client) -> Awaitable[object]:
    return client.read(world.zipfian(client))


def read_latest(world: World, client: Client) -> Awaitable[object]:
    return client.read(world.latest(client))


def update(world: World, client: Client) -> Awaitable[object]:
    return client.kv.put(world.zipfian(client), world.value(client.rng))


async def insert(world: World, client: Client) -> None:
    await world.insert(client)


async def scan(world: World, client: Client) -> None:
    prefix = world.zipfian(client)[:-SCAN_DIGITS]
    found = 0
    async for _ in client.kv.scan(prefix, limit=client.rng.randint(1, SCAN_PAIRS_MAX)):
        found += 1
    if not found:
        raise KeyMissing


async def read_modify_write(world: World, client: Client) -> None:
    """Read and write a key as YCSB does, without a transaction: others may write in between."""
    key = world.zipfian(client)
    await client.read(key)
    await client.kv.put(key, world.value(client.rng))


@dataclass(frozen=True, slots=True)
class Scenario:
    """One row of SCENARIOS.

    - `mix`: for each kind of request, its share of all requests and the function that makes it.
    - `loads`: whether the keys are stored before the measurement.
    - `by_group`: whether requests choose their keys by group.
    - `conflict`: the share of requests on common keys if --conflict isn't given; None if the scenario has no common
      keys.
    """

    about: str
    mix: Mapping[str, tuple[float, Operation]]
    loads: bool = True
    by_group: bool = False
    conflict: float | None = None


SCENARIOS: Mapping[str, Scenario] = {
    "get": Scenario("Get, uniform keys", {"get": (1, get)}),
    "get-hot": Scenario(
        f"Get; --conflict percent of the requests go to {COMMON_KEYS} hot keys", {"get": (1, get_hot)}, conflict=0.9
    ),
    "get-lock": Scenario(
        "a transaction that locks and reads one key; --conflict as for get-hot",
        {"get-lock": (1, get_lock)},
        conflict=0.0,
    ),
    "put": Scenario("Put, uniform keys", {"put": (1, put)}, loads=False),
    "append": Scenario("Append, uniform keys; the values keep growing", {"append": (1, append)}, loads=False),
    "mixed": Scenario(
        "60 % Get, 30 % Put, 10 % Append", {"get": (0.6, get), "put": (0.3, put), "append": (0.1, append)}
    ),
    "txn": Scenario(
        f"a read-write transaction on two keys in two groups; --conflict uses {COMMON_KEYS} hot keys per group",
        {"txn": (1, txn)},
        by_group=True,
        conflict=0.1,
    ),
    "batch": Scenario(
        "50 % batch-single, 50 % batch-cross",
        {"batch-single": (0.5, batch_single), "batch-cross": (0.5, batch_cross)},
        loads=False,
        by_group=True,
    ),
    "batch-single": Scenario(
        "a transaction that writes --batch keys, all in one group",
        {"batch-single": (1, batch_single)},
        loads=False,
        by_group=True,
    ),
    "batch-cross": Scenario(
        "a transaction that writes --batch keys, spread over --groups groups",
        {"batch-cross": (1, batch_cross)},
        loads=False,
        by_group=True,
    ),
    "fanout": Scenario(
        "parallel Gets, one in each of --groups groups; the slowest sets the latency",
        {"fanout": (1, fanout)},
        by_group=True,
    ),
    "ycsb-a": Scenario("50 % read, 50 % update", {"read": (0.5, read_zipfian), "update": (0.5, update)}),
    "ycsb-b": Scenario("95 % read, 5 % update", {"read": (0.95, read_zipfian), "update": (0.05, update)}),
    "ycsb-c": Scenario("read", {"read": (1, read_zipfian)}),
    "ycsb-d": Scenario(
        "95 % read of the latest keys, 5 % insert", {"read": (0.95, read_latest), "insert": (0.05, insert)}
    ),
    "ycsb-e": Scenario(
        f"95 % scan of 1 to {SCAN_PAIRS_MAX} keys of a short prefix, 5 % insert",
        {"scan": (0.95, scan), "insert": (0.05, insert)},
    ),
    "ycsb-f": Scenario(
        "50 % read, 50 % read-modify-write",
        {"read": (0.5, read_zipfian), "read-modify-write": (0.5, read_modify_write)},
    ),
}
