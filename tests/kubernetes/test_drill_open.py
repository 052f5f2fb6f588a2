"""A release with tls.enabled=false, on a real Kubernetes. Whatever it runs needs the switch."""

from tests.kubernetes import users as applications
from tests.kubernetes.cluster import DRILL, INSTALL, THREE

pytestmark = DRILL


def test_nodes_jobs_and_gateway_serve_without_credentials(cluster, users):
    cluster.add_trial_values()
    cluster.follow("kind: PersistentVolumeClaim")
    cluster.add_values("existingClaim:")
    cluster.values |= {
        "tls": {"enabled": False},
        "http": {"enabled": True, "replicas": 1},
        "restore": {"url": cluster.values["backup"]["url"], "args": ["--only", "greeting"]},
    }
    assert "Anyone who can connect has full access" in cluster.run(INSTALL)
    assert cluster.served("raftkv") == THREE
    applications.start_client(cluster, secret=None)
    users.kv("put greeting hello")
    cluster.follow("raftkv-backup-now")
    users.kv("delete greeting")
    cluster.follow("raftkv-restore-now")
    assert users.http_get("greeting", "http", 7080) == "hello"
