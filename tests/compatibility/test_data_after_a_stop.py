"""What release 0.1.0 had stored when it was stopped opens whole.

One of its three groups had left, and its logs were compacted, so most of the state is only in the engines.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.client.txn.status import TxnStatus
from raftkv.protocol.cluster_versions import FLOOR
from tests.compatibility.opened import TEST_S_MAX, OpenedCluster, check_resent_write, check_upgrade, opened
from tests.salvage.on_disk import pairs_in
from tests.system.resp import Resp
from tests.waiting import wait_until


@pytest.fixture(scope="module")
def cluster() -> Iterator[OpenedCluster]:
    with opened("0.1.0-stopped") as cluster:
        cluster.start()
        yield cluster


def test_all_values_and_versions_are_there(cluster: OpenedCluster) -> None:
    found = cluster.stored()
    found.pop(b"expires:soon", None)
    assert found == cluster.pairs
    assert len(found) == 123
    assert found[b"large"][0] == b"0123456789abcdef" * (1 << 16)
    assert found[b"binary"][0] == bytes(range(256))
    assert found[b"empty"][0] == b""
    assert cluster.kv.get("deleted") is None
    assert cluster.kv.get("expired") is None


def test_a_resent_write_applies_once(cluster: OpenedCluster) -> None:
    check_resent_write(cluster)


def test_the_locks_of_a_client_that_is_gone_end(cluster: OpenedCluster) -> None:
    assert cluster.kv.put(b"locked", b"after") > cluster.pairs[b"locked"][1]


def test_counters_count_on(cluster: OpenedCluster) -> None:
    with Resp(cluster.redis_port()) as redis:
        assert redis.ask("INCR", "counter") == 43


def test_the_outcome_of_a_transaction_is_known(cluster: OpenedCluster) -> None:
    assert cluster.kv.txn_status(bytes.fromhex(cluster.expected["committed"])) == TxnStatus.COMMITTED


def test_a_group_that_has_left_joins_again(cluster: OpenedCluster) -> None:
    assert [len(cluster.map.query(num).groups) for num in (0, 1, 2)] == [0, 3, 2]
    assert cluster.run("ctl", "join", f"3:{','.join(cluster.map.query(1).groups[3])}") == "OK\n"
    assert 3 in cluster.map.query().owners
    cluster.wait_for_version(FLOOR.number)


def test_keys_expire_when_they_should(cluster: OpenedCluster) -> None:
    for key in (b"expires:tomorrow", b"redis:expires"):
        found = cluster.kv.get(key)
        assert found is not None and found.ttl_s is not None and 86_400 - TEST_S_MAX < found.ttl_s < 86_400
    wait_until(lambda: cluster.kv.get("expires:soon") is None)


def test_it_can_be_backed_up_and_upgraded(cluster: OpenedCluster, tmp_path: Path) -> None:
    """Release 0.1.0 had no backups, so this is the first one of its data."""
    cluster.kv.delete("expires:soon")
    cluster.run("ctl", "backup", str(tmp_path))
    assert pairs_in(tmp_path) == {key: value for key, (value, _) in cluster.stored().items()}
    check_upgrade(cluster)
