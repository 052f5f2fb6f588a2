"""The walk with containers in docs/operating/containers.md, run and cleaned up as the page says."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docker import stack
from tests.manual import agrees, blocks, script_with, steps

pytestmark = [pytest.mark.docker, pytest.mark.timeout(600)]

BYSTANDER = f"{stack.NAME}-bystander"


@pytest.mark.release
def test_containers_of_others_are_left_alone(nothing: None) -> None:
    label = f"raftkv.test={stack.NAME}"
    stack.out("docker", "create", "--name", "ctl", "--label", label, stack.base_image(), "true")
    try:
        with pytest.raises(pytest.fail.Exception, match="names that these tests need: ctl; they are left"):
            stack.fail_on_containers_of_others()
        assert stack.ours(label) == ["ctl"]
    finally:
        stack.out("docker", "rm", "ctl")


@pytest.fixture
def bystander(nothing: None) -> Iterator[str]:
    """A volume that is called nearly like those of the cluster, and isn't the cluster's."""
    label = f"raftkv.project={stack.NAME}"
    stack.out("docker", "volume", "create", "--label", label, BYSTANDER)
    yield label
    stack.remove()  # what a tutorial that failed has left
    stack.out("docker", "volume", "rm", BYSTANDER)


@pytest.mark.release
def test_the_tutorial(bystander: str) -> None:
    (walk,) = blocks("docs/operating/containers.md", "console", "Containers")
    assert len(steps(walk)) >= 12
    for command, shown in steps(walk):
        command = command.replace("docker-compose", " ".join(stack.COMPOSE))
        done = subprocess.run(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=stack.ROOT,
            env=stack.ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=580,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stdout[-1000:]}{done.stderr[-2000:]}"
        if " up " not in command and " down" not in command:
            assert agrees(shown, done.stdout), f"{command}: {done.stdout!r} instead of {shown!r}"
    assert stack.ours() == []
    assert stack.ours(bystander) == [BYSTANDER]


@pytest.mark.release
def test_the_documented_curl_stores_a_value(nothing: None, tmp_path: Path) -> None:
    script = script_with("curl", "docs/operating/containers.md", "The HTTP gateway")
    script = script.replace("docker-compose", " ".join(stack.COMPOSE))
    script = script.replace("127.0.0.1:7080", "$(docker port gateway 7080)")
    settings = {"COMPOSE_FILE": str(stack.ROOT / "compose/compose.yaml"), "no_proxy": "*"}
    try:
        stack.out("sh", "-euc", script, cwd=tmp_path, timeout_s=stack.BUILD_TIMEOUT_S, **settings)
        assert stack.kv("get", "greeting") == "hello\n"
    finally:
        stack.remove()
