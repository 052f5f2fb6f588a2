"""Send a request at each documented size limit, and measure how long it delays another client of the group.

    python -m bench.limits [--only NAME,…] [--large-values N] [--election-timeout 5s]

The cluster has two groups and coordinators, with three replicas each. The other client alternates a put and a get. The
script fails if a request fails, or if any group holds an election. A busy machine needs a longer election timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import time
from collections.abc import Callable, Iterator

import redis

from bench.common import cpu_s, parser_of, temporary_cluster
from bench.timeline import SPAWN
from raftkv import Controllers, SyncRaftKV
from raftkv.protocol.errors import BadRequest, Malformed, RaftKVError
from raftkv.protocol.limits import FRAME_BYTES_MAX, KEY_BYTES_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX, VALUE_BYTES_MAX
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.transport.channel import Channel
from tests.system.cluster import Cluster

MIB = 1 << 20
TIMEOUT_S = 60.0
ARGUMENTS_MAX = 131_072
SETTLED_ROUNDS = 40
CASES = {}


def case(function):
    """Register a generator that prepares data, yields, and then sends the measured request."""
    CASES[function.__name__] = function
    return function


class Bench:
    """Clients of the cluster, and keys. `here` is a hash tag of group 1, and `there` one of group 2."""

    def __init__(self, cluster: Cluster, large_values: int) -> None:
        self.cluster = cluster
        self.large_values = large_values
        self.kv = cluster.client(TIMEOUT_S)
        self.here, self.there = (b"{%s}" % cluster.key_of(gid) for gid in (1, 2))
        self.key = b""
        """Differs from case to case, and is the prefix of `keys`."""

    def begin(self, name: str) -> None:
        """Begin a case, with a Redis client of the current leader."""
        self.key = self.here + name.encode()
        self.redis = redis.Redis(port=self.cluster.leader(1).redis_port, socket_timeout=TIMEOUT_S, retry=None)
        self.call = self.redis.execute_command

    def keys(self, count: int, tag: bytes = b"") -> list[bytes]:
        return [b"%s%s:%06d" % (tag, self.key, number) for number in range(count)]

    def stored(self, count: int, value_bytes: int, tag: bytes = b"") -> list[bytes]:
        """Store JSON documents, which the engine has to decompress, and return their keys."""
        record = json.dumps({"id": 1, "name": "customer", "active": True}).encode()
        value, keys = (record * (value_bytes // len(record) + 1))[:value_bytes], self.keys(count, tag)
        self.kv.put_many((key, value) for key in keys)
        return keys

    def members(self, count: int) -> list[bytes]:
        return [b"user:%d" % number for number in random.Random(0).sample(range(count), count)]

    def multi(self, commands) -> None:
        with self.redis.pipeline() as pipeline:
            for command in commands:
                pipeline.execute_command(*command)
            pipeline.execute()


# ---- native clients


@case
def key_and_value(b: Bench):
    yield
    b.kv.put(b.key.ljust(KEY_BYTES_MAX), random.randbytes(VALUE_BYTES_MAX))


def _full_transaction(b: Bench, keys: list[bytes]):
    value = random.randbytes(TXN_BYTES_MAX // len(keys) - max(map(len, keys)))
    yield
    b.kv.commit_if({}, dict.fromkeys(keys, value))


@case
def transaction(b: Bench):
    yield from _full_transaction(b, b.keys(TXN_KEYS_MAX))


@case
def transaction_across_groups(b: Bench):
    yield from _full_transaction(b, b.keys(TXN_KEYS_MAX - 1) + b.keys(1, b.there))


@case
def transaction_over_all_shards(b: Bench):
    """Run it with `--shards 16384` too."""
    yield from _full_transaction(b, [b"spread:%06d" % number for number in range(TXN_KEYS_MAX)])


@case
def transaction_of_long_keys(b: Bench):
    yield from _full_transaction(b, [key.ljust(KEY_BYTES_MAX) for key in b.keys(TXN_BYTES_MAX // KEY_BYTES_MAX)])


@case
def transaction_ranges(b: Bench):
    b.stored(TXN_KEYS_MAX - 1_000, 100)
    with b.kv.transaction() as txn:
        for number in range(1_024):
            txn.count(b"%s:%05d" % (b.key, number))
        txn.put(b.key, b"")
        yield


@case
def transaction_scan(b: Bench):
    b.stored(64, MIB - 100)
    yield
    with b.kv.transaction() as txn:
        list(txn.scan(b.key))
        txn.put(b.here, b"")


@case
def transaction_locks(b: Bench):
    yield
    with b.kv.transaction() as txn:
        txn.lock(*b.keys(TXN_KEYS_MAX))


@case
def exists_and_delete_large_values(b: Bench):
    keys = b.stored(b.large_values, MIB)
    yield
    b.kv.existing(keys[::2])
    b.kv.commit_if({}, dict.fromkeys(keys))


@case
def delete_prefix_of_large_values(b: Bench):
    b.stored(min(b.large_values, 600), MIB)
    yield
    b.kv.delete_prefix(b.key)


@case
def message(b: Bench):
    """A frame of the largest size, with nearly the most items. No valid request is as large."""
    body = [0, [[bytes(13)] * 62_500] * 16, bytes(FRAME_BYTES_MAX - 15_001_000)]
    yield
    asyncio.run(_send(b.cluster.leader(1).address, body))


async def _send(address: str, body: list) -> None:
    channel = await Channel.open(address, Hello.of_client())
    with contextlib.closing(channel), contextlib.suppress(BadRequest, Malformed):
        await channel.request(Verb.READ, body, timeout_s=TIMEOUT_S)


# ---- Redis clients


@case
def redis_arguments(b: Bench):
    keys = b.stored(ARGUMENTS_MAX - 1, 10)
    yield
    b.call("MGET", *keys)


@case
def redis_command_size(b: Bench):
    keys = [key.ljust(8_000) for key in b.keys(4_150)]
    yield
    b.call("EXISTS", *keys)


@case
def redis_reply(b: Bench):
    keys = b.stored(64, MIB - 100)
    yield
    b.call("MGET", *keys)


@case
def redis_delete_across_nodes(b: Bench):
    keys = b.stored(min(b.large_values, 255), MIB) + b.stored(1, 1, b.there)
    yield
    b.call("DEL", *keys)


@case
def redis_delete_large_values(b: Bench):
    keys = b.stored(b.large_values, MIB)
    yield
    b.call("DEL", *keys)


@case
def sadd_and_spop(b: Bench):
    members = b.members(100_000)
    yield
    b.call("SADD", b.key, *members)
    b.call("SPOP", b.key, 80_000)


@case
def zadd_and_range_removal(b: Bench):
    arguments = [each for number, member in enumerate(b.members(65_000)) for each in (number * 7919 % 100_003, member)]
    yield
    b.call("ZADD", b.key, *arguments)
    b.call("ZREMRANGEBYSCORE", b.key, 0, 50_000)


@case
def zadd_in_transaction_across_groups(b: Bench):
    arguments = [each for number, member in enumerate(b.members(60_000)) for each in (number * 7919 % 100_003, member)]
    yield
    b.multi([("ZADD", b.key, *arguments), ("SET", b.there, "")])


@case
def hset_and_copy(b: Bench):
    arguments = [each for member in b.members(60_000) for each in (member, b"value")]
    yield
    b.call("HSET", b.key, *arguments)
    b.call("COPY", b.key, b.key + b"copy")


@case
def rpush_and_lpop(b: Bench):
    elements = [random.randbytes(8_000) for _ in range(1_040)]
    yield
    b.call("RPUSH", b.key, *elements)
    b.call("LPOP", b.key, len(elements))


@case
def large_collection_read(b: Bench):
    for _ in range(9):
        b.call("RPUSH", b.key, *[bytes(MIB)] * 4)
        b.call("RPUSH", b.key, *[b"small"] * 30_000)
    yield
    b.call("LRANGE", b.key, 0, -1)


@case
def stream_entry(b: Bench):
    fields = [b"abcd"] * 130_000
    yield
    b.call("XADD", b.key, "*", *fields)


@case
def multi(b: Bench):
    commands = [("HSET", key, *[b"%020d" % number for number in range(6)]) for key in b.keys(10_000)]
    yield
    b.multi(commands)


@case
def multi_size(b: Bench):
    commands = [("MSET", *[each for _ in range(12) for each in (b.key, bytes(100))])] * 10_000
    yield
    b.multi(commands)


@case
def watch(b: Bench):
    keys = b.stored(min(b.large_values, 1_000), MIB // 4)
    yield
    with b.redis.pipeline() as pipeline:
        pipeline.watch(*keys)
        pipeline.multi()
        pipeline.set(b.key, "")
        pipeline.execute()


@case
def script(b: Bench):
    b.stored(63, MIB)
    source = "for i = 0, 62 do redis.call('get', ARGV[1] .. string.format(':%06d', i)) end --".ljust(MIB, "x")
    yield
    b.call("EVAL", source, 0, b.key)


@case
def lcs(b: Bench):
    first, second = b.keys(2)
    b.kv.put_many({first: random.randbytes(11_500), second: random.randbytes(11_500)})
    yield
    b.call("LCS", first, second)


@case
def publish(b: Bench):
    with b.redis.pubsub() as subscriber:
        subscriber.subscribe("c" * 8_192)
        subscriber.get_message(timeout=TIMEOUT_S)
        yield
        b.call("PUBLISH", "c" * 8_192, bytes(8 * MIB))
        subscriber.get_message(timeout=TIMEOUT_S)


@case
def loaded_scripts(b: Bench):
    yield
    for number in range(60):
        b.call("SCRIPT", "LOAD", f"return {number} --".ljust(MIB, "x"))
    b.call("SCRIPT", "FLUSH")


@case
def subscribed_patterns(b: Bench):
    patterns = [f"{'*' * (number < 16)}{'c?' * 120}{number}*".ljust(8_192, "*") for number in range(1_000)]
    yield
    with b.redis.pubsub() as subscriber:
        subscriber.psubscribe(*patterns)
        for _ in patterns:
            subscriber.get_message(timeout=TIMEOUT_S)
        b.call("PUBLISH", "c" * 8_192, "")


@case
def keys_pattern(b: Bench):
    b.call("SELECT", 1)
    for start in range(0, 95_000, 5_000):
        b.call("MSET", *[each for n in range(start, start + 5_000) for each in (b"%s%0160d" % (b.here, n), "")])
    yield
    b.call("KEYS", "*" + "?" * 100 + "*" * 16_000)


# ---- users


@case
def user_table(b: Bench):
    """Fill the table, which every replica stores, nearly to its size limit."""

    async def fill() -> None:
        async with Controllers(b.cluster.controller_addresses, timeout_s=TIMEOUT_S) as admin:

            async def add(user: str) -> None:
                await admin.new_secret(user)
                for number in range(64):
                    await admin.allow(user, "read", f"{number}".ljust(1_024, "p"))

            await asyncio.gather(*(add(f"user{number}") for number in range(125)))

    yield
    asyncio.run(fill())


# ---- the measurement


class Bystander:
    """The other client, which `run`s in a process of its own."""

    def __init__(self) -> None:
        self.longest_s, self._rounds, self.stop = SPAWN.Value("d"), SPAWN.Semaphore(0), SPAWN.Event()

    def run(self, controllers: tuple[str, ...], key: bytes) -> None:
        with SyncRaftKV(controllers, timeout_s=TIMEOUT_S) as kv:
            while not self.stop.wait(0.005):
                for request in (lambda: kv.put(key, b"v"), lambda: kv.get(key)):
                    began_s = time.monotonic()
                    request()
                    self.longest_s.value = max(self.longest_s.value, time.monotonic() - began_s)
                self._rounds.release()

    def settle(self) -> None:
        """Wait for further rounds, so that work after a reply counts too, such as a transaction's decision."""
        while self._rounds.acquire(block=False):
            pass
        for _ in range(SETTLED_ROUNDS):
            assert self._rounds.acquire(timeout=TIMEOUT_S), "the other client has failed"


