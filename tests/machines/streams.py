"""Random streams of log entries for the machines, with retries and malformed commands among them.

One seed makes one stream, under any PYTHONHASHSEED. `python -m tests.machines.streams SEED` prints a digest of all
results and rows of a stream. With several seeds it prints a line for each, with a digest of the rows that are left in
the end: on these all releases have to agree.
"""

from __future__ import annotations

import hashlib
import random
import sys
from collections.abc import Iterator
from functools import partial
from typing import Any

import msgpack

from raftkv.machines.controller.machine import ShardMapMachine
from raftkv.machines.coordinator import CoordinatorMachine
from raftkv.machines.shard_map import ShardMap
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.machines.slots import shard_of
from raftkv.raft.entry import Entry, EntryKind
from tests import wire as op
from tests.machines.support import CLUSTER_ID, Replica, addresses_of, cluster_time_command, config_command
from tests.wire import (
    APPEND,
    CAS,
    DELETE,
    DELETE_SLICE,
    INCR,
    INCR_CAPPED,
    INCR_EXPIRING,
    INIT,
    JOIN,
    LEAVE,
    MOVE,
    OPERATE,
    OVERWRITE,
    PURGE,
    PUT,
    PUT_EXPIRING,
    REGISTER,
    RETAIN,
    TRIM,
    TXN_BEAT,
    TXN_COMMIT,
    TXN_DECIDE,
    TXN_LOCK,
    TXN_PREPARE,
    TXN_RESOLVE,
    WALL_TIME,
)

KINDS = [EntryKind.COMMANDS, EntryKind.NOOP, EntryKind.MEMBERSHIP, EntryKind.TICK]
"""Those of cluster version 0. The frozen digests depend on this list."""
SHARDS = 10
LIFETIME_MS = 5_000
"""The lifetime of sessions. It is short, so that many of them expire in a stream."""


def junk(rng: random.Random, depth: int = 0) -> Any:
    """Return anything that msgpack can carry."""
    kind = rng.randrange(10 if depth < 3 else 7)
    if kind == 0:
        return rng.choice([None, True, False])
    if kind <= 2:
        return rng.choice([0, 1, -1, 32, 33, 64, 65, 2**31, 2**63, 2**64 - 1, -(2**63), rng.randrange(100)])
    if kind == 3:
        return rng.random()
    if kind <= 5:
        return rng.randbytes(rng.choice([0, 1, 16, 16, 40]))
    if kind == 6:
        return rng.choice(["", "h:1", "ä", "x" * 300])
    if kind == 9:
        return {str(number): junk(rng, depth + 1) for number in range(rng.randrange(3))}
    return [junk(rng, depth + 1) for _ in range(rng.randrange(5))]


def spoil(rng: random.Random, command: list[Any]) -> Any:
    """Return the command with something changed in it, which is wrong in most cases."""
    spoiled = list(command)
    choice = rng.randrange(5)
    if choice == 0:
        return junk(rng)
    if choice == 1:
        del spoiled[rng.randrange(len(spoiled))]
    elif choice == 2:
        spoiled.insert(rng.randrange(len(spoiled) + 1), junk(rng))
    else:
        spoiled[rng.randrange(len(spoiled))] = junk(rng)
    return spoiled


class Sender:
    """A client with several requests in flight, that repeats itself, and acknowledges now and then."""

    def __init__(self, rng: random.Random, name: int) -> None:
        self.rng = rng
        self.client_id = name.to_bytes(16, "big")
        self.seqs: dict[int, int] = {}
        self.acked: dict[int, int] = {}
        self.sent: list[list[Any]] = []

    def next(self, op: int, shard: int, now_ms: int, *args: Any) -> list[Any]:
        rng = self.rng
        if self.sent and rng.random() < 0.25:
            return list(rng.choice(self.sent[-12:]))
        seq = self.seqs[shard] = self.seqs.get(shard, 0) + 1
        if rng.random() < 0.5:
            self.acked[shard] = max(self.acked.get(shard, 0), seq - 1 - rng.randrange(4))
        timestamp_ms = max(0, now_ms - rng.choice([0, 0, 100, 2_000, 6_000]) + rng.choice([0, 0, 500]))
        command = [op, shard, self.client_id, seq, self.acked.get(shard, 0) + 1, timestamp_ms, *args]
        self.sent.append(command)
        return list(command)


