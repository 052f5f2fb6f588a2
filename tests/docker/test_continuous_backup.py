"""The profile `backup` of compose/compose.yaml, as docs/operating/containers.md describes it."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import pytest

from tests.docker import stack
from tests.manual import script_with
from tests.waiting import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(2_000), pytest.mark.usefixtures("cluster")]


def wait_for_cut() -> str:
    """Wait until all writes so far can be restored, and return the time to restore."""

    def latest() -> str:
        backup = json.loads(stack.ctl("status", "-o", "json"))["continuous_backup"]
        return (backup and backup["latest"]) or ""

    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    wait_until(lambda: latest() > now)
    return latest()


def test_follower_resumes_after_a_kill_and_its_backup_can_be_restored() -> None:
    try:
        stack.compose("--profile", "backup", "up", "-d")
        wait_for_cut()
        denied = stack.run("docker", "exec", "follower", "raftkv-kv", "put", "greeting", "x")
        assert (denied.returncode, "permission" in denied.stderr) == (1, True), denied.stderr
        policy = stack.out("docker", "inspect", "--format", "{{.HostConfig.RestartPolicy.Name}}", "follower")
        assert policy == "unless-stopped\n"
        stack.out("docker", "kill", "follower")  # which Docker counts as a stop
        stack.kv("put", "greeting", "after the kill")
        stack.out("docker", "start", "follower")
        time = wait_for_cut()
        assert stack.out("docker", "exec", "follower", "sh", "-c", "ls /backups/kv/changes | wc -l") == "1\n"
        stack.kv("put", "greeting", "mistake")
        restore = script_with("ctl restore", "docs/operating/containers.md", "Continuous backup")
        stack.out("sh", "-ec", restore.replace("1m ago", time).replace("docker-compose", " ".join(stack.COMPOSE)))
        assert stack.kv("get", "greeting") == "after the kill\n"
    finally:
        print(stack.run("docker", "logs", "follower"))
        stack.run("docker", "rm", "--force", "follower", "secure-follower")
        stack.ctl("backup", "--unfollow")
