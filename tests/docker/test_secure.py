"""Which container gets which credentials. No engine is needed."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.cli.tools.secure.directory import INSTALLED, daemon_settings
from tests.cli.tools.secure.handshakes import handshake
from tests.docker import stack
from tests.docker.scripts import run_script

DAEMONS = [*stack.DAEMONS, "shardkv3-0", "shardkv3-1", "shardkv3-2"]
SERVICES = stack.services("compose.yaml", "scale.yaml")


def mounting(volume: str) -> set[str]:
    return {name for name, service in SERVICES.items() if f"'{volume}:" in str(service["volumes"])}


def test_every_daemon_has_the_settings_of_raftkv_secure() -> None:
    for name in DAEMONS:
        assert SERVICES[name]["environment"].items() >= daemon_settings(INSTALLED).items()
        assert SERVICES[name]["environment"]["RAFTKV_INSECURE"] is None
        assert SERVICES[name]["volumes"] == [f"{name}:/data", f"secure-daemon:{INSTALLED}:ro"]


def test_each_key_is_mounted_only_where_it_is_needed() -> None:
    assert mounting("secure-ca") == {"secure-files"}
    assert mounting("secure-daemon") == {"secure-files", "secure-admin", *DAEMONS}
    assert mounting("secure-gateway") == {"secure-files", "gateway"}
    assert mounting("secure-client") == {"secure-files", "secure-admin", "secure-follower", "bootstrap", "kv", "ctl"}
    assert mounting("secure-follower") == {"secure-follower", "follower"}


@pytest.mark.long
def test_the_certificates_are_valid_for_every_server_and_are_kept(tmp_path: Path) -> None:
    daemon, gateway, client = volumes = [tmp_path / name for name in ("daemon", "gateway", "client")]
    for volume in volumes:
        volume.mkdir()
    (script,) = SERVICES["secure-files"]["command"]
    run_script(script, tmp_path)
    for name in DAEMONS:
        handshake(daemon, daemon, name)
    for name in ("gateway", "127.0.0.1", "localhost"):
        handshake(daemon, gateway, name)
    assert {path.name for path in gateway.iterdir()} == {"ca.pem", "tls.pem", "tls.key"}
    assert {path.name for path in client.iterdir()} == {"ca.pem"}
    assert {path.stat().st_mode & 0o777 for path in tmp_path.glob("*/*.key")} == {0o600}
    before = {path: path.read_bytes() for volume in volumes for path in volume.iterdir()}
    (daemon / "tls.key").write_bytes(b"")  # as after an interrupted copy
    run_script(script, tmp_path)
    assert {path: path.read_bytes() for volume in volumes for path in volume.iterdir()} == before
