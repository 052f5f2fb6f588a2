"""The client calls that release 0.3.0 added, for tests whose cluster runs an older release or cluster version."""

from __future__ import annotations

import pytest

import raftkv
from tests.system.cluster import Cluster


def check_new_calls(cluster: Cluster, *, level: int) -> None:
    """Use each call on a cluster at that level. No key is left behind."""
    assert max(process.status().get("level", 0) for process in cluster.controllers) == level  # 0.1.0 reports none
    pairs = {b"new:%03d" % n: b"%d" % n for n in range(100)} | {b"new:{t}%03d" % n: b"" for n in range(600)}
    with cluster.client() as kv:
        kv.put_many(pairs)
        kv.put_many({"new:ttl": "5"}, ttl_s=1000)
        keys = [*list(pairs)[:110], b"new:absent"]
        assert {key: found.value for key, found in kv.get_many(keys).items()} == {key: pairs[key] for key in keys[:-1]}
        assert kv.existing(keys) == set(keys[:-1])
        assert (kv.count("new:"), kv.count("new:{t}")) == (701, 600)
        assert [found.text for _, found in kv.scan(start="new:009", end="new:012")] == ["9", "10", "11"]

        assert [kv.incr("new:n"), kv.incr("new:n", -3), kv.incr("new:ttl")] == [1, -2, 6]
        found = kv.get_many(["new:n", "new:ttl"])
        assert found["new:ttl"].ttl_s is not None
        with pytest.raises(raftkv.BadCounter):
            kv.incr("new:{t}000")

        kv.commit_if({"new:n": found["new:n"].version, "new:absent": 0}, {"new:n": None, "new:ttl": "7"})
        with pytest.raises(raftkv.VersionMismatch, match="'new:n' does not exist"):
            kv.commit_if({"new:n": found["new:n"].version}, {"new:ttl": "8"})

        one_shots = [("put", "new:n", "41"), ("incr", "new:n"), ("get", "new:n"), ("get", "new:ttl")]
        assert [cluster.kv(*arguments).out for arguments in one_shots] == [b"OK\n", b"42\n", b"42\n", b"7\n"]

        assert (kv.delete_prefix("new:"), kv.count("new:")) == (702, 0)
