import pytest

from tests.http.gateway import Gateway


@pytest.fixture(scope="module")
def gateway(shared_cluster, tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("http"), "--controllers", shared_cluster.addresses) as started:
        yield started


@pytest.fixture(scope="module")
def kv(shared_cluster):
    with shared_cluster.client() as client:
        yield client
