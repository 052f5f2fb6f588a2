"""`docker-compose up` secures the volumes of 0.6.0, and finishes a start that was interrupted."""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.compatibility.archives import unpack_all
from tests.compatibility.old_release import VERSION, archive
from tests.docker import stack

pytestmark = [pytest.mark.docker, pytest.mark.release, pytest.mark.timeout(2 * stack.BUILD_TIMEOUT_S)]

KEYS = [key for shard in range(10) for key in stack.keys_of([shard], 1, "everywhere-")]
UP = ("up", "--build", "-d")

OldUp = Callable[[str], None]


@pytest.fixture(scope="module")
def old_clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("old")
    with tarfile.open(fileobj=io.BytesIO(archive(VERSION))) as files:
        unpack_all(files, folder)
    return folder


@pytest.fixture
def old_up(nothing: None, old_clone: Path) -> Iterator[OldUp]:
    """Yield a function that starts 0.6.0 with the optional files that it names."""

    def up(names: str) -> None:
        files = [word for name in ("compose", *names.split()) for word in ("-f", f"compose/{name}.yaml")]
        image = {"RAFTKV_IMAGE": f"{stack.NAME}-old", "RAFTKV_COMPILE": "0"}
        stack.compose(*files, *UP, cwd=old_clone, timeout_s=stack.BUILD_TIMEOUT_S, **image)
        assert VERSION in stack.ctl("--version")

    yield up
    stack.remove()
    for volume in stack.ours():  # those that only 0.6.0's files name
        stack.out("docker", "volume", "rm", volume)


def join_third_group() -> None:
    assert stack.ctl("join", "3:shardkv3-0:8000,shardkv3-1:8000,shardkv3-2:8000") == "OK\n"


def assert_data_is_kept() -> None:
    assert stack.kv("scan", "everywhere-").splitlines() == [f"{key}\t1" for key in sorted(KEYS)]


def assert_secure() -> None:
    assert_data_is_kept()
    assert stack.ctl("auth") == "on\n"
    stack.assert_login_is_required(KEYS[0])


def upgrade() -> None:
    stack.wait_healthy()
    assert stack.ctl("upgrade") == "OK\n"
    stack.wait_healthy()


def failing_up(*files: str) -> None:
    assert stack.run(*stack.COMPOSE, *files, *UP, timeout_s=stack.BUILD_TIMEOUT_S).returncode


@pytest.mark.parametrize(
    "names",
    ["", "secure", "tls", "secure scale scale-secure", "tls scale scale-tls"],
    ids=lambda names: names or "open",
)
def test_up_converts_the_volumes_of_the_last_release(old_up: OldUp, names: str) -> None:
    old_up(names)
    if has_third_group := "scale" in names:
        join_third_group()
    stack.write_to_every_shard()
    stack.compose(*(stack.WITH_THIRD_GROUP if has_third_group else ()), *UP, timeout_s=stack.BUILD_TIMEOUT_S)
    assert_secure()
    upgrade()
    assert_data_is_kept()


def test_a_conversion_without_the_third_group_names_the_missing_file(old_up: OldUp) -> None:
    old_up("scale")
    join_third_group()
    stack.write_to_every_shard()
    failing_up()
    assert "-f compose/scale.yaml" in stack.run("docker", "logs", "secure-admin").stderr
    stack.compose(*stack.WITH_THIRD_GROUP, "up", "-d")
    assert_secure()
    upgrade()


def test_a_conversion_can_be_rolled_back_and_repeated(old_up: OldUp) -> None:
    old_up("")
    stack.write_to_every_shard()
    stack.compose(*UP, timeout_s=stack.BUILD_TIMEOUT_S)
    old_up("secure")
    assert_data_is_kept()
    stack.ctl("auth", "off")
    old_up("")
    assert_data_is_kept()
    stack.compose(*UP)
    assert_secure()


def test_open_volumes_at_the_newest_version_need_the_switch_once(old_up: OldUp) -> None:
    stack.compose(*UP, timeout_s=stack.BUILD_TIMEOUT_S, RAFTKV_INSECURE="1")
    stack.write_to_every_shard()
    stack.ctl("auth", "off")
    failing_up()
    assert "RAFTKV_INSECURE=1 docker-compose up -d" in stack.run("docker", "logs", "secure-admin").stderr
    stack.compose("up", "-d", RAFTKV_INSECURE="1")
    stack.compose("up", "-d")
    assert_secure()


@pytest.mark.parametrize("is_new", [True, False], ids=["first start", "conversion"])
def test_up_continues_after_an_interrupted_job(old_up: OldUp, is_new: bool, tmp_path: Path) -> None:
    """Each start ends before one command of a job, which it reaches only by finishing what the last start left."""
    if not is_new:
        old_up("")
        stack.write_to_every_shard()
    last = ("bootstrap", "raftkv-ctl join") if is_new else ("secure-admin", "with_key auth on")
    override = tmp_path / "interrupted.json"
    for job, command in (("secure-files", "chown "), ("secure-admin", "with_key allow"), ("secure-admin", "mv "), last):
        (script,) = stack.services("compose.yaml")[job]["command"]
        script = script.replace(command, f"exit 130; {command}")
        override.write_text(json.dumps({"services": {job: {"command": [script]}}}))
        failing_up("-f", "compose/compose.yaml", "-f", str(override))
        assert stack.out("docker", "inspect", "--format", "{{.State.ExitCode}}", job) == "130\n"
    stack.compose("up", "-d")
    if is_new:
        stack.write_to_every_shard()
    assert_secure()
