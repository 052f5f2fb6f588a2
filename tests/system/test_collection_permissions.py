"""Permissions on collections in real daemons: for every Redis command, for blocked clients, and for native requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from raftkv.client.collections import Collections
from raftkv.client.kv import RaftKV
from raftkv.machines.collections import operations as op
from raftkv.machines.collections.editor import digest_of
from raftkv.protocol.credentials import ClusterKey, new_secret
from raftkv.protocol.errors import BadRequest, Denied
from raftkv.protocol.users import ADMIN, READ, SCRIPT, WRITE
from raftkv.redis.collection_table import SPECS
from tests.redis.collection_matrix import COLLECTION_MATRIX
from tests.system.cluster import Cluster, running
from tests.system.resp import Resp, packed
from tests.system.secured import Secured
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.xdist_group("collection-permissions")]

SCRIPT_CALL = ["eval", "return redis.pcall(unpack(ARGV))", "0"]


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    folder = tmp_path_factory.mktemp("collection-permissions")
    (folder / "key").write_text(new_secret())
    options = ["--cluster-key", str(folder / "key")]
    cluster = Cluster(folder, groups=2, replicas=1, controllers=1, coordinators=1, options=options, redis="plain")
    cluster.controllers[0].arguments += ["--auth", "on"]
    with running(cluster, join=False):
        for process in cluster.processes:
            process.wait_ready()
        secured = Secured(cluster, ClusterKey.load(folder / "key"))
        secured.manage(lambda admin: admin.join({gid: [group[0].address] for gid, group in cluster.groups.items()}))
        users = {f"{name}+": {b"": SCRIPT, **row.enough} for name, row in COLLECTION_MATRIX.items()}
        users |= {f"{name}-": row.too_little or {} for name, row in COLLECTION_MATRIX.items()}
        secured.add_users(users | {"root": {b"": ADMIN}})
        with logged_in(secured, "root") as root:
            root.wait_for_worker()
        yield secured


@contextmanager
def logged_in(secured: Secured, user: str, node: int = 0) -> Iterator[Resp]:
    with Resp(secured.ports[node]) as resp:
        assert resp.ask("auth", user, secured.secrets[user]) == b"OK"
        yield resp


def pipelined(resp: Resp, *requests: list[str]) -> list[Any]:
    resp.send(b"".join(packed(*request) for request in requests))
    return [resp.reply() for _ in requests]


def in_a_script(request: list[str]) -> list[list[str]]:
    """As in Redis, a script can't call a blocking command."""
    return [] if request[0].startswith("b") or "block" in request else [[*SCRIPT_CALL, *request]]


