"""The applications and the S3 server beside the cluster. They run the cluster's image, under the restricted profile."""

import json
import re
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import yaml

from tests.buckets import server
from tests.docker.load import Load
from tests.kubernetes.cluster import HANG_S
from tests.kubernetes.tools import CHART

TIMEOUT_S = 10
"""Of native requests, as by default."""
DEFAULTS = yaml.safe_load((CHART / "values.yaml").read_text())
CURL = """
import base64, http.client, pathlib, ssl, sys, urllib.request
secret, headers = pathlib.Path("/etc/app/app.secret"), {{}}
if secret.exists():
    headers["Authorization"] = "Basic " + base64.b64encode(b"app:" + secret.read_bytes().strip()).decode()
context = ssl.create_default_context(cadata={ca!r})
try:
    print(urllib.request.urlopen(urllib.request.Request(sys.argv[1], headers=headers), context=context).read().decode())
except (OSError, http.client.HTTPException) as error:
    print(getattr(error, "code", "no reply"))
"""


def start_pod(cluster, name, script, variables=None, secret=None):
    container = {
        "name": name,
        "image": cluster.image,
        "command": ["sh", "-c", script],
        "workingDir": "/tmp",
        "env": [{"name": key, "value": value} for key, value in (variables or {}).items()],
        "resources": {"requests": {"cpu": "100m"}},
        "securityContext": DEFAULTS["securityContext"],
        "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}, {"name": "secret", "mountPath": "/etc/app"}],
    }
    spec = {
        "containers": [container],
        "enableServiceLinks": False,
        "securityContext": DEFAULTS["podSecurityContext"],
        "terminationGracePeriodSeconds": 1,
        "volumes": [
            {"name": "tmp", "emptyDir": {}},
            {"name": "secret", **({"secret": {"secretName": secret}} if secret else {"emptyDir": {}})},
        ],
    }
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}
    cluster.kubectl("create -f -", json.dumps(pod).encode())
    cluster.kubectl(f"wait --for=condition=Ready pod/{name} --timeout={HANG_S}s")


def start_client(cluster, name="client", secret="raftkv-app"):
    """Without a `secret`, the client has neither TLS nor a user."""
    variables = {
        "RAFTKV_CONTROLLERS": f"raftkv.{cluster.namespace}.svc:7000",
        "RAFTKV_TIMEOUT": "120",
        "LOAD_TIMEOUT_S": str(TIMEOUT_S),
    }
    login = {"RAFTKV_TLS_CA": "/etc/app/ca.pem", "RAFTKV_USER": "app", "RAFTKV_PASSWORD_FILE": "/etc/app/app.secret"}
    start_pod(cluster, name, "sleep infinity", variables | (login if secret else {}), secret)


def start_s3(cluster):
    """Start SeaweedFS with an empty bucket, and write s3.env."""
    weed = (
        "./weed server -dir=/tmp -ip=127.0.0.1 -ip.bind=0.0.0.0 -master.peers=none -master.telemetry=false "
        "-volume.max=20 -volume.minFreeSpace=100MiB -s3 -s3.config=s3.json -s3.port.iceberg=0"
    )
    start_pod(cluster, "s3", f"until [ -e start ]; do sleep 1; done; exec {weed}")
    keys = [{"accessKey": server.KEY, "secretKey": server.SECRET}]
    identities = {
        "identities": [{"name": "backup", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}]
    }
    files = {
        "weed": (server.TOOLS / "weed").read_bytes(),
        "s3.json": json.dumps(identities).encode(),
        "master.toml": b"[master.volume_growth]\ncopy_1 = 1\n",
        "start": b"",
    }
    for name, data in files.items():
        cluster.kubectl(f"exec -i s3 -- sh -c 'cat > {name}; chmod 700 {name}'", data)
    cluster.kubectl("expose pod s3 --port 8333")
    create = (
        "import socket, urllib.request as r; socket.create_connection(('s3', 8333), 5); "
        f"r.urlopen(r.Request('http://127.0.0.1:8888/buckets/{server.BUCKET}/', method='POST'))"
    )
    cluster.wait_until(lambda: cluster.attempt("kubectl -n raftkv exec -i s3 -- python", create.encode())[0] == 0)
    variables = server.Server(9).environment | {"AWS_ENDPOINT_URL": f"http://s3.{cluster.namespace}.svc:8333"}
    (cluster.folder / "s3.env").write_text("".join(f"{name}={value}\n" for name, value in variables.items()))


class Users:
    """The applications in `pod`. `data` is what the cluster held after the last load."""

    def __init__(self, cluster, pod="client"):
        self.cluster = cluster
        self.pod = pod
        self.data = set()
        self.redis_connections = 0
        self._loads = 0

    def kv(self, arguments, stdin=b""):
        return self.cluster.kubectl(f"exec -i {self.pod} -- raftkv-kv {arguments}", stdin)

    def python(self, program, *arguments):
        """Run a program in the client's pod, and return the lines that it prints."""
        command = f"exec -i {self.pod} -- python - {' '.join(arguments)}"
        return self.cluster.kubectl(command, program.encode()).splitlines()

    def http_get(self, key, scheme, port, ca="https-ca.pem"):
        """Return the key's value from the gateway; else the error's status, or "no reply"."""
        program = CURL.format(ca=(self.cluster.folder / ca).read_text() if scheme == "https" else None)
        (reply,) = self.python(program, f"{scheme}://raftkv-http.{self.cluster.namespace}.svc:{port}/v1/kv/{key}")
        return reply

    def scan(self):
        return set(self.kv("scan").splitlines())

    @contextmanager
    def load(self, step):
        """Check a native and a Redis load during the block: no request fails, and no write is lost, now or earlier."""
        self._loads += 1
        name, inside, began_s = f"-{self.pod}-{self._loads}-", self.cluster.inside(self.pod), time.monotonic()
        program = (Path(__file__).parent / "redis_client.py").read_text()
        command = [*inside, "python", "-c", program, f"raftkv-redis.{self.cluster.namespace}.svc", f"redis{name}"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as redis:
            try:
                with Load(self.cluster.folder, name, inside=inside) as load:
                    yield load
                    load.wait_for(200)
                acknowledged, unknown, self.redis_connections = map(int, redis.communicate(timeout=HANG_S)[0].split())
            finally:
                redis.kill()
        print(f"\n{step}: {time.monotonic() - began_s:.0f} s{load.report()}")
        print(f"Redis: {acknowledged} acknowledged, {unknown} unknown, {self.redis_connections} connections")
        assert load.history.header["errors"] == {}
        assert max(wait.seconds for wait in load.waits) < TIMEOUT_S  # or a transaction has timed out
        assert acknowledged <= int(self.kv(f"get redis{name}")) <= acknowledged + unknown
        earlier, self.data = self.data, self.scan()
        assert not {line for line in earlier - self.data if not re.match(r"[br]\d\t", line)}  # all loads share these
