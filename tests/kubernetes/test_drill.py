"""One Helm release on a real Kubernetes, with the manual's commands. Each test continues the previous one."""

import json
import re
import secrets
import time
from datetime import datetime

import pytest
import yaml

from tests.kubernetes import users as applications
from tests.kubernetes.cluster import DRILL, HANG_S, INSTALL, THREE, UPGRADE, interrupt
from tests.kubernetes.tools import PAGE
from tests.manual import script_with

pytestmark = DRILL

FIVE = {f"raftkv-{ordinal}" for ordinal in range(5)}
POOL = """
import os, pathlib, redis, sys
options = dict(ssl=True, ssl_ca_certs="/etc/app/ca.pem", username="app", decode_responses=True)
options["password"] = pathlib.Path("/etc/app/app.secret").read_text().strip()
pool = [redis.Redis(sys.argv[1], single_connection_client=True, **options) for _ in range(20)]
"""


def is_redundant(overview, nodes, groups):
    shard_groups = [each for each in overview["groups"] if each["role"] == "shardkv"]
    return (
        [each["state"] for each in overview["nodes"]] == ["up"] * nodes
        and [each["state"] for each in shard_groups] == ["active"] * groups
        and all(each["healthy"] == 3 for each in overview["groups"])
    )


def evict(cluster, pod, query=""):
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    path = f"/api/v1/namespaces/{cluster.namespace}/pods/{pod}/eviction{query}"
    return cluster.attempt(f"kubectl create --raw '{path}' -f -", json.dumps(eviction).encode())


def stop_replica(cluster, pod, role="shardkv"):
    """Keep the pod's replicas down, even across a restart, and wait until the pod is unready."""
    cluster.kubectl(f"exec {pod} -- sh -c 'for each in /data/{role}-*; do touch $each.down; done'")
    cluster.wait_until(lambda: pod not in cluster.ready())


def start_replica(cluster, pod):
    cluster.kubectl(f"exec {pod} -- sh -c 'rm /data/*.down'")


def started_s(cluster, pod):
    (node,) = cluster.get("pods")[pod]["status"]["containerStatuses"]
    return datetime.fromisoformat(node["state"]["running"]["startedAt"]).timestamp()


def test_install(cluster, users):
    cluster.add_trial_values()
    has_zones = "topology.kubernetes.io/zone" in cluster.run("kubectl get nodes --show-labels")
    cluster.values |= {"prometheus": {"enabled": True}, "zones": {"enabled": has_zones}}
    status, output = cluster.attempt(INSTALL.replace("--wait", "--set nodes=2"))
    assert status != 0
    assert "nodes is 2, but a cluster needs at least 3" in output

    output = cluster.run(INSTALL)
    assert f"RAFTKV_CONTROLLERS=raftkv.{cluster.namespace}.svc.cluster.local:7000" in output
    assert "Phase:          Succeeded" in output
    assert cluster.ready() == THREE
    overview = cluster.overview()
    assert is_redundant(overview, 3, 1)
    assert all(bool(each["zone"]) == has_zones for each in overview["nodes"])

    cluster.follow("secret app")
    applications.start_client(cluster)
    status, output = cluster.attempt(
        "kubectl -n raftkv exec client -- env -u RAFTKV_USER -u RAFTKV_PASSWORD_FILE raftkv-kv get k"
    )
    assert status == 1, output
    ballast = "".join(f"put weight-{number} {secrets.token_hex(4_000)}\n" for number in range(2_000))
    users.kv("--pipeline 32", ballast.encode())
    users.data = users.scan()
    assert len(users.data) == 2_000


def test_prometheus_reaches_every_daemon(cluster):
    (config_map,) = cluster.get("configmaps", "app.kubernetes.io/component=prometheus").values()
    daemons, nodes = yaml.safe_load(config_map["data"]["raftkv.yml"])["scrape_configs"]
    program = f"""
import json, urllib.request
get = lambda url: urllib.request.urlopen(url).read().decode()
for each in {daemons["http_sd_configs"]}:
    for found in json.loads(get(each["url"])):
        print(found["labels"]["role"], "raftkv_ready 1" in get(f"http://{{found['targets'][0]}}/metrics"))
for target in {nodes["static_configs"][0]["targets"]}:
    print("node", "raftkv_node_ready 1" in get(f"http://{{target}}/metrics"))
"""
    lines = cluster.kubectl("exec -i client -- python", program.encode()).splitlines()
    assert sorted(lines) == sorted(3 * [f"{role} True" for role in ("controller", "coordinator", "node", "shardkv")])


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("nodes=2", "nodes is 2, but a cluster needs at least 3"),
        ("fullnameOverride=other", 'name can\'t change from "raftkv" to "other"'),
        ("nameOverride=kv", 'nameOverride can\'t change from "raftkv" to "kv"'),
        ("clusterDomain=example.invalid", 'clusterDomain can\'t change from "cluster.local" to "example.invalid"'),
        ("shards=64", 'shards can\'t change from "32" to "64"'),
        ("tls.enabled=false", "requires TLS and authentication, which is permanent"),
        ("tls.stage=accept", "requires TLS and authentication, which is permanent"),
        ("tls.stage=require", "installed with TLS, so omit tls.stage"),
        ("tls.extraNames={kv.example.invalid}", "is not valid for kv.example.invalid"),
        ("storage.size=40Gi", "Kubernetes can't change a StatefulSet's storage"),
    ],
)
def test_unsafe_upgrade_is_refused(cluster, value, message):
    assert message in cluster.refusal(f"--set {value}")


