"""deploy/kubernetes: the schemas of Kubernetes accept it, and its pods make a cluster, as containers on one network."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import kubernetes_validate
import pytest
import yaml

from raftkv.daemons.process import STOP_S_MAX
from tests.docker import stack
from tests.docker.pods import FOLDER, NAMESPACE, NETWORK, Pod, make_volumes, manifests, pods
from tests.manual import script_with

GROUPS = ("controller", "coordinator", "group-1", "group-2")
VERSIONS = ("1.28", "1.37")
"""The oldest version of Kubernetes that has the label of a pod's index, and the latest that there are schemas of."""
SMALL = ("group-1", "controller")
"""The groups that run here. The first can't do anything before the second is there."""


@pytest.mark.parametrize("group", GROUPS)
def test_the_schemas_accept_it(group: str) -> None:
    objects = manifests(group)
    assert set(objects) == {"Service", "PodDisruptionBudget", "StatefulSet"}
    for version in VERSIONS:
        for found in objects.values():
            kubernetes_validate.validate(found, version, strict=True)
    objects["StatefulSet"]["spec"]["podManagement"] = "Parallel"
    with pytest.raises(kubernetes_validate.ValidationError, match="podManagement"):
        kubernetes_validate.validate(objects["StatefulSet"], VERSIONS[0], strict=True)


def test_the_schemas_accept_the_nightly_backup() -> None:
    objects = manifests("backup")
    assert set(objects) == {"PersistentVolumeClaim", "CronJob"}
    for found in objects.values():
        kubernetes_validate.validate(found, VERSIONS[0], strict=True)


def test_the_groups_differ_in_their_names_only() -> None:
    """Or a change was forgotten in one of the files."""

    def common(group: str) -> Any:
        text = (FOLDER / f"{group}.yaml").read_text(encoding="utf-8")
        text = re.sub(r"^#.*\n|^ +- \{name: RAFTKV_GID, .*\n|^ +args: .*\n", "", text, flags=re.MULTILINE)
        peers, controllers = re.findall(r'value: ("0=(?:.|\n)+?")|value: ("raftkv-controller-(?:.|\n)+?")', text)
        return text.replace(peers[0], "").replace(controllers[1], "").replace(f"raftkv-{group}", "NAME")

    assert len({common(group) for group in GROUPS}) == 1


@pytest.mark.parametrize("group", GROUPS)
def test_every_pod_knows_who_it_is(group: str) -> None:
    stateful_set = manifests(group)["StatefulSet"]["spec"]
    assert stateful_set["template"]["spec"]["terminationGracePeriodSeconds"] > STOP_S_MAX
    assert f"{group}.yaml" in yaml.safe_load((FOLDER / "kustomization.yaml").read_text(encoding="utf-8"))["resources"]
    for pod in pods(group):
        variables = pod.variables
        host = f"{pod.name}.raftkv-{group}.{NAMESPACE}.svc"
        assert f"{variables['RAFTKV_ID']}={host}:8000" in variables["RAFTKV_PEERS"].split(",")
        assert len(variables["RAFTKV_PEERS"].split(",")) == stateful_set["replicas"]
        assert variables.get("RAFTKV_GID", "") == group.partition("group-")[2]


@pytest.fixture
def everybody(engine: None) -> Iterator[list[Pod]]:
    """The pods of the groups that run here: their image, network and volumes are there."""
    chosen = list(pods(*SMALL))
    stack.compose("build", timeout_s=580)
    stack.out("docker", "network", "create", "--internal", "--label", stack.LABEL, NETWORK)
    make_volumes(*chosen)
    yield chosen
    stack.run("docker", "rm", "--force", *(pod.container for pod in chosen))
    stack.run("docker", "volume", "rm", "--force", *(pod.volume for pod in chosen))
    stack.out("docker", "network", "rm", NETWORK)


def join() -> str:
    """What the page says to type in the shell of a pod, for the one group that is here; what it prints."""
    script = script_with("raftkv-ctl join", "docs/deploy.md", "With Kubernetes")
    return Pod("controller", 0).run(script.replace("in 1 2;", "in 1;"))


@pytest.mark.docker
@pytest.mark.timeout(300)
@pytest.mark.parametrize("in_order", [True, False], ids=["in order", "all at once"])
def test_a_cluster_starts(everybody: list[Pod], in_order: bool) -> None:
    for pod in everybody:
        pod.start()
        if in_order:
            pod.wait_for("startupProbe")
            assert pod.ask("livenessProbe")[0] == 200
    for pod in everybody:
        pod.wait_for("readinessProbe")
    assert Pod("group-1", 0).get("/readyz") == (503, "[-]configuration failed: no configuration is known yet\n")
    printed = join().splitlines()
    assert (printed[0], printed[-1]) == ("OK", "OK")
    assert Pod("group-1", 0).get("/readyz") == (200, "ok\n")
    client = f"raftkv-kv --controllers raftkv-controller.{NAMESPACE}.svc:8000 get greeting"
    assert Pod("group-1", 1).run(client) == "hello\n"


@pytest.mark.docker
@pytest.mark.timeout(300)
def test_a_lost_volume(everybody: list[Pod]) -> None:
    for pod in everybody:
        pod.start()
    for pod in everybody:
        pod.wait_for("readinessProbe")
    join()
    for lost, place in ((Pod("group-1", 2), "1/2"), (Pod("controller", 1), "controller/1")):
        lost.stop()
        make_volumes(lost)
        lost.start()
        lost.wait_to_say(f"raftkv-ctl replace {place}")
        assert lost.ask("livenessProbe")[0] == 200
        assert lost.ask("readinessProbe")[0] == 503
        assert Pod("controller", 0).run(f"raftkv-ctl replace {place}") == "OK\n"
        lost.wait_for("readinessProbe")
    assert Pod("group-1", 2).run("raftkv-kv get greeting") == "hello\n"
