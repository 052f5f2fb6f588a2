"""The secure variants of the compose files. Only the last test needs a container engine."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from raftkv.cli.secure.directory import INSTALLED, daemon_settings
from tests.cli.secure.handshakes import handshake
from tests.docker import stack
from tests.docker.scripts import run_script

FILES = ("compose.yaml", "secure.yaml", "scale.yaml", "scale-secure.yaml")
SECURE = [word for name in FILES for word in ("-f", f"compose/{name}")]
DAEMONS = [*stack.DAEMONS, "shardkv3-0", "shardkv3-1", "shardkv3-2"]


def services(*names: str) -> dict[str, Any]:
    files = [yaml.safe_load((stack.ROOT / "compose" / name).read_text(encoding="utf-8")) for name in names]
    return {name: service for file in files for name, service in file["services"].items()}


def run_service(service: dict[str, Any], folder: Path) -> None:
    for volume in service["volumes"]:
        (folder / volume.split(":/")[1]).mkdir(parents=True, exist_ok=True)
    run_script(service["command"][0], folder)


def test_every_daemon_has_the_settings_of_raftkv_secure_and_no_client_has_a_key() -> None:
    secured = services("secure.yaml", "scale-secure.yaml")
    assert set(secured) == {*services("compose.yaml", "scale.yaml"), "secure-files", "secure-admin"}
    for name in (*DAEMONS, "bootstrap"):
        assert secured[name]["environment"] == daemon_settings(INSTALLED)
        assert secured[name]["volumes"] == [f"secure-daemon:{INSTALLED}:ro"]
    assert secured["kv"]["volumes"] == secured["ctl"]["volumes"] == ["secure-client:/client:ro"]
    assert secured["gateway"]["volumes"] == ["secure-trust:/trust:ro"]
    assert list(secured["gateway"]["environment"]) == ["RAFTKV_TLS_CA"]
    assert [name for name, service in secured.items() if "secure-ca" in str(service["volumes"])] == ["secure-files"]


@pytest.mark.long
def test_the_compose_certificate_is_valid_for_every_daemon_and_is_kept(tmp_path: Path) -> None:
    installed = tmp_path / INSTALLED.relative_to("/")
    run_service(services("secure.yaml")["secure-files"], tmp_path)
    for name in DAEMONS:
        handshake(installed, installed, name)
    assert {path.stat().st_mode & 0o777 for path in installed.glob("*.key")} == {0o600}
    for volume in ("client", "trust"):
        assert [path.name for path in (tmp_path / volume).iterdir()] == ["ca.pem"]
    before = {path: path.read_bytes() for path in installed.iterdir()}
    run_service(services("secure.yaml")["secure-files"], tmp_path)
    assert {path: path.read_bytes() for path in installed.iterdir()} == before


@pytest.mark.long
def test_the_certificates_of_tls_yaml(tmp_path: Path) -> None:
    run_service(services("tls.yaml")["certificates"], tmp_path)
    for name in (*DAEMONS, "127.0.0.1"):
        for client in ("client", "daemon"):
            handshake(tmp_path / client, tmp_path / "daemon", name, "tls.crt tls.key ca.crt")


@pytest.mark.docker
@pytest.mark.release
@pytest.mark.timeout(stack.BUILD_TIMEOUT_S + 600)
def test_the_compose_cluster_admits_only_users(engine: None) -> None:
    stack.remove()
    try:
        stack.compose(*SECURE, "up", "--build", "-d", timeout_s=stack.BUILD_TIMEOUT_S)
        assert stack.ctl("join", "3:shardkv3-0:8000,shardkv3-1:8000,shardkv3-2:8000") == "OK\n"
        stack.wait_healthy()
        assert stack.kv("put", "k", "v") == "OK\n"
        for container in ("controller-0", "shardkv3-2", "coordinator-1"):
            stack.out("docker", "exec", container, "raftkv", "health")
        assert "admin" in stack.out("docker", "exec", "controller-0", "raftkv-ctl", "users")
        nobody = ("env", "-u", "RAFTKV_USER", "-u", "RAFTKV_PASSWORD_FILE")
        refused = stack.run("docker", "exec", "kv", *nobody, "raftkv-kv", "get", "k")
        assert (refused.returncode, refused.stdout) == (1, "")
        for container, path in (("kv", "/client/admin.secret"), ("controller-0", f"{INSTALLED}/cluster.key")):
            assert stack.out("docker", "exec", container, "stat", "-c", "%U %a", path) == "raftkv 600\n"
        with stack.gateway(*SECURE) as curl:
            secret = stack.out("docker", "exec", "kv", "cat", "/client/admin.secret").strip()
            assert curl("/v1/kv/k").endswith(" 401")
            assert curl("/v1/kv/k", "--user", f"admin:{secret}") == "v 200"
        stack.compose(*SECURE, "down")
        stack.compose(*SECURE, "up", "-d")
        assert stack.kv("get", "k") == "v\n"
    finally:
        stack.CTL.end()
        stack.compose(*SECURE, "down", "-v", "--remove-orphans")