def _elections(cluster: Cluster) -> int:
    return sum(process.log().count(": candidate in term") for process in cluster.processes)


def measure(bench: Bench, name: str, steps: Callable[[Bench], Iterator[None]], bystander: Bystander) -> bool:
    """Run a case, print its line, and return whether it has passed."""
    cluster, longest_s = bench.cluster, bystander.longest_s
    bench.begin(name)
    running = steps(bench)
    next(running)
    bystander.settle()
    leader, earlier, outcome = [cluster.leader(1)], _elections(cluster), ""
    longest_s.value, began_s, before_s = 0.0, time.monotonic(), cpu_s(leader)
    try:
        next(running, None)
    except (redis.RedisError, RaftKVError) as error:
        outcome = f"  FAILED: {error}"
    took_s = time.monotonic() - began_s
    bystander.settle()
    used_s = cpu_s(leader) - before_s
    elections = _elections(cluster) - earlier
    figures = f"{took_s:5.2f} s, leader's CPU {used_s:5.2f} s, others delayed {longest_s.value:4.2f} s"
    print(f"{name:34} {figures}, {elections} elections{outcome}", flush=True)
    return not elections and not outcome


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--only", default=",".join(CASES))
    parser.add_argument("--large-values", type=int, default=2_000, help="how many values of 1 MiB are deleted at once")
    parser.add_argument("--replicas", type=int, default=3)
    parser.add_argument("--shards", type=int, default=10)
    parser.add_argument("--election-timeout", help="instead of the daemons' default")
    options = parser.parse_args()
    layout = {"groups": 2, "controllers": 1, "replicas": options.replicas, "coordinators": options.replicas}
    timing = ["--election-timeout", options.election_timeout] if options.election_timeout else []
    with temporary_cluster(options.data_dir, redis="plain", shards=options.shards, options=timing, **layout) as cluster:
        bench, bystander = Bench(cluster, options.large_values), Bystander()
        process = SPAWN.Process(target=bystander.run, args=(cluster.controller_addresses, bench.here))
        process.start()
        try:
            passed = [measure(bench, name, CASES[name], bystander) for name in options.only.split(",")]
        finally:
            bystander.stop.set()
            process.join()
            bench.kv.close()
    raise SystemExit(not all(passed))


if __name__ == "__main__":
    main()
