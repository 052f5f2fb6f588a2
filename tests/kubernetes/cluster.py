"""A fresh namespace in a real Kubernetes, and a user who follows the manual in it.

The drill deletes volumes, so it never uses KUBECONFIG or ~/.kube. It starts `scripts/kubernetes-sandbox`, unless
RAFTKV_TEST_KUBECONFIG names another cluster, which must be able to pull RAFTKV_TEST_IMAGE.
"""

import json
import os
import re
import secrets
import shlex
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from tests.compatibility.old_release import VERSION as OLD
from tests.compatibility.old_release import archive
from tests.docker import stack
from tests.kubernetes.tools import CHART, PAGE, helm
from tests.manual import ROOT, blocks, script_with

SANDBOX = ROOT / "scripts" / "kubernetes-sandbox"
TOOLS = ROOT / "build" / "kubernetes" / "bin"
HANG_S = 1_200
ZONE = "zone-a"
SMALL = {"requests": {"cpu": "100m", "memory": "64Mi"}}
INSTALL, UPGRADE = script_with("helm install", PAGE, ""), script_with("helm upgrade", PAGE, "")
THREE = {f"raftkv-{ordinal}" for ordinal in range(3)}
DRILL = [pytest.mark.release, pytest.mark.docker, pytest.mark.timeout(3 * HANG_S)]


class Kubernetes(NamedTuple):
    """`prefix` has the words that run a command against the cluster. `old_image` is None if there is none."""

    prefix: list
    image: str
    old_image: str | None


class Cluster:
    """`values` is the user's values.yaml. Scripts run in `folder`, with the manual's namespace replaced."""

    def __init__(self, folder, kubernetes):
        self.folder = folder
        self._prefix, self.image, self.old_image = kubernetes
        self.namespace = f"raftkv-test-{secrets.token_hex(4)}"
        self.values = {}

    def command(self, script):
        (self.folder / "values.yaml").write_text(yaml.safe_dump(self.values))
        script = re.sub(r"(?<=-n )raftkv\b(?!-)|(?<=\.)raftkv(?=\.svc)", self.namespace, script)
        script = script.replace("deploy/helm/raftkv", shlex.quote(str(CHART)))
        return [*self._prefix, "env", f"--chdir={self.folder}", "bash", "-e", "-o", "pipefail", "-c", script]

    def attempt(self, script, stdin=b""):
        """Return a script's exit status, and its output followed by its errors."""
        done = subprocess.run(self.command(script), input=stdin, capture_output=True, timeout=HANG_S, check=False)
        return done.returncode, (done.stdout + (done.stderr if done.returncode else b"")).decode(errors="replace")

    def run(self, script, stdin=b""):
        status, output = self.attempt(script, stdin)
        assert status == 0, f"{script}\n{output[-6000:]}\n{self.describe()}"
        return output

    def start(self, script):
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(self.command(script), text=True, process_group=0, **output)

    def follow(self, text):
        """Run the manual's one shell block that contains this text."""
        return self.run(script_with(text, PAGE, ""))

    def add_values(self, text):
        """Add the manual's one block of values that contains this text."""
        (block,) = (block for block in blocks(PAGE, "yaml") if text in block.text)
        self.values |= yaml.safe_load(block.text)

    def add_trial_values(self):
        """Add the values of the manual's install, for one small machine."""
        self.add_values("registry.example.com")
        self.values |= {"podAntiAffinity": "preferred", "resources": SMALL, "hookResources": SMALL}
        self.use_image(self.image)

    def use_image(self, image):
        repository, _, tag = image.rpartition(":")
        self.values["image"] = {"repository": repository, "tag": tag}

    def install_old_chart(self):
        """Install the previous release's chart and image, with `values`."""
        if self.old_image is None:
            pytest.skip("set RAFTKV_TEST_OLD_IMAGE")
        (self.folder / "old").mkdir()
        chart = archive(OLD, "deploy/helm")
        subprocess.run(["tar", "-x", "--strip-components=2", "-C", self.folder / "old"], input=chart, check=True)
        self.use_image(self.old_image)
        self.run(INSTALL.splitlines()[0].replace("deploy/helm/raftkv", "old/raftkv"))
        self.use_image(self.image)

    def refusal(self, options=""):
        """Return the error of an upgrade that Helm must refuse before it changes anything."""
        history = "helm history raftkv -n raftkv -o json"
        before = self.run(history)
        status, output = self.attempt(f"{UPGRADE.strip()} {options}")
        assert status != 0
        assert self.run(history) == before
        return output

    def wait_for_gateways(self):
        """Wait until no outdated gateway is left."""
        self.kubectl("rollout status deployment/raftkv-http")
        wanted = self.values["http"].get("replicas", 2)
        self.wait_until(lambda: len(self.get("pods", "app.kubernetes.io/component=http")) == wanted)

    def kubectl(self, arguments, stdin=b""):
        return self.run(f"kubectl -n raftkv {arguments}", stdin)

    def inside(self, pod):
        """Return the words that run a command in a pod."""
        return [*self._prefix, "kubectl", "-n", self.namespace, "exec", "-i", pod, "--"]

    def get(self, kind, selector="app.kubernetes.io/component=node"):
        return {
            each["metadata"]["name"]: each
            for each in json.loads(self.kubectl(f"get {kind} -l {selector} -o json"))["items"]
        }

    def uids(self, kind="pods"):
        """Return the UIDs of the nodes' pods or claims, except those that are being deleted."""
        found = (each["metadata"] for each in self.get(kind).values())
        return {each["name"]: each["uid"] for each in found if "deletionTimestamp" not in each}

    def ready(self):
        return {
            name
            for name, pod in self.get("pods").items()
            if "deletionTimestamp" not in pod["metadata"]
            and any((each["type"], each["status"]) == ("Ready", "True") for each in pod["status"].get("conditions", ()))
        }

    def served(self, service):
        """Return the pods to which a Service sends new connections."""
        slices = self.get("endpointslices", f"kubernetes.io/service-name={service}").values()
        return {pod for each in slices for pod in served_by(each)}

    def overview(self):
        return json.loads(self.kubectl("exec raftkv-0 -- raftkv-ctl -o json --timeout 120 nodes"))

    def hook_log(self):
        return self.attempt("kubectl -n raftkv logs -l app.kubernetes.io/component=hook --tail=100")[1]

    def wait_until(self, condition):
        deadline_s = time.monotonic() + HANG_S
        while not (value := condition()):
            assert time.monotonic() < deadline_s, self.describe()
            time.sleep(2)
        return value

    def describe(self):
        script = "kubectl -n raftkv get pods,pvc,pdb; kubectl -n raftkv exec raftkv-0 -- raftkv-ctl nodes 2>&1"
        return self.attempt(script)[1] + self.hook_log()


