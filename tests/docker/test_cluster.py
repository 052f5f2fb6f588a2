"""The cluster of compose/compose.yaml, as containers: start, use, stop, scale, down and up."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import time
from pathlib import Path

import pexpect
import pytest

from raftkv.cli.tools.manual.pages import PATHS
from tests.docker import stack
from tests.docker.load import Load
from tests.manual import read

# The first test waits for the images to be built, too.
pytestmark = [pytest.mark.docker, pytest.mark.timeout(2_000), pytest.mark.usefixtures("cluster")]

OVER_BASE_BYTES_MAX = 200_000_000
ALONE = ("controller", "--id", "0", "--peers", "0=127.0.0.1:8000")


def image_bytes(image: str) -> int:
    return int(stack.out("docker", "image", "inspect", "--format", "{{.Size}}", image))


def test_the_image_is_small_and_has_neither_root_nor_a_compiler() -> None:
    over_base = image_bytes(stack.NAME) - image_bytes(stack.base_image())
    print(f"\nimage: {over_base / 1e6:.0f} MB over its base")
    assert over_base <= OVER_BASE_BYTES_MAX
    assert stack.out("docker", "exec", "controller-0", "id", "-un") == "raftkv\n"
    assert stack.run("docker", "exec", "kv", "sh", "-c", "command -v cc gcc g++ clang make").stdout == ""


def test_the_image_has_the_manual() -> None:
    assert stack.out("docker", "exec", "kv", "raftkv", "manual", "recovery") == read("docs/operating/recovery.md")
    listed = stack.out("docker", "exec", "kv", "raftkv", "manual").splitlines()
    assert [line.split("\t")[0] for line in listed] == list(PATHS)


def test_the_image_has_the_s3_extra() -> None:
    program = "from raftkv.backup.s3 import Objects; print(Objects('backups', 'kv', print).url)"  # it sends no request
    variables = ("AWS_ENDPOINT_URL=http://127.0.0.1:9", "AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b")
    settings = [word for variable in variables for word in ("-e", variable)]
    assert stack.out("docker", "exec", *settings, "kv", "python", "-c", program) == "s3://backups/kv\n"


def test_every_daemon_becomes_healthy() -> None:
    shape = "{{.State.Health.Status}}"
    deadline_s = time.monotonic() + stack.TIMEOUT_S
    while states := stack.out("docker", "inspect", "--format", shape, *stack.DAEMONS).split():
        if set(states) == {"healthy"}:
            break
        checks = "{{.Name}} {{json .State.Health}}"
        assert time.monotonic() < deadline_s, stack.out("docker", "inspect", "--format", checks, *stack.DAEMONS)
        time.sleep(1)


def test_a_daemon_without_its_group_is_unhealthy() -> None:
    nobody = stack.run("docker", "exec", "-e", "RAFTKV_LISTEN=127.0.0.1:9", "kv", "raftkv", "health")
    assert (nobody.returncode, nobody.stdout, nobody.stderr.count("\n")) == (3, "", 1)
    alone = (
        "raftkv controller --insecure --id 0 --peers 0=a:1,1=b:1 & "
        "until raftkv health 2>/tmp/said; status=$?; [ $status != 3 ]; do :; done; cat /tmp/said >&2; exit $status"
    )
    options = ("--rm", "--label", stack.LABEL, "--network", "none", "--entrypoint", "sh")
    waits = stack.run("docker", "run", *options, stack.NAME, "-c", alone)
    assert waits.returncode == 5
    assert "replica 0 of the controllers, unformed: no known leader" in waits.stderr


@pytest.mark.parametrize("files", [(), stack.WITH_THIRD_GROUP], ids=["as it is", "-f"])
def test_the_files_name_the_project(files: tuple[str, ...], tmp_path: Path) -> None:
    """So that what one call of docker-compose started the next one finds, with -f or without."""
    shutil.copytree(stack.ROOT / "compose", tmp_path / "compose")
    for name in (".env", "compose/.env"):
        said = (stack.ROOT / name).read_text(encoding="utf-8")
        assert "COMPOSE_PROJECT_NAME=raftkv\n" in said
        (tmp_path / name).write_text(said.replace("=raftkv\n", f"={stack.NAME}\n"), encoding="utf-8")
    bare = {name: value for name, value in stack.ENVIRONMENT.items() if name != "COMPOSE_PROJECT_NAME"}
    command = [*stack.COMPOSE, *files, "ps", "-q"]
    found = subprocess.run(command, cwd=tmp_path, env=bare, capture_output=True, text=True, timeout=60, check=True)
    running = stack.out("docker", "ps", "--quiet", "--no-trunc", "--filter", f"label={stack.LABEL}").split()
    assert len(running) >= len(stack.DAEMONS)
    assert set(running) <= set(found.stdout.split())


def test_nothing_outside_reaches_it() -> None:
    assert "gateway" not in stack.ours()
    assert stack.out("docker", "network", "inspect", "--format", "{{.Internal}}", stack.NETWORK) == "true\n"
    networks = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}"
    for name in stack.DAEMONS:
        assert stack.out("docker", "inspect", "--format", networks, name).split() == [stack.NETWORK]
        assert stack.out("docker", "port", name) == ""


def test_an_anonymous_client_on_the_network_reads_nothing() -> None:
    assert stack.kv("get", "first") == "put\n"
    stack.assert_login_is_required("first")


def test_only_the_owner_can_read_the_secrets() -> None:
    for container, path in (("kv", "/client/admin.secret"), ("controller-0", "/etc/raftkv/secure/cluster.key")):
        assert stack.out("docker", "exec", container, "stat", "-c", "%U %a", path) == "raftkv 600\n"


def test_the_gateway_serves_users_on_the_host_and_in_other_containers() -> None:
    login = "admin:" + stack.out("docker", "exec", "kv", "cat", "/client/admin.secret").strip()
    with stack.gateway() as curl:
        assert curl("/v1/kv/curled", "--user", login, "-X", "PUT", "-d", "hello").endswith(" 200")
        assert curl("/v1/kv/curled").endswith(" 401")
        headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
        request = f"r.Request('https://gateway:7080/v1/kv/curled', headers={headers})"
        program = f"import urllib.request as r; print(r.urlopen({request}).read())"
        settings = ("-e", "no_proxy=*", "-e", "SSL_CERT_FILE=/client/ca.pem")
        assert stack.out("docker", "exec", *settings, "kv", "python", "-c", program) == "b'hello'\n"
        check = stack.out("docker", "inspect", "--format", "{{json .Config.Healthcheck.Test}}", "gateway")
        stack.out("docker", "exec", "gateway", *json.loads(check)[1:])


def test_the_image_refuses_to_create_an_open_cluster() -> None:
    refused = stack.run("docker", "run", "--rm", "--label", stack.LABEL, "--network", "none", stack.NAME, *ALONE)
    assert refused.returncode == 78
    assert "RAFTKV_INSECURE=1" in refused.stderr


def test_any_user_can_use_the_volume_of_the_image() -> None:
    name = f"{stack.NAME}-as-somebody"
    options = ("--name", name, "--label", stack.LABEL, "--network", "none", "--user", "1000")
    stack.out("docker", "run", "--detach", *options, "-e", "RAFTKV_INSECURE=1", stack.NAME, *ALONE)
    try:
        deadline_s = time.monotonic() + stack.TIMEOUT_S
        while (health := stack.run("docker", "exec", name, "raftkv", "health")).returncode:
            assert time.monotonic() < deadline_s, health.stderr + stack.run("docker", "logs", name).stderr
    finally:
        stack.out("docker", "rm", "--force", "--volumes", name)


def test_names_of_containers_are_not_looked_up_outside() -> None:
    """Or a replica that comes back waits for its turn behind lookups of one that doesn't."""
    assert "ndots:1" in stack.out("docker", "exec", "kv", "cat", "/etc/resolv.conf")
    assert stack.run("docker", "exec", "kv", "getent", "hosts", "shardkv9-0").returncode != 0