def test_new_clients_connect_while_the_coordinators_are_down(cluster, users):
    for pod in sorted(THREE):
        stop_replica(cluster, pod, "coordinator")
    assert "coordinator" in cluster.attempt("kubectl -n raftkv exec raftkv-0 -- raftkv-ctl status")[1]
    time.sleep(10)  # several rounds of the labeler
    assert cluster.served("raftkv") == cluster.served("raftkv-redis") == THREE
    assert not cluster.ready()
    users.kv("put greeting hello")
    program = POOL + "print(*{each.get('greeting') for each in pool}, pool[0].delete('greeting'))"
    assert users.python(program, f"raftkv-redis.{cluster.namespace}.svc") == ["hello 1"]
    assert "would violate the pod's disruption budget" in evict(cluster, "raftkv-2", "?dryRun=All")[1]
    for pod in THREE:
        start_replica(cluster, pod)
    cluster.wait_until(lambda: cluster.ready() == THREE)


def test_deleted_pod_returns_and_the_next_eviction_waits_for_dns_caches(cluster, users):
    with users.load("delete a pod, and evict another"):
        cluster.kubectl("delete pod raftkv-0")
        cluster.wait_until(lambda: cluster.ready() == THREE and evict(cluster, "raftkv-1")[0] == 0)
        cluster.wait_until(lambda: "raftkv-1" not in cluster.served("raftkv"))
        assert time.time() - started_s(cluster, "raftkv-0") > applications.DEFAULTS["dnsCacheSeconds"]
        cluster.wait_until(lambda: cluster.ready() == cluster.served("raftkv") == THREE)


def test_lost_volume_is_rebuilt(cluster, users):
    before = {each["address"]: each["id"] for each in cluster.overview()["nodes"]}
    with users.load("delete a pod with its volume"):
        cluster.follow("delete pvc data-raftkv-1")
        cluster.wait_until(lambda: cluster.ready() == THREE)
        assert all(each["healthy"] == 3 for each in cluster.overview()["groups"])
        cluster.wait_until(lambda: is_redundant(cluster.overview(), 3, 1))
    renewed = [each["address"] for each in cluster.overview()["nodes"] if before[each["address"]] != each["id"]]
    assert [address.partition(".")[0] for address in renewed] == ["raftkv-1"]


def test_eviction_and_deletion_wait_while_a_group_is_degraded(cluster, users):
    with users.load("evict and delete while degraded"):
        cluster.kubectl(
            "exec raftkv-0 -- raftkv-ctl --timeout 600 drain raftkv-0.raftkv-nodes.raftkv.svc.cluster.local:7000"
        )
        stop_replica(cluster, "raftkv-0")
        cluster.wait_until(lambda: evict(cluster, "raftkv-2", "?dryRun=All")[0] != 0)
        status, output = evict(cluster, "raftkv-2")
        assert status != 0
        assert "would violate the pod's disruption budget" in output

        before = cluster.uids()["raftkv-2"]
        cluster.kubectl("delete pod raftkv-2 --wait=false")  # the budget doesn't apply to this
        cluster.wait_until(lambda: "waiting: raftkv-ctl: Drain" in cluster.kubectl("logs raftkv-2"))
        assert cluster.get("pods")["raftkv-2"]["metadata"]["uid"] == before
        start_replica(cluster, "raftkv-0")
        cluster.wait_until(lambda: cluster.ready() == THREE)