def served_by(endpoint_slice):
    return {each["targetRef"]["name"] for each in endpoint_slice["endpoints"] or () if each["conditions"]["ready"]}


@contextmanager
def cluster_in(folder, kubernetes):
    cluster = Cluster(folder, kubernetes)
    cluster.run(f"kubectl create namespace {cluster.namespace}")
    try:
        cluster.run(f"kubectl label namespace {cluster.namespace} pod-security.kubernetes.io/enforce=restricted")
        yield cluster
    finally:
        cluster.attempt(f"helm uninstall raftkv -n raftkv; kubectl delete namespace {cluster.namespace} --wait=false")


@contextmanager
def kubernetes_in(folder):
    path = os.pathsep.join([str(helm().parent), str(TOOLS), str(Path(sys.executable).parent), os.environ["PATH"]])
    # A clean environment: HELM_KUBEAPISERVER and its like would select another cluster, too.
    clean = ["env", "-i", f"PATH={path}"]
    if kubeconfig := os.environ.get("RAFTKV_TEST_KUBECONFIG"):
        image = os.environ.get("RAFTKV_TEST_IMAGE") or pytest.fail("set RAFTKV_TEST_IMAGE, too", pytrace=False)
        assert Path(kubeconfig).is_file(), f"RAFTKV_TEST_KUBECONFIG: {kubeconfig} is not a file"
        prefix = [*clean, f"HOME={Path.home()}", f"KUBECONFIG={Path(kubeconfig).resolve()}"]
        yield Kubernetes(prefix, image, os.environ.get("RAFTKV_TEST_OLD_IMAGE"))
        return
    if reason := _why_no_sandbox():
        pytest.skip(f"{reason}; set RAFTKV_TEST_KUBECONFIG to use another cluster")
    images, directory = [f"raftkv.invalid/{stack.NAME}:{tag}" for tag in ("drill", OLD)], folder / "sandbox"
    sandbox = [*clean, f"HOME={folder}", "VOLUMES=60", f"CNI_PATH={TOOLS.parent}/debian/usr/lib/cni", SANDBOX]
    stack.out("scripts/base-image", timeout_s=stack.BUILD_TIMEOUT_S)
    build = ("docker", "build", "--quiet", "--build-arg")
    stack.out(*build, "RAFTKV_OPTIMIZE=0", "--tag", images[0], ".", timeout_s=stack.BUILD_TIMEOUT_S)
    subprocess.run([*build, "RAFTKV_COMPILE=0", "--tag", images[1], "-"], input=archive(OLD), check=True)
    try:
        subprocess.run([*sandbox, "up", directory], check=True)
        prefix = [*sandbox, "exec", directory]
        with subprocess.Popen(["docker", "save", *images], stdout=subprocess.PIPE) as saved:
            subprocess.run([*prefix, "ctr", "images", "import", "-"], stdin=saved.stdout, check=True)
        subprocess.run(
            [*prefix, "kubectl", "label", "node/localhost", f"topology.kubernetes.io/zone={ZONE}"], check=True
        )
        yield Kubernetes(prefix, *images)
    finally:
        subprocess.run([*sandbox, "down", directory], check=False)
        stack.run("docker", "rmi", "--no-prune", *images)


def interrupt(process):
    """Press Ctrl-C."""
    os.killpg(process.pid, signal.SIGINT)
    process.communicate(timeout=HANG_S)
    assert process.returncode != 0


def _why_no_sandbox():
    if os.geteuid() != 0 or not Path("/sys/fs/cgroup/memory").is_dir():
        return "the Kubernetes sandbox needs root and cgroup v1"
    return stack.why_no_engine() if (TOOLS / "etcd").exists() else "run `make test-kubernetes`"