@pytest.mark.release
def test_a_daemon_stops_though_its_lookups_of_names_never_return() -> None:
    """The resolver opens HOSTALIASES for a name without a dot, and opening a FIFO that nobody writes to blocks."""
    name = f"{stack.NAME}-alone"
    options = ("--name", name, "--label", stack.LABEL, "--network", stack.NETWORK, "--entrypoint", "sh")
    peers = ",".join(["0=127.0.0.1:8000", *(f"{peer}=gone-{peer}:8000" for peer in range(1, 5))])
    script = f"mkfifo /tmp/fifo; HOSTALIASES=/tmp/fifo exec raftkv controller --insecure --id 0 --peers {peers}"
    stack.out("docker", "run", "--detach", *options, stack.NAME, "-c", script)
    try:
        deadline_s = time.monotonic() + stack.TIMEOUT_S
        while "waiting for 1 at gone-1" not in stack.run("docker", "logs", name).stderr:
            assert time.monotonic() < deadline_s
            time.sleep(0.2)
        stack.out("docker", "stop", "--time", "120", name)
        assert stack.out("docker", "inspect", "--format", "{{.State.ExitCode}}", name) == "0\n"
    finally:
        stack.out("docker", "rm", "--force", "--volumes", name)


def test_a_script_on_standard_input() -> None:
    script = 'put s "from a script"\nget s\n# a remark\ndelete s\nget s\nput never 1\n'
    done = stack.run("docker", "exec", "-i", *stack.PATIENT, "kv", "raftkv-kv", stdin=script)
    assert (done.returncode, done.stdout) == (4, "OK\nfrom a script\nOK\n")
    assert stack.run("docker", "exec", *stack.PATIENT, "kv", "raftkv-kv", "get", "never").returncode == 4