def test_rolling_update_waits_for_an_unready_pod(cluster, users):
    with users.load("update while a pod is unready") as load:
        cluster.kubectl(
            "exec raftkv-0 -- raftkv-ctl --timeout 600 drain raftkv-0.raftkv-nodes.raftkv.svc.cluster.local:7000"
        )
        stop_replica(cluster, "raftkv-0")
        before = cluster.uids()
        cluster.values["podAnnotations"] = {"restarted": "once"}
        upgrade = cluster.start(UPGRADE)
        cluster.wait_until(lambda: cluster.uids().get("raftkv-0") not in (None, before["raftkv-0"]))
        cluster.wait_until(lambda: cluster.hook_log().rstrip().endswith(".down keeps it stopped"))
        time.sleep(45)  # longer than the pause between two pods
        load.wait_for(200)
        assert cluster.uids().items() & before.items() == {(pod, before[pod]) for pod in ("raftkv-1", "raftkv-2")}
        assert upgrade.poll() is None

        start_replica(cluster, "raftkv-0")
        output, _ = upgrade.communicate(timeout=HANG_S)
        assert upgrade.returncode == 0, output
    assert not cluster.uids().items() & before.items()
    assert users.redis_connections > 1


def test_image_that_does_not_start_restarts_nothing(cluster, users):
    before = cluster.uids()
    with users.load("update to a missing image, and roll back"):
        upgrade = cluster.start(f"{UPGRADE.strip()} --set image.tag=missing,image.pullPolicy=Never")
        cluster.wait_until(lambda: "ErrImageNeverPull" in cluster.kubectl("get pods"))
        interrupt(upgrade)
        cluster.follow("helm rollback")
    assert cluster.uids() == before
    cluster.wait_until(lambda: not cluster.get("pods,jobs", "app.kubernetes.io/component=hook"))


def test_node_that_does_not_start_stops_the_update(cluster, users):
    before = cluster.uids()
    with users.load("update to a node that exits, and roll back") as load:
        upgrade = cluster.start(f"{UPGRADE.strip()} --set settings.election_timeout=never")
        cluster.wait_until(lambda: "raftkv-2: CrashLoopBackOff" in cluster.hook_log())
        load.wait_for(200)
        interrupt(upgrade)
        assert cluster.ready() == cluster.served("raftkv") == {"raftkv-0", "raftkv-1"}
        cluster.follow("helm rollback")
    assert cluster.ready() == THREE
    assert {pod for pod, _ in cluster.uids().items() & before.items()} == {"raftkv-0", "raftkv-1"}


def test_grow(cluster, users):
    before = cluster.uids()
    with users.load("grow to five nodes and three groups"):
        cluster.values |= {"nodes": 5, "groups": 3}
        cluster.run(UPGRADE)
        assert cluster.ready() == FIVE
        assert is_redundant(cluster.overview(), 5, 3)
    assert before.items() < cluster.uids().items()


def test_redis_pool_through_the_service(cluster, users):
    host = f"raftkv-redis.{cluster.namespace}.svc"
    cluster.kubectl("exec raftkv-0 -- raftkv-ctl allow app admin")
    daemons = POOL + "print(len({each.info('server')['run_id'] for each in pool}))"
    assert users.python(daemons, host) == ["1"]
    cluster.kubectl("expose service raftkv-redis --name=spread --session-affinity=None")  # as a load balancer would
    cluster.wait_until(lambda: len(cluster.served("spread")) == len(FIVE))
    scan = POOL + (
        "cursor, keys, steps = 0, [], 0\n"
        "while cursor or not steps:\n"
        "    cursor, found = pool[steps % len(pool)].scan(cursor, 'weight-*', 50)\n"
        "    keys, steps = keys + found, steps + 1\n"
        "print(len(keys), len(set(keys)), steps > len(pool))\n"
    )
    spread = f"spread.{cluster.namespace}.svc"
    unnamed = "ssl=True, ssl_check_hostname=False"  # the certificate lacks that Service's name
    cluster.wait_until(lambda: users.python(daemons.replace("ssl=True", unnamed), spread) != ["1"])
    configure = POOL.replace("ssl=True", unnamed) + (
        "pool[0].config_set('notify-keyspace-events', 'Eg')\n"
        "print({bool(each.config_get('notify-keyspace-events')['notify-keyspace-events']) for each in pool})\n"
        "pool[0].config_set('notify-keyspace-events', '')\n"
    )
    assert users.python(configure, spread) == ["{True}"]
    assert users.python(scan, host) == users.python(scan.replace("ssl=True", unnamed), spread) == ["2000 2000 True"]
    cluster.kubectl("delete service spread")


def test_change_a_setting(cluster, users):
    with users.load("change a setting"):
        cluster.values["settings"] = {"cache_bytes": 200_000_000}
        cluster.run(UPGRADE)
    for pod in FIVE:
        assert "--cache-bytes=200000000" in cluster.kubectl(f"exec {pod} -- cat /proc/1/cmdline")
    assert users.redis_connections > 1


