"""The pods of deploy/kubernetes as containers: what a StatefulSet, a headless service and the kubelet do with them.

Each container gets the command, the variables, the user and the rights that its manifest says, and the name that its
pod would have, on a network of its own. Its volume is as Kubernetes makes one: root's, open to the pod's group, with
`lost+found` in it.
"""

from __future__ import annotations

import re
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import yaml

from tests.docker import stack

FOLDER = stack.ROOT / "deploy" / "kubernetes"
NAMESPACE = "raftkv"
NETWORK = f"{stack.NAME}-pods"
BACKUPS = f"{stack.NAME}-backups"


def manifests(name: str) -> dict[str, Any]:
    """The objects of deploy/kubernetes/NAME.yaml by their kinds."""
    objects = yaml.safe_load_all((FOLDER / f"{name}.yaml").read_text(encoding="utf-8"))
    return {found["kind"]: found for found in objects}


def _wait_until(what: Callable[[], bool], why: Callable[[], object], timeout_s: float = stack.TIMEOUT_S) -> None:
    deadline_s = time.monotonic() + timeout_s
    while not what():
        assert time.monotonic() < deadline_s, why()
        time.sleep(0.2)


def _run_arguments(spec: dict[str, Any], volume: str, variables: dict[str, str]) -> list[str]:
    """The arguments of `docker run` for a pod spec. `volume` stands for its claim, and a tmpfs for an emptyDir."""
    (container,) = spec["containers"]
    user = spec["securityContext"]
    assert container["securityContext"]["readOnlyRootFilesystem"]
    assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
    empty = {found["name"] for found in spec["volumes"] if "emptyDir" in found}
    mounts = [
        f"--tmpfs={mount['mountPath']}" if mount["name"] in empty else f"--volume={volume}:{mount['mountPath']}"
        for mount in container["volumeMounts"]
    ]
    return [
        *("--label", stack.LABEL, "--network", NETWORK, "--dns-opt", "ndots:1"),
        *("--user", f"{user['runAsUser']}:{user['runAsGroup']}", "--read-only"),
        *("--cap-drop", "ALL", "--security-opt", "no-new-privileges"),
        *mounts,
        *(f"--env={name}={value}" for name, value in variables.items()),
        stack.NAME,
        *container["args"],
    ]


def job_pod(name: str) -> dict[str, Any]:
    """The pod spec of the CronJob in deploy/kubernetes/NAME.yaml."""
    spec: dict[str, Any] = manifests(name)["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    return spec


def run_job(name: str) -> subprocess.CompletedProcess[str]:
    """Run that pod to its end, with the volume BACKUPS as its claim."""
    spec = job_pod(name)
    variables = {variable["name"]: variable["value"] for variable in spec["containers"][0]["env"]}
    return stack.run("docker", "run", "--rm", *_run_arguments(spec, BACKUPS, variables))


@dataclass(frozen=True)
class Pod:
    """The pod `index` of the StatefulSet in deploy/kubernetes/`group`.yaml."""

    group: str
    index: int

    @property
    def name(self) -> str:
        return f"raftkv-{self.group}-{self.index}"

    @property
    def container(self) -> str:
        return f"{stack.NAME}-{self.name}"

    @property
    def volume(self) -> str:
        return f"{self.container}-data"

    @property
    def _spec(self) -> dict[str, Any]:
        spec: dict[str, Any] = manifests(self.group)["StatefulSet"]["spec"]["template"]["spec"]
        return spec

    @property
    def variables(self) -> dict[str, str]:
        """The environment, with what the downward API and $(NAME) put into it."""
        fields = {"metadata.namespace": NAMESPACE, "metadata.labels['apps.kubernetes.io/pod-index']": str(self.index)}
        found: dict[str, str] = {}
        for variable in self._spec["containers"][0]["env"]:
            if "value" in variable:
                value = re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], variable["value"])
            else:
                value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            found[variable["name"]] = value
        return found

    def start(self) -> None:
        """Have the container run, on the volume of this pod."""
        service = manifests(self.group)["Service"]["metadata"]["name"]
        options = [
            *("--name", self.container, "--hostname", self.name),
            *("--network-alias", f"{self.name}.{service}.{NAMESPACE}.svc"),
            *("--network-alias", f"{service}.{NAMESPACE}.svc", "--network-alias", service),
        ]
        stack.out("docker", "run", "--detach", *options, *_run_arguments(self._spec, self.volume, self.variables))

    def stop(self) -> None:
        """Delete the pod. Its volume stays."""
        stack.out("docker", "stop", "--time", str(self._spec["terminationGracePeriodSeconds"]), self.container)
        stack.out("docker", "rm", self.container)

    def logs(self) -> str:
        return stack.run("docker", "logs", self.container).stderr

    def ask(self, probe: str) -> tuple[int, str]:
        """What the kubelet gets for `probe`, such as readinessProbe: status and text; 0 if nobody answers yet."""
        (container,) = self._spec["containers"]
        return self.get(container[probe]["httpGet"]["path"])

    def get(self, path: str) -> tuple[int, str]:
        """The same for any path of the port for metrics."""
        (container,) = self._spec["containers"]
        (port,) = (port["containerPort"] for port in container["ports"] if port["name"] == "metrics")
        shape = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        address = stack.out("docker", "inspect", "--format", shape, self.container).strip()
        assert address, f"{self.name} has ended: {self.logs()}"
        try:
            with urllib.request.urlopen(f"http://{address}:{port}{path}", timeout=stack.TIMEOUT_S) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def wait_for(self, probe: str) -> None:
        """Until that probe succeeds."""
        _wait_until(lambda: self.ask(probe)[0] == 200, lambda: f"{self.name}: {self.ask(probe)}: {self.logs()}")

    def wait_to_say(self, text: str) -> None:
        """Until its log has that text."""
        _wait_until(lambda: text in self.logs(), self.logs)

    def run(self, script: str) -> str:
        """Type lines in a shell of the pod; what they print."""
        done = stack.run("docker", "exec", "-i", self.container, "bash", "-e", stdin=script)
        assert done.returncode == 0, f"{script}: {done.stdout}{done.stderr}"
        return done.stdout


def pods(*groups: str) -> Iterator[Pod]:
    for group in groups:
        for index in range(manifests(group)["StatefulSet"]["spec"]["replicas"]):
            yield Pod(group, index)


def make_volumes(*chosen: Pod) -> None:
    """Give each of these pods a new volume, in place of the one that it may have."""
    stack.out("docker", "volume", "rm", "--force", *(pod.volume for pod in chosen))
    mounts: list[str] = []
    lines = []
    for pod in chosen:
        stack.out("docker", "volume", "create", "--label", stack.LABEL, pod.volume)
        mounts += ["--volume", f"{pod.volume}:/{pod.name}"]
        group = manifests(pod.group)["StatefulSet"]["spec"]["template"]["spec"]["securityContext"]["fsGroup"]
        lines.append(f"chown root:{group} /{pod.name}; chmod 2775 /{pod.name}; mkdir -m 700 /{pod.name}/lost+found")
    options = ("--rm", "--label", stack.LABEL, "--network", "none", "--user", "0", "--entrypoint", "sh")
    stack.out("docker", "run", *options, *mounts, stack.NAME, "-ec", "\n".join(lines))
