"""What release 0.1.0 had stored when it was stopped opens whole, and the old release can have it back."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raftkv.client.txn_status import TxnStatus
from tests.cli.clusters import Ran
from tests.compatibility.data import LAST_WRITE, SEED
from tests.compatibility.old_release import old_environment, old_source
from tests.compatibility.opened import OpenedCluster, opened, wait_until
from tests.system.resp import Resp


@pytest.fixture(scope="module")
def cluster() -> Iterator[OpenedCluster]:
    with opened("stopped") as cluster:
        yield cluster


def test_all_values_and_versions_are_there(cluster: OpenedCluster) -> None:
    found = cluster.stored()
    found.pop(b"expires:soon", None)
    assert found == cluster.pairs
    assert len(found) == 123
    assert found[b"large"][0] == b"0123456789abcdef" * (1 << 16)
    assert found[b"binary"][0] == bytes(range(256))
    assert found[b"empty"][0] == b""
    assert cluster.value("deleted") is None
    assert cluster.value("expired") is None


def test_keys_expire_when_they_should(cluster: OpenedCluster) -> None:
    for key in (b"expires:tomorrow", b"redis:expires"):
        found = cluster.kv.get(key)
        assert found is not None and found.ttl_s is not None and 86_000 < found.ttl_s < 86_400
    wait_until(lambda: cluster.value("expires:soon") is None)


def test_a_write_that_the_old_client_sends_again_applies_once(cluster: OpenedCluster) -> None:
    key, suffix = LAST_WRITE
    again = f"""
from random import Random
from raftkv.client.sync import SyncRaftKV
with SyncRaftKV({cluster.controllers}, timeout_s=120, rng=Random({SEED})) as kv:
    print(kv.append({key!r}, {suffix!r}), kv.append({key!r}, b" and more"))
"""
    command = [sys.executable, "-c", again]
    out = subprocess.run(command, env=old_environment(), stdout=subprocess.PIPE, check=True).stdout
    first, second = map(int, out.split())
    assert first == cluster.pairs[key][1] < second
    assert cluster.value("retried") == b"once and more"


def test_the_locks_of_a_client_that_is_gone_end(cluster: OpenedCluster) -> None:
    assert cluster.kv.put(b"locked", b"after") > cluster.pairs[b"locked"][1]


def test_counters_count_on(cluster: OpenedCluster) -> None:
    processes = json.loads(cluster.local("status", "-o", "json").out)["processes"]
    address = next(process["redis"] for process in processes if process["redis"])
    with Resp(int(address.rpartition(":")[2])) as redis:
        assert redis.ask("INCR", "counter") == 43


def test_the_outcome_of_a_transaction_is_known(cluster: OpenedCluster) -> None:
    assert cluster.kv.txn_status(bytes.fromhex(cluster.expected["committed"])) == TxnStatus.COMMITTED


def test_a_group_that_has_left_joins_again(cluster: OpenedCluster) -> None:
    assert [len(cluster.map.query(num).groups) for num in (0, 1, 2)] == [0, 3, 2]
    joined = f"3:{','.join(cluster.map.query(1).groups[3])}"
    assert cluster.ctl("join", joined, "--timeout", "120") == Ran(0, b"OK\n", "")
    assert 3 in cluster.map.query().owners


def test_the_old_release_opens_what_this_one_has_used(cluster: OpenedCluster) -> None:
    """The last one: from here on its daemons are old."""
    for key in cluster.pairs:
        cluster.kv.put(key, b"written by this release")
    before = cluster.stored()
    cluster.local("down")
    cluster.local("up", source=str(old_source()))
    assert cluster.stored() == before
    with cluster.kv.transaction() as txn:
        for key in list(before)[:20]:
            txn.put(key, b"written by the old release")