def move_command(rng: random.Random, num: int, index: int) -> list[Any]:
    """Return a command that moves a shard. Often it is valid after the commands before it."""
    shard = rng.randrange(SHARDS)
    config_num = rng.choice([1, num, num, max(1, num - 1)])
    list_id = rng.choice([7, index, max(1, index - rng.randrange(12))])
    attempt = rng.choice([1, 1, 2])
    import_id = [shard, config_num, attempt, 7]
    rows = [[b"k" + rng.randbytes(2), rng.choice([None, bytes(9) + b"v"])], [b"c" + rng.randbytes(16), bytes(17)]]
    kind = rng.randrange(9)
    if kind == 0:
        return [op.IMPORT_START, *import_id[:3], 2, 7]
    if kind == 1:
        return [op.IMPORT_CHUNK, *import_id, rng.randrange(3), rows, rng.choice([None, b"kx"]), index]
    if kind == 2:
        return [op.IMPORT_ASK, *import_id]
    if kind == 3:
        clock = rng.choice([[], [0], [777]])
        return [op.IMPORT_INSTALL, *import_id, rng.randrange(4), rows, 9, 8, 0, 100 * index, *clock]
    if kind == 4:
        return rng.choice([[op.IMPORT_DROP, *import_id], [op.IMPORT_RELEASED, shard, config_num]])
    if kind == 5:
        return [op.EXPORT_ASK, shard, 2, config_num, attempt, list_id, list_id]
    if kind == 6:
        return [op.EXPORT_RELEASE, shard, 2, config_num]
    return [op.EXPORT_LIST, shard, 2, config_num, attempt]


def make_txid(cluster_time_ms: int, entropy: bytes) -> bytes:
    """Not imported, because the releases have it in different modules."""
    return cluster_time_ms.to_bytes(8) + entropy


def txid_of(rng: random.Random, now_ms: int) -> bytes:
    """Return one of a few txids, so that several commands have the same. Some of them lie behind the horizon."""
    age_ms = rng.choice([0, 0, 0, 1_000, 4_000_000])
    made_ms = max(0, now_ms - age_ms) // 2_000 * 2_000
    return make_txid(made_ms, rng.choice([b"a", b"b", b"c"]) * 8)


def txn_command(rng: random.Random, keys: list[bytes], now_ms: int) -> list[Any]:
    """Return a command of a transaction. Often others of the same transaction came before."""
    txid, term = txid_of(rng, now_ms), rng.choice([1, 1, 2, 3])
    parts: dict[int, list[Any]] = {}
    for key in rng.sample(keys, rng.randrange(1, 4)):
        part = parts.setdefault(shard_of(key, SHARDS), [shard_of(key, SHARDS), [], []])
        if rng.random() < 0.6:
            part[1].append([key, rng.choice([0, 0, 1, 2, 5])])
        if rng.random() < 0.7:
            expiring = rng.choice([[b"v", 1, 0], [b"v", 500, 0], [b"v", 0, now_ms]])
            part[2].append([key, rng.choice([None, b"", rng.randbytes(5), expiring])])
    shards = sorted(parts)
    kind = rng.randrange(9)
    if kind <= 1:
        return [TXN_COMMIT, txid, list(parts.values())]
    if kind <= 3:
        return [TXN_PREPARE, txid, rng.choice([1, 1, 2]), term, list(parts.values())]
    if kind <= 5:
        return [TXN_DECIDE, txid, rng.random() < 0.5, shards]
    if kind == 6:
        return [TXN_RESOLVE, rng.choice([1, 1, 2]), term]
    if kind == 7:
        return [TXN_BEAT, txid, shards]
    key = rng.choice(keys)
    return [TXN_LOCK, txid, txid_of(rng, now_ms), shard_of(key, SHARDS), [key]]


