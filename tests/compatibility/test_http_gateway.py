"""This release's HTTP gateway serves the clusters of earlier releases, as far as their cluster version allows."""

import pytest

from tests.compatibility.old_release import COMMITS, LEVELS, old_environment
from tests.http.gateway import Gateway
from tests.system.cluster import Cluster, running

REQUESTS = [
    (0, "PUT", "kv/a/1?ttl=1h", b"v"),
    (0, "PUT", "kv/a/2", b"v"),
    (0, "POST", "incr/b?max_ttl=1h", None),
    (0, "POST", "txn", {"conditions": [{"key": "b", "value": "1"}], "operations": [{"op": "get", "key": "a/1"}]}),
    (0, "GET", "keys?limit=1", None),
    (0, "GET", "count", None),
    (2, "HEAD", "watch", None),
    (3, "GET", "snapshot", None),
    (3, "GET", "keys?reverse", None),
    (4, "PUT", "kv/a/1?keep_ttl", b"w"),
]
"""Each with the cluster version from which it works."""


@pytest.mark.release
@pytest.mark.parametrize("version", COMMITS)
def test_request_succeeds_or_is_refused_as_too_new(tmp_path, version):
    cluster = Cluster(tmp_path, replicas=1, controllers=1)
    with (
        running(cluster, environment=old_environment(version)),
        Gateway(tmp_path, "--controllers", cluster.addresses) as gateway,
    ):
        for level, method, target, body in REQUESTS:
            reply = gateway.ask(method, f"/v1/{target}", body)
            assert reply.status == (200 if LEVELS[version] >= level else 400), (target, reply)
        first = gateway.get("/v1/ls?limit=1").json
        (second,) = gateway.get(f"/v1/ls?cursor={first['next']}").json["items"]
        assert [first["items"][0]["name"], second["name"]] == ["a/", "b"]
