"""A rendered chart on a real Kubernetes, with cert-manager's Secret and a user ID like OpenShift's.

Each test continues the previous one.
"""

import json
import subprocess
import time

import yaml

from tests.kubernetes import argo
from tests.kubernetes import users as applications
from tests.kubernetes.cluster import DRILL, THREE

pytestmark = DRILL

SERIALS = """
import socket, ssl, sys
context = ssl.create_default_context(cafile="/etc/app/ca.pem")
for host in sys.argv[1:]:
    for port in (7000, 6379):
        with context.wrap_socket(socket.create_connection((host, port)), server_hostname=host) as tls:
            print(int(tls.getpeercert()["serialNumber"], 16))
"""


def issue(cluster, serial):
    """Do what cert-manager does for the manual's Certificate: a new RSA key in PKCS #1, and no subject."""
    spec = yaml.safe_load((cluster.folder / "certificate.yaml").read_text())["spec"]
    names = ",".join(f"DNS:{name}" for name in (*spec["dnsNames"], f"raftkv-http.{cluster.namespace}.svc"))
    usages = "keyUsage=critical,digitalSignature,keyEncipherment\nextendedKeyUsage=serverAuth,clientAuth"
    (cluster.folder / "extensions").write_text(f"subjectAltName=critical,{names}\n{usages}\n")
    script = f"""
        [ -e ca.key ] || openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=my-ca -keyout ca.key -out ca.crt
        openssl genrsa -traditional -out tls.key 2048
        openssl req -new -key tls.key -subj / |
            openssl x509 -req -CA ca.crt -CAkey ca.key -set_serial {serial} -extfile extensions -out tls.crt
    """
    subprocess.run(["bash", "-ec", script], cwd=cluster.folder, capture_output=True, check=True)
    files = "--from-file=tls.crt --from-file=tls.key --from-file=ca.crt --type=kubernetes.io/tls"
    secret = cluster.kubectl(f"create secret generic {spec['secretName']} {files} --dry-run=client -o json")
    cluster.kubectl("apply -f -", secret.encode())


def runs(cluster):
    return {name: pod["status"]["containerStatuses"][0]["containerID"] for name, pod in cluster.get("pods").items()}


def test_install(cluster, users):
    cluster.add_trial_values()
    cluster.values |= {
        "nodes": 4,
        "auditLog": True,
        "http": {"enabled": True, "replicas": 1},
        "podSecurityContext": {"runAsUser": 1_000_680_000, "runAsGroup": 0, "fsGroup": 1_000_680_000},
    }
    log = argo.sync(cluster)
    assert "the Secret raftkv-tls is missing: create it, or set tls.existingSecret" in log
    assert "the Secret raftkv-https is missing: create it, or set http.httpsSecret" in log
    assert not cluster.get("statefulsets")

    cluster.add_values("certificateSecret:")
    cluster.values["http"]["httpsSecret"] = "raftkv-certificate"
    cluster.follow("kind: Certificate")
    issue(cluster, 1)
    assert argo.sync(cluster) is None
    assert len(cluster.ready()) == 4
    cluster.follow("secret app")
    applications.start_client(cluster)
    users.kv("put greeting hello")
    users.data = users.scan()
    assert users.http_get("greeting", "https", 7080, ca="ca.crt") == "hello"
    lines = cluster.kubectl("logs -l app.kubernetes.io/component=node --tail=-1").splitlines()
    assert "change" in {json.loads(line)["event"] for line in lines if line.startswith("{")}


def test_renewal_and_repeated_syncs_restart_nothing(cluster, users):
    before = runs(cluster)
    hosts = [f"{pod}.raftkv-nodes.{cluster.namespace}.svc.cluster.local" for pod in before]
    assert set(users.python(SERIALS, *hosts)) == {"1"}
    with users.load("renew the certificate"):
        issue(cluster, 2)
        cluster.values["shards"] = 64
        assert 'shards can\'t change from "32" to "64"' in argo.sync(cluster)
        del cluster.values["shards"]
        assert argo.sync(cluster) is None
        cluster.wait_until(lambda: set(users.python(SERIALS, *hosts)) == {"2"})
    assert runs(cluster) == before


def test_update(cluster, users):
    before = cluster.uids()
    cluster.values |= {"nodes": 3, "allPods": {"labels": {"team": "storage"}}}
    with users.load("shrink and restart in Argo CD's order"):
        assert argo.sync(cluster) is None
    assert cluster.ready() == cluster.served("raftkv") == THREE
    assert not cluster.uids().items() & before.items()
    assert set(cluster.uids("pvc")) == {f"data-{pod}" for pod in THREE}
    for claim in cluster.get("pvc").values():
        assert "Prune=false" in claim["metadata"]["annotations"]["argocd.argoproj.io/sync-options"]
    assert [each["state"] for each in cluster.overview()["nodes"]] == ["up"] * 3
    assert cluster.get("pods", "team=storage").keys() == cluster.get("pods", "app.kubernetes.io/instance").keys()


def test_namespace_is_gone_within_a_minute(cluster):
    began_s = time.monotonic()
    cluster.run(f"kubectl delete namespace {cluster.namespace}")
    print(f"\ndelete the namespace: {time.monotonic() - began_s:.0f} s")
    assert time.monotonic() - began_s < 60