def vote_command(rng: random.Random, keys: list[bytes], now_ms: int) -> list[Any]:
    """Return a command of cluster version 2. Its content follows from its txid, so that votes are repeated."""
    txid, leader = txid_of(rng, now_ms), [rng.choice([1, 1, 2]), rng.choice([2, 3, 3, 4])]
    key = random.Random(txid).choice(keys)
    shard = shard_of(key, SHARDS)
    shards = [shard, (shard + 1) % SHARDS]
    vote = [op.TXN_VOTE, txid, *leader, shards, [[shard, [], [[key, txid]]]]]
    others = [
        [op.TXN_PROBE, txid, *leader, shards],
        [op.TXN_ABORT, txid, shards],
        [op.TXN_SWEEP, rng.randrange(8_000), rng.choice([[], shards])],
        [TXN_DECIDE, txid, True, shards],
        [TXN_DECIDE, txid, True, shards],
    ]
    return vote if rng.random() < 0.6 else rng.choice(others)


def collection_operations(rng: random.Random) -> tuple[bytes, bytes]:
    """Return a key and encoded operations on it. The collections grow large enough to have pages."""
    from raftkv.machines.collections import operations as ops  # earlier releases run this module, too

    members = [b"%d" % rng.randrange(400) * 20 for _ in range(2 * rng.randrange(1, 30))]
    scored = [item for member in members for item in (rng.random(), member)]
    key, adding, removing = rng.choice(
        [
            (b"hash", [ops.HASH_PUT, 0, *members], [ops.HASH_REMOVE, *members]),
            (b"set", [ops.SET_ADD, *members], [ops.SET_POP, rng.getrandbits(63), 20]),
            (b"list", [ops.LIST_PUSH, 0, *members], [ops.LIST_TAKE, ops.LEFT, rng.randbytes(16)]),
            (b"zset", [ops.SORTED_ADD, 0, *scored], [ops.SORTED_POP, 0, 20]),
            (b"stream", [ops.STREAM_ADD, ops.NEXT_ID, bytes(16), 9, bytes(16), 0, *members], [ops.EXPIRE, 10**7]),
        ]
    )
    return key + b"{%d}" % rng.randrange(3), ops.encode_operations([adding, removing][: rng.choice([1, 1, 2])])


def range_command(rng: random.Random, senders: list[Sender], keys: list[bytes], now_ms: int) -> list[Any]:
    """Return a command of cluster version 3: a slice's deletion, a backlog's trim, or a transaction with a scan."""
    from raftkv.machines.collections import operations as ops

    kind, key = rng.randrange(3), rng.choice(keys)
    shard, prefix = shard_of(key, SHARDS), key[:1]
    if kind == 0:
        return rng.choice(senders).next(DELETE_SLICE, shard, now_ms, prefix, prefix, None, rng.choice([1, 100]))
    if kind == 1:
        backlog = [ops.LIST_PUSH, 0, *(b"%d" % number * 100 for number in range(500))]
        operations = ops.encode_operations([rng.choice([backlog, [ops.LIST_TRIM, 0, 2]])])
        return rng.choice(senders).next(OPERATE, shard_of(b"backlog", SHARDS), now_ms, b"backlog", operations)
    txid, parts = make_txid(now_ms, rng.randbytes(8)), [[shard, [], [[key, b"v"]], [[b"absent", b"absent", None, 0]]]]
    return rng.choice([[TXN_COMMIT, txid, parts], [op.TXN_VOTE, txid, 1, 4, [shard, shard + 1], parts]])


