"""`program.py CONTROLLERS CERT KEY CA` uses the keys, transactions, shard map and errors of the baseline's SDK.

The cluster has two groups and some coordinators, and speaks no TLS.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Callable
from typing import Any

import raftkv
from raftkv import (
    Aborted,
    Attempts,
    BadRequest,
    BadShard,
    BadTls,
    BadVersion,
    Busy,
    CasMismatch,
    CommitUnknown,
    Conflict,
    ConnectFailed,
    ConnectionLost,
    Controllers,
    DrainOver,
    Expired,
    ExpiringValue,
    GroupExists,
    HandshakeRefused,
    Interrupted,
    LastGroup,
    ListLost,
    Locked,
    Malformed,
    MigrationRefused,
    NoAnswer,
    NoSuchConfig,
    NoSuchGroup,
    NotHolder,
    NotLeader,
    OutcomeUnknown,
    RaftKV,
    RaftKVError,
    ReplicaMustBeReplaced,
    ServerError,
    ShardMap,
    ShuttingDown,
    Status,
    Superseded,
    SyncControllers,
    SyncRaftKV,
    SyncTransaction,
    Timeout,
    TlsRefused,
    TooLarge,
    TooOld,
    Transaction,
    TxnPhase,
    TxnStatus,
    Unavailable,
    Value,
    VersionMismatch,
    WrongCluster,
    WrongGroup,
    WrongPeer,
    __version__,
    client_context,
    shard_of,
)


def raised(kind: type[BaseException], call: Callable[[], object]) -> Any:
    """What the call raises."""
    try:
        call()
    except kind as error:
        return error
    raise AssertionError(f"no {kind.__name__}")


# ---- without await


def plain_operations(kv: SyncRaftKV) -> None:
    assert kv.get(b"a") is None
    first = kv.put(b"a", b"1")
    found = kv.get(key=b"a")
    assert found == (b"1", first) == Value(b"1", first) == Value(value=b"1", version=first)
    assert found is not None and (found.value, found.version) == (b"1", first)
    assert (found.ttl_s, found.expires_ms) == (None, None)
    assert kv.put(key=b"a", value=b"2", if_version=first) > first
    assert raised(VersionMismatch, lambda: kv.put(b"a", b"3", if_version=first)).version > first
    kv.append(b"a", b"3")
    kv.append(key=b"a", suffix=b"4")
    kv.cas(b"a", b"234", b"5")
    kv.cas(key=b"a", expected=b"5", new=b"6")
    mismatch = raised(CasMismatch, lambda: kv.cas(b"a", b"5", b"7"))
    assert mismatch.current == b"6" and mismatch.version == kv.get(b"a").version  # type: ignore[union-attr]
    assert kv.delete(b"a") is True
    assert kv.delete(key=b"a") is False
    assert raised(TooLarge, lambda: kv.put(b"a", bytes(1 << 21))).limit_bytes == 1 << 20


def expiry(kv: SyncRaftKV) -> None:
    kv.put(b"session", b"x", ttl_s=1800)
    found = kv.get(b"session")
    assert isinstance(found, ExpiringValue)
    assert found.ttl_s is not None and 1700 < found.ttl_s <= 1800
    kv.put(b"session", b"y", expires_ms=found.expires_ms)
    again = kv.get(b"session")
    assert again is not None and again.value == b"y" and again.expires_ms == found.expires_ms
    made = ExpiringValue(b"y", 2, 5.0, 7)
    assert (made.ttl_s, made.expires_ms) == (5.0, 7)
    assert ExpiringValue(value=b"y", version=2, ttl_s=5.0, expires_ms=7) == made == ExpiringValue(b"y", 2)
    kv.delete(b"session")


def scans(kv: SyncRaftKV) -> None:
    for number in range(10):
        kv.put(b"scan:%d" % number, b"%d" % number)
    assert [(key, found.value) for key, found in kv.scan(b"scan:", limit=2)] == [(b"scan:0", b"0"), (b"scan:1", b"1")]
    assert [key for key, _ in kv.scan(prefix=b"scan:", after=b"scan:7")] == [b"scan:8", b"scan:9"]
    assert len(list(kv.scan())) == 10


def transactions(kv: SyncRaftKV) -> None:
    with kv.transaction() as txn:
        assert txn.get(b"t1") is None
        txn.put(b"t1", b"1")
        txn.put(key=b"t2", value=b"2", ttl_s=1000)
        txn.append(b"t1", b"1")
        txn.append(key=b"t1", suffix=b"1")
        txn.lock(b"t1", b"t3")
        assert txn.get(key=b"t1", for_update=True) == (b"111", 0)
        txn.delete(b"t3")
        txn.delete(key=b"t4")
    assert kv.txn_status(txn.txid) == kv.txn_status(txid=txn.txid) == TxnStatus.COMMITTED
    assert kv.resolve_txn(txn.txid) == kv.resolve_txn(txid=txn.txid) == TxnStatus.COMMITTED
    expiring = kv.get(b"t2")
    assert expiring is not None and expiring.expires_ms is not None

    begun = kv.transaction().begin()
    begun.put(b"t2", b"3", expires_ms=expiring.expires_ms)
    begun.commit()
    given_up = kv.transaction().begin()
    given_up.put(b"t2", b"4")
    given_up.abort()
    assert kv.resolve_txn(given_up.txid) == TxnStatus.ABORTED
    assert [str(status) for status in TxnStatus] == ["committed", "aborted", "pending", "expired", "unknown"]
    assert kv.get(b"t2").value == b"3"  # type: ignore[union-attr]

    late = kv.transaction().begin()
    late.get(b"t1")
    late.put(b"t2", b"5")
    kv.put(b"t1", b"0")
    assert raised(Conflict, late.commit).keys == [b"t1"]

    def add(txn: SyncTransaction) -> int:
        found = txn.get(b"t1")
        assert found is not None
        txn.put(b"t1", b"%d" % (int(found.value) + 1))
        return int(found.value)

    assert (kv.run_transaction(add), kv.run_transaction(body=add)) == (0, 1)


def the_map(controllers: list[str]) -> None:
    with SyncControllers(controllers) as map_:
        before = map_.query()
        assert map_.query(0) == map_.query(num=0) == ShardMap.initial(before.shards)
        assert raised(NoSuchConfig, lambda: map_.query(999)).num == 999
        shard = shard_of(b"t1", before.shards)
        assert shard == shard_of(key=b"t1", shards=before.shards)
        gid = before.owner(shard)
        assert gid == before.owner(shard=shard) == before.owners[shard]
        assert shard in before.shards_of(gid) and shard in before.shards_of(gid=gid)
        assert map_.move(shard, 3 - gid) == before.num + 1
        assert map_.move(shard=shard, gid=gid) == before.num + 2
        assert raised(BadShard, lambda: map_.move(99, gid)).shards == before.shards
        addresses = before.groups[2]
        assert map_.leave([2]) == before.num + 3
        assert map_.join({2: addresses}) == before.num + 4
        assert raised(GroupExists, lambda: map_.join(groups={2: addresses})).gid == 2
        assert raised(NoSuchGroup, lambda: map_.leave(gids=[7])).gid == 7
        assert "force" in raised(BadRequest, lambda: map_.leave([1, 2], force=True)).reason
        assert list(map_.coordinators()) == [1]
        assert set(map_.status()) == set(controllers)
        status: Status = map_.status_of(addresses[0])
        assert status == status | {"role": "shardkv", "gid": 2}
        assert map_.status_of(address=controllers[0])["role"] == "controller"
        now = map_.query()
        assert ShardMap.decode(now.encode()) == ShardMap.decode(encoded=now.encode()) == now
        assert ShardMap(now.num, now.owners, now.groups, now.given_up_ms) == now == ShardMap(
            num=now.num, owners=now.owners, groups=now.groups, given_up_ms=0
        ) == ShardMap(now.num, now.owners, now.groups)  # fmt: skip
        assert str(ShardMap.initial(shards=2)) == "{Num:0 Shards:[0 0] Groups:map[]}"


def constructors(controllers: list[str], files: list[str]) -> None:
    cert, key, ca = files
    context = client_context(cert, key, ca)
    assert client_context(cert=cert, key=key, ca=ca).minimum_version == context.minimum_version
    assert "--tls-cert" in str(raised(BadTls, lambda: client_context("/nonexistent", key, ca)))
    rng = random.SystemRandom()
    with SyncRaftKV(controllers=controllers, timeout_s=5.0, ssl=None, rng=rng, reads="follower") as kv:
        assert kv.get(b"t1") is not None
    secret = SyncRaftKV(controllers, ssl=context)
    assert raised(HandshakeRefused, lambda: secret.get(b"a"))
    secret.close()
    assert raised(Unavailable, lambda: secret.get(b"a"))
    map_ = SyncControllers(controllers=controllers, timeout_s=5.0, ssl=None, rng=rng)
    assert map_.query().num
    map_.close()


# ---- with await


async def operations(kv: RaftKV) -> None:
    first = await kv.put(b"a", b"1")
    await kv.put(key=b"a", value=b"2", if_version=first, ttl_s=1000)
    found = await kv.get(b"a")
    assert found is not None and found == await kv.get(key=b"a")
    await kv.put(b"a", b"2", expires_ms=found.expires_ms)
    await kv.append(b"a", b"3")
    await kv.append(key=b"a", suffix=b"4")
    await kv.cas(b"a", b"234", b"5")
    await kv.cas(key=b"a", expected=b"5", new=b"6")
    assert [await kv.delete(b"a"), await kv.delete(key=b"a")] == [True, False]
    assert [key async for key, _ in kv.scan(b"scan:", limit=1)] == [b"scan:0"]
    assert [key async for key, _ in kv.scan(prefix=b"scan:", after=b"scan:8")] == [b"scan:9"]
    assert len([key async for key, _ in kv.scan()]) == 12
    shards = await kv.shard_count()
    shard = shard_of(b"scan:5", shards)
    pairs, after = await kv.scan_shard(shard, limit=100)
    assert b"scan:5" in dict(pairs) and after is None
    pairs, after = await kv.scan_shard(shard, b"scan:5", limit=1)
    assert [key for key, _ in pairs] == [b"scan:5"]
    pairs, after = await kv.scan_shard(shard=shard, prefix=b"scan:5", after=b"scan:5", limit=1)
    assert (pairs, after) == ([], None)
    assert kv.retries >= 0 and kv.unsettled_writes() == []


async def awaited_transactions(kv: RaftKV) -> None:
    async with kv.transaction() as txn:
        await txn.get(b"t1")
        await txn.put(b"t1", b"1")
        await txn.put(key=b"t2", value=b"2", ttl_s=1000)
        await txn.append(b"t1", b"1")
        await txn.append(key=b"t1", suffix=b"1")
        await txn.lock(b"t1", b"t3")
        await txn.get(key=b"t1", for_update=True)
        await txn.delete(b"t3")
        await txn.delete(key=b"t4")
        phases = [txn.phase]
        assert txn.writes and txn.keys == [b"t1", b"t2", b"t3", b"t4"]
        assert txn.age is not None and len(txn.age) == 16
        txn.timeout_s = txn.timeout_s / 2
    assert [*phases, txn.phase] == [TxnPhase.OPEN, TxnPhase.COMMITTED]
    assert await kv.txn_status(txn.txid) == await kv.txn_status(txid=txn.txid) == TxnStatus.COMMITTED
    assert await kv.resolve_txn(txn.txid) == await kv.resolve_txn(txid=txn.txid) == TxnStatus.COMMITTED
    expiring = await kv.get(b"t2")
    assert expiring is not None

    other = kv.transaction()
    phases = [other.phase]
    await other.begin()
    await other.put(b"t2", b"3", expires_ms=expiring.expires_ms)
    committing = asyncio.ensure_future(other.commit())
    await asyncio.sleep(0)
    phases.append(other.phase)
    await committing
    other = await kv.transaction().begin()
    await other.abort()
    assert [*phases, other.phase] == [TxnPhase.NEW, TxnPhase.COMMITTING, TxnPhase.ABORTED]
    assert TxnPhase.UNKNOWN not in phases
    assert await kv.txn_status(other.txid) == TxnStatus.UNKNOWN not in (TxnStatus.PENDING, TxnStatus.EXPIRED)

    async def count(txn: Transaction) -> int:
        return len(txn.keys)

    assert await kv.run_transaction(count) == await kv.run_transaction(body=count) == 0


async def attempts_by_hand(kv: RaftKV) -> None:
    """What `run_transaction` does."""
    attempts: Attempts = kv.attempts()
    while attempts.failures < 2:
        txn = attempts.next()
        try:
            async with txn:
                await (attempts.prepare(txn) if attempts.failures else attempts.prepare(txn=txn))
                await txn.get(b"t1")
                await txn.put(b"t2", b"x")
                await kv.put(b"t1", b"faster")
        except (Conflict, Aborted) as error:
            await (attempts.failed(txn, error) if attempts.failures else attempts.failed(txn=txn, error=error))


async def awaited_map(controllers: list[str]) -> None:
    async with Controllers(controllers) as map_:
        before = await map_.query()
        assert await map_.query(0) == await map_.query(num=0)
        assert await map_.wait_beyond(before.num - 1) == await map_.wait_beyond(num=before.num - 1) == before
        gid = before.owners[0]
        await map_.move(0, 3 - gid)
        await map_.move(shard=0, gid=gid)
        await map_.leave([2])
        await map_.join({2: before.groups[2]})
        for refused in (map_.join(groups={2: before.groups[2]}), map_.leave(gids=[1, 2], force=True)):
            try:
                await refused
            except BadRequest:
                continue
            raise AssertionError("not refused")
        assert list(await map_.coordinators()) == [1]
        assert map_.unsettled_writes() == []
        for by_name in (False, True, None):
            leader, follower = await roles(map_)
            if by_name is None:
                await map_.transfer(leader)
            elif by_name:
                await map_.transfer(address=leader, target=controllers.index(follower))
            else:
                await map_.transfer(leader, controllers.index(follower))
            while (await roles(map_))[0] == leader:
                await asyncio.sleep(0.05)


async def roles(map_: Controllers) -> tuple[str, str]:
    """The addresses of the leader of the controllers and of a follower, once there is one."""
    while True:
        states = {addr: found["state"] for addr, found in (await map_.status()).items() if isinstance(found, dict)}
        if sorted(states.values()) == ["follower", "follower", "leader"]:
            leader = next(address for address, state in states.items() if state == "leader")
            assert (await map_.status_of(leader))["role"] == (await map_.status_of(address=leader))["role"]
            return leader, next(address for address in states if address != leader)
        await asyncio.sleep(0.05)


async def awaited(controllers: list[str], files: list[str]) -> None:
    async with RaftKV(controllers) as kv:
        await operations(kv)
        await awaited_transactions(kv)
        await attempts_by_hand(kv)
    context, rng = client_context(*files), random.SystemRandom()
    other = RaftKV(controllers=controllers, timeout_s=5.0, ssl=None, rng=rng, reads="follower")
    assert await other.get(b"t1") is not None
    await other.close()
    await RaftKV(controllers, ssl=context).close()
    await awaited_map(controllers)
    map_ = Controllers(controllers=controllers, timeout_s=5.0, ssl=context, rng=rng)
    await map_.close()


# ---- errors


def all_errors() -> None:
    """Whoever replaces the client in tests of his own makes them himself."""
    txid = bytes(16)
    made: list[tuple[RaftKVError, RaftKVError]] = [
        (NotLeader("h:1"), NotLeader(leader_address="h:1")),
        (WrongGroup(1, 2), WrongGroup(config_num=1, holder_gid=2)),
        (Locked(txid), Locked(txn=txid)),
        (Conflict([b"k"]), Conflict(keys=[b"k"])),
        (Aborted("why"), Aborted(reason="why")),
        (Busy("queue"), Busy(what="queue")),
        (TooLarge("the key", 9), TooLarge(what="the key", limit_bytes=9)),
        (BadRequest("why"), BadRequest(reason="why")),
        (BadShard(9, 4), BadShard(shard=9, shards=4)),
        (NoSuchGroup(7), NoSuchGroup(gid=7)),
        (GroupExists(7), GroupExists(gid=7)),
        (NoSuchConfig(7), NoSuchConfig(num=7)),
        (LastGroup(7), LastGroup(gid=7)),
        (Expired("why"), Expired(reason="why")),
        (Unavailable("why"), Unavailable(reason="why")),
        (ShuttingDown("why"), ShuttingDown(reason="why")),
        (ConnectFailed("h:1", "why"), ConnectFailed(address="h:1", reason="why")),
        (OutcomeUnknown("put"), OutcomeUnknown(request="put")),
        (CommitUnknown(txid, "why"), CommitUnknown(txid=txid, problem="why")),
        (Superseded(7), Superseded(config_num=7)),
        (ListLost(7), ListLost(attempt=7)),
        (NotHolder(7), NotHolder(holder_gid=7)),
        (CasMismatch(b"v", 7), CasMismatch(current=b"v", version=7)),
        (VersionMismatch(7), VersionMismatch(version=7)),
        (WrongCluster(txid, b""), WrongCluster(mine=txid, yours=b"")),
        (WrongPeer("why"), WrongPeer(reason="why")),
        (ReplicaMustBeReplaced("why"), ReplicaMustBeReplaced(reason="why")),
        (BadVersion(1, 2), BadVersion(mine=1, yours=2)),
        (TlsRefused("is shy", "he"), TlsRefused(reason="is shy", subject="he")),
        (Malformed("why"), Malformed(reason="why")),
        (ConnectionLost("why"), ConnectionLost(reason="why")),
        (ServerError(99, "why"), ServerError(error_code=99, text="why")),
        (Timeout("why"), Timeout("why")),
        (TooOld("why"), TooOld("why")),
        (Interrupted("put"), Interrupted("put")),
        (NoAnswer("why"), NoAnswer("why")),
        (DrainOver(), DrainOver()),
        (RaftKVError("why"), RaftKVError("why")),
    ]
    for one, other in made:
        assert str(one) == str(other) != "" and one.args == other.args and type(one) is type(other)
        assert one.fields == list(one.args) and len(one.shape) <= len(one.fields) + 1
        assert one.to_result() == [one.to_wire()[0], *one.to_wire()[1]]
        assert one.code is None or one.code == one.to_wire()[0]
        assert one.retry in ("same", "redirect", "refresh", "never")
        assert {type(one.definite), type(one.final)} == {bool}
    assert (NotLeader().leader_address, WrongGroup(1).holder_gid, NotHolder().holder_gid) == (None, -1, -1)
    assert ShuttingDown().reason and TlsRefused("is shy").subject == "it"
    assert issubclass(Superseded, MigrationRefused) and issubclass(Timeout, Unavailable)
    for one, _ in made:
        for name in ATTRIBUTES.get(type(one).__name__, "").split():
            assert getattr(one, name) is not None, name


ATTRIBUTES = {
    "NotLeader": "leader_address", "WrongGroup": "config_num holder_gid", "Locked": "txn", "Conflict": "keys",
    "Aborted": "reason", "Busy": "what", "TooLarge": "what limit_bytes", "BadRequest": "reason",
    "BadShard": "shard shards reason", "NoSuchGroup": "gid reason", "GroupExists": "gid reason",
    "NoSuchConfig": "num reason", "LastGroup": "gid reason", "Expired": "reason", "Unavailable": "reason",
    "ConnectFailed": "address reason", "OutcomeUnknown": "request", "CommitUnknown": "txid problem request",
    "Superseded": "config_num", "ListLost": "attempt", "NotHolder": "holder_gid", "CasMismatch": "current version",
    "VersionMismatch": "version", "WrongCluster": "mine yours", "WrongPeer": "reason",
    "ReplicaMustBeReplaced": "reason", "BadVersion": "mine yours", "TlsRefused": "reason subject",
    "Malformed": "reason", "ConnectionLost": "reason", "ServerError": "error_code text",
}  # fmt: skip


def main(controllers: list[str], files: list[str]) -> None:
    assert __version__ == raftkv.__version__ != ""
    all_errors()
    with SyncRaftKV(controllers) as kv:
        for key, _ in kv.scan():
            kv.delete(key)
        plain_operations(kv)
        expiry(kv)
        scans(kv)
        transactions(kv)
    the_map(controllers)
    constructors(controllers, files)
    asyncio.run(awaited(controllers, files))


if __name__ == "__main__":
    main(sys.argv[1].split(","), sys.argv[2:])
    print("all is well")
