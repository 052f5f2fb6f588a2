"""Running nodes get their first cluster key one at a time, with `--tls-mode accept`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.clusters import run
from tests.nodes.cluster import NodeCluster, loopback_addresses, start, supervised

pytestmark = [pytest.mark.release, pytest.mark.cluster, pytest.mark.timeout(1200)]


def test_nodes_with_and_without_the_key_stay_up_and_can_be_drained(tmp_path: Path) -> None:
    """The first node has the key before the controllers' leader does, and the last one after it."""
    cluster = NodeCluster(tmp_path, loopback_addresses(3, 71), ["--election-timeout", "2"])
    pki = tmp_path / "pki"
    assert run("raftkv", "secure", str(pki), "--hosts", ",".join(node.host for node in cluster.nodes)).code == 0
    files = {"--tls-ca": "ca.pem", "--tls-cert": "tls.pem", "--tls-key": "tls.key", "--cluster-key": "cluster.key"}
    with supervised(cluster):
        start(*cluster.nodes)
        cluster.ctl("init", "--groups", "1", "--shards", "4")
        for node in cluster.nodes:
            cluster.wait_redundant()
            cluster.ctl("drain", node.address)
            assert node.terminate() == 0
            options = [f"{option}={pki / 'hosts' / node.host / name}" for option, name in files.items()]
            node.start(extra=[*options, "--tls-mode=accept"])
            node.wait_ready()
        cluster.wait_redundant()
        assert not [node.address for node in cluster.nodes if "--cluster-key with the same key" in node.log()]
        keyless = cluster.run("raftkv-ctl", "init", "--if-needed")
        assert keyless.code == 1 and "--cluster-key" in keyless.err, keyless