def test_the_shell_on_a_terminal() -> None:
    shell = pexpect.spawn(
        "docker", ["exec", "-it", *stack.PATIENT, "kv", "raftkv-kv"], timeout=stack.TIMEOUT_S, encoding="utf-8"
    )
    shell.expect(r"controller-0:8000[^>]*>")  # between them are colours
    shell.sendline("put typed 1")
    shell.expect("OK")
    shell.sendline("exit")
    shell.expect(pexpect.EOF)
    shell.close()
    assert shell.exitstatus == 0
    assert stack.kv("get", "typed") == "1\n"


@pytest.mark.release
def test_a_third_group_joins_under_load(tmp_path: Path) -> None:
    with Load(tmp_path, "scaled") as load:
        try:
            stack.compose(*stack.WITH_THIRD_GROUP, "up", "-d")
            with load.fault("join and leave", "group 3"):
                assert stack.ctl("join", "3:shardkv3-0:8000,shardkv3-1:8000,shardkv3-2:8000") == "OK\n"
                assert {shard["gid"] for shard in stack.status()["shards"]} == {1, 2, 3}
                assert stack.ctl("leave", "3") == "OK\n"
        finally:
            stack.compose("up", "-d", "--remove-orphans")
    print(load.report())


@pytest.mark.release
def test_down_and_up_keep_the_data() -> None:
    stack.kv("put", "kept", "over down and up")
    config = stack.ctl("query")
    secret = stack.out("docker", "exec", "kv", "cat", "/client/admin.secret")
    stack.compose("stop")
    for name in stack.DAEMONS:
        assert stack.out("docker", "inspect", "--format", "{{.State.ExitCode}}", name) == "0\n", name
    stack.compose("down")
    assert "kv" not in stack.ours()
    stack.compose("up", "-d")
    assert stack.out("docker", "exec", "kv", "cat", "/client/admin.secret") == secret
    assert stack.kv("get", "kept") == "over down and up\n"
    assert stack.ctl("query") == config, "a cluster that isn't new isn't joined again"
    stack.wait_healthy()


@pytest.mark.release
def test_up_logs_the_clients_in_again_after_their_secret_was_replaced() -> None:
    stack.ctl("secret", "admin")
    assert stack.run("docker", "exec", *stack.PATIENT, "kv", "raftkv-kv", "get", "first").returncode == 1
    stack.compose("up", "-d")
    assert stack.kv("get", "first") == "put\n"
