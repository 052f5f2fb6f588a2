"""A release with backup.follow, on a real Kubernetes."""

import json
from datetime import UTC, datetime

from tests.kubernetes import users as applications
from tests.kubernetes.cluster import DRILL, INSTALL, UPGRADE

pytestmark = DRILL


def wait_for_cut(cluster):
    """Wait until all writes so far can be restored, and return the time to restore."""

    def latest():
        _, shown = cluster.attempt("kubectl -n raftkv exec raftkv-0 -- raftkv-ctl -o json status || true")
        return (json.loads(shown)["continuous_backup"] or {}).get("latest") or ""

    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    cluster.wait_until(lambda: latest() > now)
    return latest()


def test_a_replaced_follower_goes_on_and_a_deleted_key_is_restored(cluster, users):
    cluster.add_trial_values()
    cluster.follow("kind: PersistentVolumeClaim")
    cluster.add_values("existingClaim:")
    cluster.values["backup"]["follow"] = True
    cluster.run(INSTALL)
    cluster.follow("secret app")
    applications.start_client(cluster)
    wait_for_cut(cluster)
    cluster.kubectl("delete pod -l app.kubernetes.io/component=follower")
    users.kv("put greeting hello")
    time = wait_for_cut(cluster)
    users.kv("delete greeting")
    url = cluster.values["backup"]["url"]
    assert len(cluster.kubectl(f"exec deployment/raftkv-follower -c follower -- ls {url}/changes").split()) == 1
    cluster.values["restore"] = {"url": url, "args": ["--key", "greeting", "--at", time]}
    cluster.run(UPGRADE)
    cluster.follow("raftkv-restore-now")
    assert users.kv("get greeting") == "hello\n"
