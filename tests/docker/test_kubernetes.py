"""deploy/kubernetes: the schemas of Kubernetes accept it, and its pods make a cluster, as containers on one network."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest
import yaml

from raftkv.daemons.process import STOP_S_MAX
from tests.docker import stack
from tests.docker.manifests import GROUPS, VERSIONS
from tests.docker.pods import BACKUPS, FOLDER, NAMESPACE, NETWORK, Pod, job_pod, make_volumes, manifests, pods, run_job
from tests.manual import script_with

SMALL = ("group-1", "controller")
"""The groups that run here. The first can't do anything before the second is there."""
PAGE = ("docs/reference/older-releases.md", "The manifests in `deploy/kubernetes`")


@pytest.mark.long
@pytest.mark.parametrize("group", GROUPS)
def test_the_schemas_accept_it(group: str) -> None:
    objects = manifests(group)
    assert set(objects) == {"Service", "PodDisruptionBudget", "StatefulSet"}
    # An explicit null is no value: it tells `kubectl apply` to remove the field from an existing object.
    assert objects["StatefulSet"]["spec"]["updateStrategy"].pop("rollingUpdate") is None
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


def test_the_restore_job_reads_what_the_backup_writes_and_never_starts_automatically() -> None:
    (cron_job,) = manifests("restore").values()
    kubernetes_validate.validate(cron_job, VERSIONS[0], strict=True)
    assert cron_job["spec"]["suspend"] is True
    assert f"--from=cronjob/{cron_job['metadata']['name']}" in script_with("create job", *PAGE)
    backup, restore = job_pod("backup"), job_pod("restore")
    directory = backup["containers"][0]["args"][2]
    backup["containers"][0] |= {"name": "restore", "args": ["ctl", "restore", directory]}
    assert restore == backup


@pytest.mark.parametrize("group", GROUPS)
def test_pods_start_together_and_only_an_eviction_restarts_them(group: str) -> None:
    objects = manifests(group)
    stateful_set, budget = objects["StatefulSet"]["spec"], objects["PodDisruptionBudget"]["spec"]
    assert stateful_set["podManagementPolicy"] == "Parallel"  # immutable, and a new group needs all of its pods
    assert stateful_set["updateStrategy"]["type"] == "OnDelete"
    labels = {"app": objects["StatefulSet"]["metadata"]["name"]}  # `rollout` finds the pods by this
    assert stateful_set["template"]["metadata"]["labels"] == labels
    assert budget == {"maxUnavailable": 1, "selector": {"matchLabels": labels}}


def test_the_groups_differ_in_their_names_only() -> None:
    """Or a change was forgotten in one of the files."""

    def common(group: str) -> Any:
        text = (FOLDER / f"{group}.yaml").read_text(encoding="utf-8")
        text = re.sub(r"^#.*\n|^ +- \{name: RAFTKV_(?:GID|SHARDS), .*\n|^ +args: .*\n", "", text, flags=re.MULTILINE)
        peers, controllers = re.findall(r'value: ("0=(?:.|\n)+?")|value: ("raftkv-controller-(?:.|\n)+?")', text)
        return text.replace(peers[0], "").replace(controllers[1], "").replace(f"raftkv-{group}", "NAME")

    assert len({common(group) for group in GROUPS}) == 1


@pytest.mark.long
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


# ---- the rollout script

KUBECTL = """#!/bin/sh
case $* in
*"get statefulsets"*) echo "$STATEFUL_SETS" ;;
*"get statefulset "*) echo "3 2 $OBSERVED new" ;;
*"get pods"*) [ -n "$PODS" ] && printf '\\n%s' "$PODS" ;;
"create --raw /api/v1/namespaces/raftkv/pods/"*) echo "$3" >>evictions; echo "$REFUSAL" >&2; [ -z "$REFUSAL" ] ;;
*) exit 64 ;;
esac
"""
WAITS = 99
"""The exit status of our `sleep`, which ends the script when it would poll again."""
READY, UNREADY, PENDING, TERMINATING = "True/", "False/", "/", "True/2026-01-01T00:00:00Z"


def rollout(folder: Path, states: list[str], **answers: str) -> tuple[int, list[int], str]:
    """Run the script on one group whose pods have these revisions and states. Return status, evictions and output."""
    for name, text in (("kubectl", KUBECTL), ("sleep", f"#!/bin/sh\nexit {WAITS}\n"), ("evictions", "")):
        (folder / name).write_text(text, encoding="utf-8")
        (folder / name).chmod(0o755)
    environment = {
        "PATH": f"{folder}{os.pathsep}{os.defpath}",
        "STATEFUL_SETS": "other=RollingUpdate raftkv-group-1=OnDelete",
        "OBSERVED": "2",
        "PODS": "\n".join(f"raftkv-group-1-{index} {state}" for index, state in enumerate(states)),
        **answers,
    }
    done = subprocess.run(FOLDER / "rollout", cwd=folder, env=environment, capture_output=True, text=True, check=False)
    evicted = re.findall(r"-(\d)/eviction", (folder / "evictions").read_text(encoding="utf-8"))
    return done.returncode, [int(index) for index in evicted], done.stdout + done.stderr