def test_shrink(cluster, users):
    claims = cluster.uids("pvc")
    with users.load("shrink to three nodes"):
        cluster.values["nodes"] = 3
        cluster.run(UPGRADE)
        assert is_redundant(cluster.overview(), 3, 3)
        cluster.wait_until(lambda: set(cluster.get("pods")) == THREE)
    assert cluster.uids("pvc") == {f"data-{pod}": claims[f"data-{pod}"] for pod in THREE}


def test_back_up(cluster, users):
    applications.start_s3(cluster)
    cluster.follow("--from-env-file")
    with users.load("back up"):
        cluster.add_values("schedule:")
        cluster.values["backup"]["schedule"] = "* * * * *"
        cluster.run(UPGRADE)
        cluster.wait_until(lambda: "lastSuccessfulTime" in cluster.kubectl("get cronjob raftkv-backup -o json"))
        cluster.values["backup"]["schedule"] = "0 0 31 2 *"
        cluster.run(UPGRADE)
    cluster.wait_until(lambda: '"active"' not in cluster.kubectl("get cronjob raftkv-backup -o json"))
    cluster.follow("raftkv-backup-now")


def test_back_up_to_a_volume(cluster, users):
    bucket = cluster.values["backup"]
    cluster.follow("kind: PersistentVolumeClaim")
    cluster.add_values("existingClaim:")
    cluster.values["restore"] = {"url": cluster.values["backup"]["url"], "args": ["--only", "weight-1"]}
    cluster.run(UPGRADE)
    cluster.follow("raftkv-backup-now")
    users.kv("delete --prefix weight-1 --yes")
    assert users.scan() < users.data
    cluster.follow("raftkv-restore-now")
    assert users.scan() == users.data
    cluster.values["backup"] = bucket
    del cluster.values["restore"]


def test_uninstall_keeps_the_data(cluster, users):
    claims = cluster.uids("pvc")
    cluster.follow("helm uninstall")
    began_s = time.monotonic()
    cluster.wait_until(lambda: not cluster.get("pods"))
    assert time.monotonic() - began_s < applications.DEFAULTS["terminationGracePeriodSeconds"] / 2
    assert cluster.uids("pvc") == claims

    status, output = cluster.attempt(INSTALL.replace("--wait", "--set clusterDomain=example.invalid"))
    assert status != 0
    assert "clusterDomain can't change" in output
    cluster.run(INSTALL)
    assert users.scan() == users.data


def test_restore_into_a_new_cluster(cluster, users):
    cluster.follow("helm uninstall")
    cluster.follow("delete pvc,secret,job,pod")
    cluster.add_values("restore:")
    cluster.values |= {"groups": 2, "shards": 16}
    cluster.run(INSTALL)
    assert cluster.kubectl("exec raftkv-0 -- raftkv-kv count") == "0\n"
    cluster.follow("raftkv-restore-now")
    cluster.kubectl("delete pod/client secret/raftkv-app")
    cluster.run(re.sub(r".*raftkv-ctl.*\n", "", script_with("secret app", PAGE, "")))  # a new CA, and the restored user
    applications.start_client(cluster)
    assert users.scan() == users.data
    with users.load("after the restore"):
        cluster.follow("raftkv-backup-now")


def test_rotate_the_certificate(cluster):
    cluster.follow("--rotate")
    cluster.values["dnsCacheSeconds"] = 0  # no client is running
    for number, folder in enumerate(("pki2/step-1", "pki2/step-2", "pki2")):
        cluster.kubectl(f"create secret generic round-{number} --from-file={folder}/hosts/raftkv")
        cluster.values["tls"] = {"existingSecret": f"round-{number}"}
        cluster.run(UPGRADE)
    trusted = cluster.kubectl("exec raftkv-0 -- cat /etc/raftkv/secure/ca.pem")
    assert trusted == (cluster.folder / "pki2" / "ca.pem").read_text()
    cluster.kubectl("exec raftkv-0 -- raftkv-ctl verify")


def test_change_the_storage(cluster):
    before = cluster.uids()
    cluster.run(script_with("--cascade=orphan", PAGE, "").splitlines()[-1])  # local volumes can't be expanded
    cluster.values["storage"] = {"size": "40Gi"}
    cluster.run(UPGRADE)
    status, output = cluster.attempt(script_with("helm rollback", PAGE, ""))
    assert status != 0
    assert "other storage values" in output
    cluster.follow("pending-rollback")
    cluster.run(UPGRADE)
    assert cluster.uids() == before