def coordinator_entries(seed: int, entries: int) -> Iterator[Entry]:
    """Yield a stream for a `CoordinatorMachine`."""
    rng = random.Random(seed)
    now_ms = 0
    for index in range(1, entries + 1):
        now_ms += rng.choice([0, 10, 400, 60_000])
        kind = EntryKind.COMMANDS if rng.random() < 0.9 else rng.choice(KINDS)
        commands: list[Any] = []
        for _ in range(rng.randrange(6)):
            txid = txid_of(rng, now_ms)
            shards = rng.sample(range(SHARDS), rng.randrange(1, 4))
            command: Any = rng.choice(
                [
                    [op.BEGIN, txid, rng.choice([b"d", b"e"]) * 16, shards],
                    [op.DECIDE, txid, rng.random() < 0.5],
                    [op.FENCE, txid, rng.choice([shards, []])],
                    [op.SETTLE, txid, rng.random() < 0.5],
                    [op.END, [txid, txid_of(rng, now_ms)]],
                    [op.MAP_TIME, now_ms],
                    [op.TAKE_OVER],
                ]
            )
            commands.append(spoil(rng, command) if rng.random() < 0.1 else command)
        yield Entry.make(1, index, kind, now_ms, msgpack.packb(commands))


def journal_commands(rng: random.Random, senders: list[Sender], now_ms: int) -> list[Any]:
    shard, prefix, commands = rng.randrange(SHARDS), rng.choice([b"", b"", b"k", b"list"]), []
    for confirms in rng.choice([[], [], [False], [False, True]]):
        commands.append(rng.choice(senders).next(RETAIN, shard, now_ms, prefix, rng.choice([0, *[900] * 9]), confirms))
    if rng.random() < 0.5:
        commands.append([WALL_TIME, 10**15 + 1000 * now_ms + rng.randrange(10**6), rng.choice([0, now_ms])])
    return [*commands, *[[TRIM, rng.randrange(SHARDS), prefix, now_ms]] * (rng.random() < 0.5)]