@pytest.mark.parametrize(
    ("states", "evicted"),
    [
        ([f"old {READY}", f"old {READY}", f"old {READY}"], [2]),
        ([f"old {READY}", f"old {READY}", f"new {READY}"], [1]),
        ([f"old {READY}", f"old {READY}", f"new {UNREADY}"], []),
        ([f"new {UNREADY}", f"old {READY}", f"old {READY}"], []),
        ([f"old {UNREADY}", f"old {READY}", f"old {READY}"], [0]),
        ([f"new {READY}", f"new {READY}", f"bad {PENDING}"], [2]),
        ([f"old {UNREADY}", f"old {READY}", f"old {UNREADY}"], []),
        ([f"old {TERMINATING}", f"old {READY}", f"old {READY}"], []),
        ([f"old {READY}", f"old {READY}"], []),
        ([f"new {READY}", f"new {READY}", f"new {UNREADY}"], []),
    ],
)
def test_rollout_evicts_a_pod_only_if_all_others_are_ready(
    tmp_path: Path, states: list[str], evicted: list[int]
) -> None:
    assert rollout(tmp_path, states)[:2] == (WAITS, evicted)


def test_rollout_ends_when_all_pods_have_the_applied_template(tmp_path: Path) -> None:
    states = [f"new {READY}"] * 3
    assert rollout(tmp_path, states) == (0, [], "raftkv-group-1: up to date and ready\n")
    assert rollout(tmp_path, states, OBSERVED="1")[:2] == (WAITS, [])


@pytest.mark.parametrize(
    ("answers", "status", "text"),
    [
        ({"REFUSAL": "Error from server (TooManyRequests)"}, WAITS, "waiting for the disruption budget"),
        ({"REFUSAL": "Error from server (Forbidden)"}, 1, "can't evict raftkv-group-1-2: Error from server"),
        ({"STATEFUL_SETS": "raftkv-group-1=OnDelete raftkv-group-3=RollingUpdate"}, 1, "raftkv-group-3 itself"),
        ({"STATEFUL_SETS": ""}, 1, "no raftkv-* StatefulSet"),
        ({"PODS": ""}, 1, ""),
    ],
    ids=["budget", "permission", "old manifest", "wrong namespace", "kubectl fails"],
)
def test_rollout_when_kubernetes_objects(tmp_path: Path, answers: dict[str, str], status: int, text: str) -> None:
    ended, _, output = rollout(tmp_path, [f"old {READY}"] * 3, **answers)
    assert ended == status
    assert text in output
    assert "restarting" not in output


# ---- containers


@pytest.fixture
def everybody(engine: None) -> Iterator[list[Pod]]:
    """The pods of the groups that run here: their image, network and volumes are there."""
    chosen = list(pods(*SMALL))
    stack.compose("build", timeout_s=stack.BUILD_TIMEOUT_S)
    stack.out("docker", "network", "create", "--internal", "--label", stack.LABEL, NETWORK)
    make_volumes(*chosen)
    yield chosen
    stack.run("docker", "rm", "--force", *(pod.container for pod in chosen))
    stack.run("docker", "volume", "rm", "--force", BACKUPS, *(pod.volume for pod in chosen))
    stack.out("docker", "network", "rm", NETWORK)


def start(chosen: list[Pod]) -> None:
    for pod in chosen:
        pod.start()
    for pod in chosen:
        pod.wait_for("readinessProbe")


def join() -> str:
    """What the page says to type in the shell of a pod, for the one group that is here; what it prints."""
    script = script_with("raftkv-ctl join", *PAGE)
    return Pod("controller", 0).run(script.replace("in 1 2;", "in 1;") + "raftkv-kv put greeting hello")


@pytest.mark.docker
@pytest.mark.timeout(900)
@pytest.mark.parametrize("in_order", [True, False], ids=["in order", "all at once"])
@pytest.mark.release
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
@pytest.mark.timeout(900)
@pytest.mark.release
def test_a_lost_volume(everybody: list[Pod]) -> None:
    start(everybody)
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


@pytest.mark.docker
@pytest.mark.timeout(900)
@pytest.mark.release
def test_the_restore_job_fills_a_new_cluster(everybody: list[Pod]) -> None:
    shell = Pod("controller", 0)
    stack.out("docker", "volume", "create", "--label", stack.LABEL, BACKUPS)
    start(everybody)
    join()
    assert (done := run_job("backup")).returncode == 0, done.stderr
    assert "1 key" in shell.run("raftkv-ctl backup - | raftkv-ctl restore - --check")  # unpacks in /tmp

    stack.out("docker", "rm", "--force", *(pod.container for pod in everybody))
    make_volumes(*everybody)
    start(everybody)
    join()
    assert run_job("restore").returncode != 0  # the cluster has a key
    shell.run("raftkv-kv delete greeting")
    assert (done := run_job("restore")).returncode == 0, done.stderr
    assert shell.run("raftkv-kv get greeting") == "hello\n"
