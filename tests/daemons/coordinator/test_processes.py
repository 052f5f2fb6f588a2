"""Transactions on real daemons: a commit, a leader that dies at a failpoint, and no lock left."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.client.admin.controllers import Controllers
from raftkv.client.kv import RaftKV
from raftkv.client.txn.status import TxnStatus
from raftkv.daemons.remote.group_calls import GroupCalls
from raftkv.machines.slots import shard_of
from raftkv.machines.txids import make_txid
from raftkv.protocol.errors import Aborted, Busy, RaftKVError, Unavailable
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.replies.transactions import State, decode_state_reply
from tests.cli.clusters import LocalCluster, run
from tests.protocol.request_samples import decoded
from tests.waiting import HANG_S, wait_until
from tests.wire import CoordinateOp

SHAPE = ("--groups", "2", "--replicas", "1")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    cluster = LocalCluster(tmp_path, SHAPE)
    try:
        yield cluster
    finally:
        cluster.down("--wipe")


def ask(cluster: LocalCluster, *body: Any, within_s: float = HANG_S) -> State:
    addresses = cluster.status()["coordinators"]

    async def main() -> State:
        calls = GroupCalls(Hello.of_client, "coordinator")
        deadline = time.monotonic() + within_s
        while True:
            try:
                return decode_state_reply(await calls.ask(1, addresses, decoded(Verb.COORDINATE, list(body))))
            except (Busy, Unavailable):
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(0.05)

    return asyncio.run(main())


def with_client(cluster: LocalCluster, work: Any) -> Any:
    async def main() -> Any:
        async with RaftKV(cluster.controllers.split(","), timeout_s=HANG_S) as kv:
            result: Coroutine[Any, Any, Any] = work(kv)
            return await result

    return asyncio.run(main())


def keys_of_two_groups(cluster: LocalCluster) -> tuple[bytes, bytes, bytes]:
    """Return a key of each group, and a new txid."""

    async def main() -> tuple[bytes, bytes, bytes]:
        async with Controllers(cluster.controllers.split(",")) as controllers:
            latest = await controllers.query()
            status = await controllers.status_of(cluster.controllers.split(",")[0])
        one, two = (
            next(b"k%d" % n for n in range(99) if latest.owner(shard_of(b"k%d" % n, 10)) == gid) for gid in (1, 2)
        )
        return one, two, make_txid(status["map_time_ms"], b"entropy8")

    return asyncio.run(main())


def parts_of(value: bytes, *keys: bytes) -> list[list[Any]]:
    return [[shard_of(key, 10), [], [[key, value]]] for key in keys]


@pytest.mark.release
def test_a_cross_group_commit_survives_a_restart_of_all_daemons(cluster: LocalCluster) -> None:
    cluster.up()
    one, two, txid = keys_of_two_groups(cluster)
    assert ask(cluster, CoordinateOp.COMMIT, txid, parts_of(b"v", one, two)) is State.COMMITTED
    assert with_client(cluster, lambda kv: kv.txn_status(txid)) is TxnStatus.COMMITTED
    assert cluster.kv("get", one).out == cluster.kv("get", two).out == b"v\n"
    for row in cluster.processes():
        cluster.kill(row)
    cluster.up()
    assert with_client(cluster, lambda kv: kv.txn_status(txid)) is TxnStatus.COMMITTED
    assert cluster.kv("get", two).out == b"v\n"


@pytest.mark.release
@pytest.mark.parametrize(
    ("step", "state"),
    [("coordinator got all outcomes", TxnStatus.ABORTED), ("coordinator got all votes", TxnStatus.COMMITTED)],
)
def test_the_outcome_survives_a_coordinator_crash_at_a_failpoint(
    cluster: LocalCluster, step: str, state: TxnStatus
) -> None:
    """The leader crashes after the votes have decided, but before it reports the outcome."""
    arguments = ("raftkv", "local", "up", "--data-dir", str(cluster.data_dir), *SHAPE)
    cluster.controllers = run(*arguments, RAFTKV_FAILPOINTS=f"{step}=crash").out.decode().split()[-1]
    one, two, txid = keys_of_two_groups(cluster)
    parts = parts_of(b"v", one, two)
    if state is TxnStatus.ABORTED:
        parts[0][1] = [[one, 77]]  # it has read a version that the key never had
    body = (CoordinateOp.COMMIT, txid, parts)

    def dead_after_an_attempt() -> list[dict[str, Any]]:
        with contextlib.suppress(RaftKVError):
            ask(cluster, *body, within_s=0.0)
        return cluster.processes(state="down")

    assert {row["role"] for row in wait_until(dead_after_an_attempt)} == {"coordinator"}
    cluster.down()  # the other coordinators have the failpoint too
    cluster.up()
    assert with_client(cluster, lambda kv: kv.txn_status(txid)) is state
    values = with_client(cluster, lambda kv: kv.get(one)), with_client(cluster, lambda kv: kv.get(two))
    assert [value is not None for value in values] == [state is TxnStatus.COMMITTED] * 2
    if state is TxnStatus.ABORTED:
        with pytest.raises(Aborted):
            ask(cluster, *body)
    else:
        assert ask(cluster, *body) is State.COMMITTED


def test_an_invalid_failpoint_variable_gives_a_one_line_error(cluster: LocalCluster) -> None:
    arguments = ("raftkv", "controller", "--id", "0", "--listen", "127.0.0.1:1", "--peers", "0=127.0.0.1:1")
    refused = run(*arguments, "--data-dir", str(cluster.data_dir / "x"), RAFTKV_FAILPOINTS="nowhere=crash")
    assert refused.code == 1
    assert refused.err == "raftkv: RAFTKV_FAILPOINTS: 'nowhere=crash' is not NAME=crash or NAME=stall:SECONDS\n"
