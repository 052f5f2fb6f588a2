import os

import pytest

import raftkv.testing


@pytest.fixture(autouse=True)
def no_variables(monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("RAFTKV_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("RAFTKV_CONFIG", "")
    monkeypatch.setenv("RAFTKV_DATA_DIR", str(tmp_path))


@pytest.fixture(scope="package")
def secured():
    """A cluster with authentication on, the key `k`, and the admin `app`, whose secret is in `secret`."""
    with raftkv.testing.cluster(groups=1, auth=True) as cluster:
        with raftkv.SyncControllers(cluster.controllers, cluster_key=cluster.cluster_key) as admin:
            cluster.secret = admin.new_secret("app").secret
            admin.allow("app", "admin")
        with raftkv.connect(cluster.controllers, cluster_key=cluster.cluster_key) as kv:
            kv.put("k", "value")
        yield cluster