def natively(secured: Secured, user: str, work: Callable[[RaftKV], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        login = {"user": user, "password": secured.secrets[user]}
        async with RaftKV(secured.cluster.controller_addresses, timeout_s=HANG_S, **login) as kv:
            return await work(kv)

    return asyncio.run(run())


def test_every_command_has_a_case() -> None:
    rows = (COLLECTION_MATRIX["read-collection"], COLLECTION_MATRIX["write-collection"])
    assert {request[0] for row in rows for request in row.requests} == {spec.name for spec in SPECS}


@pytest.mark.parametrize("name", COLLECTION_MATRIX)
def test_a_command_without_its_permission_is_refused_everywhere(secured: Secured, name: str) -> None:
    requests = COLLECTION_MATRIX[name].requests
    with logged_in(secured, "root") as root, logged_in(secured, f"{name}-") as resp:
        pipelined(root, ["flushall"], ["rpush", "a/k", "e"], ["rpush", "b/k", "e"], ["watch", "a/k", "a/j", "b/k"])
        for request in requests:
            allowed = ["llen", "b/k"] if name.startswith("read") else ["ltrim", "b/absent", "0", "0"]
            scripts = in_a_script(request)
            replies = pipelined(resp, allowed, request, *scripts, ["multi"], allowed, request, ["exec"])
            codes = [str(reply).split()[0] if isinstance(reply, Exception) else "" for reply in replies]
            assert codes == ["", "NOPERM", *["NOPERM"] * len(scripts), "", "", "NOPERM", "EXECABORT"], request
        assert pipelined(root, ["multi"], ["exec"])[1] == []


@pytest.mark.parametrize("name", COLLECTION_MATRIX)
def test_a_command_with_its_permission_runs_everywhere(secured: Secured, name: str) -> None:
    with logged_in(secured, "root") as root, logged_in(secured, f"{name}+") as resp:
        root.ask("flushall")
        for request in COLLECTION_MATRIX[name].requests:
            replies = pipelined(resp, request, *in_a_script(request), ["multi"], request, ["exec"])
            errors = [str(reply) for reply in (*replies, *replies[-1]) if isinstance(reply, Exception)]
            assert all("The ID specified in XSETID" in error for error in errors), (request, errors)


def test_keys_are_checked_with_their_database(secured: Secured) -> None:
    requests = ("blpop a/k 0.001", "xread streams a/k 0", "sintercard 1 a/k", "rpush a/k e")
    with logged_in(secured, "write-collection+") as resp:
        assert resp.ask("select", 1) == b"OK"
        assert [str(resp.ask(*request.split()))[:6] for request in requests] == ["NOPERM"] * len(requests)


@pytest.mark.parametrize("how", ["deny", "auth on"])
def test_a_revocation_ends_a_wait_and_loses_no_element(secured: Secured, how: str) -> None:
    """The elements arrive during the revocation: each is delivered before it, or stays. Later ones always stay."""
    user, count = f"worker-{how[0]}", 200
    secured.add_users({user: {b"a/": WRITE} if how == "deny" else {b"a/": READ}})
    if how == "auth on":
        secured.manage(lambda admin: admin.set_auth("trial"))
    with ExitStack() as stack:
        roots = [stack.enter_context(logged_in(secured, "root", node)) for node in (0, 1)]
        root = roots[0]
        root.ask("flushall")
        waits = ("blpop a/list 0", "bzpopmin a/zset 0", "blmove a/list a/to left left 0", "brpop a/none a/list 0")
        waiters = [stack.enter_context(logged_in(secured, user, node)) for node in (0, 1) for _ in waits]
        for waiter, request in zip(waiters, waits * 2, strict=True):
            waiter.send(packed(*request.split()))
        workers = [stack.enter_context(logged_in(secured, user, node)) for node in (0, 1)]
        for worker in workers:
            worker.send(packed("blpop", "a/busy", 0) * count)
        staying = stack.enter_context(logged_in(secured, "write-collection+", 1))
        staying.send(packed("blpop", "a/other", 0))
        for node, each in enumerate(roots):
            wait_until(lambda node=node, each=each: b"blocked_clients:%d" % (5 + node) in each.ask("info", "clients"))

        async def revoke(admin: Any) -> None:
            root.send(packed("rpush", "a/busy", *[f"job-{number}" for number in range(count)]))
            await (admin.deny(user, "write", "a/") if how == "deny" else admin.set_auth("on"))

        secured.manage(revoke)
        assert root.reply() == count
        assert (
            pipelined(root, ["rpush", "a/list", "e"], ["zadd", "a/zset", "1", "m"], ["rpush", "a/other", "e"])
            == [1] * 3
        )
        assert [waiter.rest() for waiter in waiters] == [b""] * len(waiters)
        assert staying.reply() == [b"a/other", b"e"]
        delivered = [word for worker in workers for word in worker.rest().split() if word.startswith(b"job-")]
        wait_until(lambda: root.ask("llen", "a/busy") + len(delivered) >= count)
        assert sorted(delivered + root.ask("lrange", "a/busy", 0, -1)) == sorted(b"job-%d" % n for n in range(count))
        assert pipelined(root, ["llen", "a/list"], ["zcard", "a/zset"], ["exists", "a/to"]) == [1, 1, 0]


def test_native_requests_need_read_or_write_on_their_key(secured: Secured) -> None:
    key, pop = b"a/native", [op.LIST_POP, op.LEFT, 1]
    natively(secured, "root", lambda kv: Collections(kv).operate(key, [[op.LIST_PUSH, 0, *[bytes(1_000)] * 50]]))
    version = natively(secured, "root", lambda kv: Collections(kv).get(key)).version

    async def commit(kv: RaftKV, *other_keys: str) -> None:
        async with kv.transaction() as txn:
            for other in other_keys:
                await txn.put(other, "")
            await txn.get(b"b/first")
            txn._write(key, [op.encode_operations([pop]), digest_of([[bytes(1_000)]])])

    reads: list[Callable[[RaftKV], Awaitable[Any]]] = [
        lambda kv: Collections(kv).get(key),
        lambda kv: Collections(kv).traced(key),
        lambda kv: Collections(kv).query(key, [[op.LIST_RANGE, 0, 0]]),
        lambda kv: Collections(kv).pages(key, version, [1]),
        lambda kv: Collections(kv).wait(key, 0, 1),
    ]
    writes: list[Callable[[RaftKV], Awaitable[Any]]] = [
        lambda kv: Collections(kv).operate(key, [pop]),
        lambda kv: Collections(kv).operate(key, [[op.REQUEUE, bytes(16)]]),
        commit,
        lambda kv: commit(kv, *[f"b/{number}" for number in range(20)]),
    ]
    for works, weaker, user in (
        (reads, "read-collection-", "read-collection+"),
        (writes, "write-collection-", "write-second-collection+"),
    ):
        for work in works:
            with pytest.raises(Denied, match="permission on 'a/native'"):
                natively(secured, weaker, work)
            natively(secured, user, work)
    with pytest.raises(BadRequest, match="a read has an operation that writes"):
        natively(secured, "read-collection+", lambda kv: Collections(kv).query(key, [pop]))
    assert natively(secured, "root", lambda kv: Collections(kv).query(key, [[op.LENGTH, op.LIST]]))[1] == [47]


def test_a_receipt_belongs_to_its_key(secured: Secured) -> None:
    """A user who may write another key of the shard can neither settle it, nor replace it with one of the same ID."""
    theirs, ours, receipt = b"a/{receipt}", b"b/{receipt}", bytes(16)
    take = [[op.LIST_PUSH, 0, b"job"], [op.LIST_TAKE, 0, receipt]]

    def operate(user: str, key: bytes, *operations: Any) -> Any:
        return natively(secured, user, lambda kv: Collections(kv).operate(key, list(operations)))

    operate("root", theirs, *take)
    assert operate("read-collection-", ours, [op.REQUEUE, receipt]) == [0]
    assert operate("read-collection-", ours, *take, [op.ACKNOWLEDGE, receipt]) == [1, [b"job"], 1]
    operate("root", theirs, [op.REQUEUE, receipt])
    assert operate("root", theirs, [op.LIST_POP, 0, 2]) == [[b"job"]]
