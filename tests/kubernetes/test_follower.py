"""The containers of the follower's pod, as processes beside a local cluster."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager

import pytest
import yaml

from tests.cli.clusters import BIN, clean_environment, local_up, run
from tests.kubernetes.tools import CHART, helm
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.release, pytest.mark.cluster]

VALUES = "image.repository=raftkv,backup.url=/backups/kv,backup.existingClaim=mine,backup.follow=true"


@contextmanager
def running(container, cluster, folder):
    """Run a container until the block ends. `folder` stands for its writable volumes."""

    def here(text):
        text = text.replace("/tmp/", f"{folder}/").replace("/backups/", f"{folder}/")
        return text.replace("/etc/raftkv/secure", str(next(cluster.data_dir.glob("secure/hosts/*"))))

    variables = {each["name"]: here(each["value"]) for each in container["env"]}
    variables |= {"RAFTKV_CONTROLLERS": cluster.controllers, "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"}
    command = [here(word) for word in (*container["command"], *container.get("args", ()))]
    with subprocess.Popen(command, env=clean_environment(**variables), start_new_session=True) as process:
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


def test_follower_gets_a_new_secret_at_each_start_even_while_a_replica_is_down(tmp_path):
    command = [helm(), "template", CHART, "--show-only=templates/follower.yaml", f"--set={VALUES}"]
    rendered = subprocess.check_output(command, env={"HOME": "/nonexistent", "KUBECONFIG": "/dev/null"})
    follower, login = yaml.safe_load(rendered)["spec"]["template"]["spec"]["containers"]
    with local_up(tmp_path / "cluster", "--groups", "1", "--coordinators", "1", "--secure") as cluster:
        files = cluster.data_dir / "secure"
        access = ("--controllers", cluster.controllers, "--tls-ca", f"{files}/ca.pem")

        def latest():
            shown = run("raftkv-ctl", *access, "--cluster-key", f"{files}/cluster.key", "status", "-o", "json").out
            return (json.loads(shown)["continuous_backup"] or {}).get("latest")

        def follow():
            """Run the follower until it has reported a new cut, and return its secret."""
            before = latest()
            with running(follower, cluster, tmp_path) as process:
                wait_until(lambda: process.poll() is not None or latest() != before)
                process.terminate()
                assert process.wait(HANG_S) == 0
            return (tmp_path / "follower.secret").read_text()

        with running(login, cluster, tmp_path):
            first = follow()
            cluster.kill(cluster.processes(gid=1, role="shardkv")[0])
            assert follow() != first