def kv_entries(seed: int, entries: int, cluster_version: int = 0) -> Iterator[Entry]:
    """Yield a stream for the `KvMachine` of group 1, with sessions of LIFETIME_MS. It gets more shards on the way.

    From cluster version 2 on it also has collections, votes and write barriers. Near its end an hour passes, for the
    sweeps. From cluster version 3 on it has ranges.
    """
    rng = random.Random(seed)
    senders = [Sender(rng, number) for number in range(12)]
    keys = [b"%d" % number for number in range(25)] + [b"{3}a", b"{3}b", b"", b"\xff\xff"]
    groups = {gid: tuple(addresses_of(gid)) for gid in (1, 2)}
    num, now_ms, owners = 0, 0, [0] * SHARDS
    active = senders[:3]
    for index in range(1, entries + 1):
        now_ms += rng.choice([0, 10, 100, 400])
        if rng.random() < 0.03:  # others go on, so that the sessions of the first ones expire
            active = rng.sample(senders, 3)
        kind = EntryKind.COMMANDS if rng.random() < 0.9 else rng.choice(KINDS)
        commands: list[Any] = []
        for _ in range(rng.randrange(8)):
            key, value = rng.choice(keys), rng.randbytes(rng.choice([0, 1, 5, 200]))
            op = rng.choice([PUT, PUT, APPEND, APPEND, DELETE, CAS, PUT_EXPIRING])
            args: list[Any] = [key]
            if op != DELETE:
                args.append(value)
            if op == PUT:
                args.append(rng.choice([None, 0, 1, 5]))
            elif op == PUT_EXPIRING:
                args += [rng.choice([None, None, 0, 1]), *rng.choice([[50, 0], [900, 0], [0, now_ms + 100]])]
            elif op == CAS:
                args[1:] = [rng.choice([b"", value]), value]
            command: Any = rng.choice(active).next(op, shard_of(key, SHARDS), now_ms, *args)
            commands.append(spoil(rng, command) if rng.random() < 0.1 else command)
        if num == 0 or rng.random() < 0.03:
            if num < 5:
                owners = [rng.choice([1, 1, 2]) for _ in owners] if num else [1] * 5 + [2] * 5
                num += 1
            config = ShardMap(num + rng.choice([0, 0, 1]) * (num == 5), tuple(owners), groups)
            commands.insert(rng.randrange(len(commands) + 1), config_command(config))
        if rng.random() < 0.2:
            commands.insert(rng.randrange(len(commands) + 1), cluster_time_command(now_ms))
        if rng.random() < 0.3:
            commands.insert(rng.randrange(len(commands) + 1), [PURGE, rng.randrange(SHARDS), rng.choice([1, 2, 100])])
        for _ in range(rng.choice([0, 0, 1, 3])):
            moving = move_command(rng, num, index)
            moving = spoil(rng, moving) if rng.random() < 0.1 else moving
            commands.insert(rng.randrange(len(commands) + 1), moving)
        for _ in range(rng.choice([0, 1, 3])):
            txn = txn_command(rng, keys, now_ms)
            txn = spoil(rng, txn) if rng.random() < 0.1 else txn
            commands.insert(rng.randrange(len(commands) + 1), txn)
        if cluster_version >= 2:
            for _ in range(rng.choice([0, 1, 2])):
                key, by = rng.choice(keys), rng.choice([1, -7, 2**63 - 1])
                incr = rng.choice(active).next(INCR, shard_of(key, SHARDS), now_ms, key, by)
                commands.append(spoil(rng, incr) if rng.random() < 0.1 else incr)
            for _ in range(rng.choice([0, 1, 3])):
                vote = vote_command(rng, keys, now_ms)
                commands.insert(rng.randrange(len(commands) + 1), spoil(rng, vote) if rng.random() < 0.1 else vote)
            for _ in range(rng.choice([0, 2, 4])):
                key, operations = collection_operations(rng)
                operate = rng.choice(active).next(OPERATE, shard_of(key, SHARDS), now_ms, key, operations)
                commands.append(spoil(rng, operate) if rng.random() < 0.1 else operate)
            if cluster_version >= 3 and rng.random() < 0.6:
                commands.append(range_command(rng, active, keys, now_ms))
            if cluster_version >= 4 and rng.random() < 0.5:
                key, version, expected = rng.choice(keys), rng.choice([None, None, 0]), rng.choice([None, None, b"1"])
                number, *fields = rng.choice(
                    [(INCR_EXPIRING, 1, rng.choice([1, 900])), (OVERWRITE, b"1", version, expected)]
                )
                write = rng.choice(active).next(number, shard_of(key, SHARDS), now_ms, key, *fields)
                commands.append(spoil(rng, write) if rng.random() < 0.1 else write)
            if cluster_version >= 5 and rng.random() < 0.3:
                key, times_ms = rng.choice(keys), (rng.choice([0, 1, 900]), rng.choice([1, 500]))
                write = rng.choice(active).next(INCR_CAPPED, shard_of(key, SHARDS), now_ms, key, 1, *times_ms)
                commands.append(spoil(rng, write) if rng.random() < 0.1 else write)
            if cluster_version >= 5:
                commands += [
                    spoil(rng, each) if rng.random() < 0.1 else each for each in journal_commands(rng, active, now_ms)
                ]
            kind = EntryKind.WRITE_BARRIER if rng.random() < 0.02 else kind
            now_ms += 3_600_000 * (index == entries * 4 // 5)
        data = msgpack.packb(commands) if kind == EntryKind.COMMANDS else b""
        if rng.random() < 0.01:
            data = rng.randbytes(9)
        yield Entry.make(1, index, kind, now_ms, data)


def controller_entries(seed: int, entries: int) -> Iterator[Entry]:
    """Yield a stream for a `ShardMapMachine`, with sessions of LIFETIME_MS."""
    rng = random.Random(seed)
    senders = [Sender(rng, number) for number in range(4)]
    now_ms = 0
    for index in range(1, entries + 1):
        now_ms += rng.choice([0, 10, 100, 400])
        kind = EntryKind.COMMANDS if rng.random() < 0.8 else rng.choice(KINDS)
        commands: list[Any] = []
        for _ in range(rng.randrange(4)):
            gids = [rng.randrange(1, 9) for _ in range(rng.choice([1, 1, 2, 3]))]
            op = rng.choice([JOIN, LEAVE, MOVE, JOIN, LEAVE, MOVE, REGISTER])
            args: list[Any] = [gids]
            if op == JOIN:
                args = [[[gid, addresses_of(gid)] for gid in gids]]
            elif op == MOVE:
                args = [rng.randrange(-1, SHARDS + 1), gids[0]]
            elif op == REGISTER:
                args = [gids[0], addresses_of(rng.choice(gids))]
            command: Any = rng.choice(senders).next(op, -1, now_ms, *args)
            commands.append(spoil(rng, command) if rng.random() < 0.1 else command)
        if index == 1 or rng.random() < 0.02:
            commands.append([INIT, CLUSTER_ID, SHARDS])
        yield Entry.make(1, index, kind, now_ms, msgpack.packb(commands))


def new_kv(**options: Any) -> Replica[KvMachine]:
    return Replica(KvMachine(1, session_lifetime_ms=LIFETIME_MS, **options))


def new_controllers(**options: Any) -> Replica[ShardMapMachine]:
    return Replica(ShardMapMachine(session_lifetime_ms=LIFETIME_MS, **options))


def new_coordinators(**options: Any) -> Replica[CoordinatorMachine]:
    """Return a replica. The options of the others are ignored: this machine has no cache whose size they could set."""
    return Replica(CoordinatorMachine())


def digest(seed: int, entries: int = 150) -> str:
    """Return a digest of every result, entry by entry, and of all rows at the end, in the order of their writing."""
    running = hashlib.sha256()
    kv, controllers, coordinators = new_kv(), new_controllers(), new_coordinators()
    for entry in kv_entries(seed, entries):
        running.update(repr(kv.apply(entry)).encode())
    for entry in controller_entries(seed, entries):
        running.update(repr(controllers.apply(entry)).encode())
    for entry in coordinator_entries(seed, entries):
        running.update(repr(coordinators.apply(entry)).encode())
    running.update(repr((kv.engine.rows, controllers.engine.rows, coordinators.engine.rows)).encode())
    return running.hexdigest()


def state_digest(seed: int, cluster_version: int = 0, entries: int = 150) -> str:
    """Return a digest of the rows that are left at the end, at a group's cluster version.

    At cluster version 0, a machine skips unknown commands.
    """
    running = hashlib.sha256()
    for make, stream in (
        (new_kv, partial(kv_entries, cluster_version=cluster_version)),
        (new_controllers, controller_entries),
        (new_coordinators, coordinator_entries),
    ):
        replica: Replica[Any] = make()
        if cluster_version:
            replica.machine.set_cluster_version(cluster_version)
        for entry in stream(seed, entries):
            replica.apply(entry, known_commands(replica.machine, entry) if cluster_version else None)
        running.update(repr(sorted(replica.engine.rows.items())).encode())
    return running.hexdigest()


def known_commands(machine: Any, entry: Entry) -> list[Any]:
    """Return the entry's commands without those of later releases, at which a machine above version 0 stops."""
    return [each for each in machine.codec.decode_entry(entry.data) if getattr(each, "unknown_number", None) is None]


if __name__ == "__main__":
    if len(sys.argv) == 2:
        print(digest(int(sys.argv[1])))
    else:
        for argument in sys.argv[1:]:
            print(state_digest(int(argument)))
