"""`raftkv setup --dir`: what it installs, keeps and refuses. tests/nodes/test_setup.py covers accounts and services."""

import shutil
import socket
import subprocess
from datetime import UTC, datetime
from pathlib import Path

import click
import pytest

from raftkv.cli.exit_codes import LocalFailure, UsageError
from raftkv.cli.tools.secure import authority, node_env, service
from raftkv.node.directory import VERSION, NodeFile
from tests.cli.tools.secure.commands import contents, run, set_up

FILE, OTHER = "pki/127.0.0.1.setup", "pki/203.0.113.9.setup"
ENV = Path("node/node.env")


@pytest.fixture(autouse=True)
def _pki(_in_a_folder: None) -> None:
    run("pki", "--hosts", "127.0.0.1,203.0.113.9,db.example")


def settings() -> dict[str, str]:
    """Return the variables as the script `run` passes them on, without their prefix."""
    printed = subprocess.check_output(["/bin/sh", "-c", f"set -a; . {ENV}; env"], env={}, text=True)
    found = dict(line.split("=", 1) for line in printed.splitlines() if line.startswith("RAFTKV_"))
    assert found == node_env.parse(ENV.read_text())
    return {name.removeprefix("RAFTKV_"): value for name, value in found.items()}


def refused(line: str, message: str, stdin: bytes | None = None) -> None:
    before = sorted(Path().rglob("*")), contents(".")
    with pytest.raises((LocalFailure, UsageError, click.UsageError), match=message):
        set_up(line, stdin)
    assert (sorted(Path().rglob("*")), contents(".")) == before


def join_cluster(text: str | None = None) -> None:
    Path("node/data").mkdir(parents=True)
    Path("node/data/node").write_bytes(NodeFile(VERSION, bytes(16), "127.0.0.1:7000", b"cluster").encode())
    if text is not None:
        ENV.write_text(text)


def test_node_gets_its_credentials_and_addresses() -> None:
    set_up("- --zone eu-a --redis-listen [::1]:6379", Path(FILE).read_bytes().replace(b"\n", b"\r\n"))
    found = settings()
    assert (found["LISTEN"], found["JOIN"]) == ("127.0.0.1:7000", "127.0.0.1:7000,203.0.113.9:7000,db.example:7000")
    assert (found["ZONE"], found["REDIS_LISTEN"], found["AUTH"]) == ("eu-a", "[::1]:6379", "on")
    for name in ("TLS_CA", "TLS_CERT", "TLS_KEY", "CLUSTER_KEY"):
        assert Path(found[name]).read_bytes() == contents("pki/hosts/127.0.0.1")[Path(found[name]).name]
    assert [path for path in (Path("node"), *Path("node").rglob("*")) if path.stat().st_mode & 0o077] == []


def test_second_run_keeps_the_operators_settings() -> None:
    set_up(f"{FILE} --zone eu-a --join 127.0.0.1:7000")
    ENV.write_text(ENV.read_text().replace("=optional", '="require"') + "# mine\nRAFTKV_CACHE_BYTES=1000000")
    before = contents("node")
    assert "RAFTKV_JOIN stays 127.0.0.1:7000" in set_up(FILE)
    assert contents("node") == before
    set_up(f"{FILE} --zone eu-b")
    assert ENV.read_bytes() == before["node.env"].replace(b"eu-a", b"eu-b")


def test_truncated_or_damaged_file_is_refused() -> None:
    data = Path(FILE).read_bytes()
    for end in (*range(14, 100), len(data) // 2, len(data) - 2):
        refused("-", "standard input is truncated or damaged", data[:end])
    refused("-", "is truncated or damaged", data.replace(b"7000", b"7001"))
    refused("-", "is empty", b"")
    refused("-", "later release", data.replace(b"setup-1", b"setup-2"))


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("pki/cluster.key", "is not a host file"),
        (OTHER, "is for 203.0.113.9, which is not an address of this machine"),
        (f"{FILE} --zone a/b", "--zone takes"),
        (f"{FILE} --zone=", "--zone is empty"),
        (f"{FILE} --redis-listen 6379", "is not HOST:PORT"),
        (f"{FILE} --metrics-listen 127.0.0.1:7001", "the node's own ports"),
        (f"{FILE} --listen 0.0.0.0:8000", "the same port"),
        (f"{FILE} --files-only --zone a", "no effect"),
    ],
)
def test_refusal_on_a_new_machine_changes_nothing(line: str, message: str) -> None:
    refused(line, message)


def test_directory_with_a_line_break_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(shutil.copytree("pki", "a\nb/pki")).parent)
    refused(FILE, "line break")


def test_settings_come_from_the_unit_and_then_its_drop_ins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "UNIT", Path("raftkv-node.service"))
    service.UNIT.write_text("Environment=RAFTKV_DATA_DIR=%S/kv RAFTKV_ZONE=a\n")
    Path("raftkv-node.service.d").mkdir()
    Path("raftkv-node.service.d/zone.conf").write_text("Environment=RAFTKV_ZONE=b\n")
    assert node_env.parse(service.definition()) == {"RAFTKV_DATA_DIR": "/var/lib/kv", "RAFTKV_ZONE": "b"}


def test_expired_certificate_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(authority, "expiry_of", lambda pem: datetime(2020, 1, 2, tzinfo=UTC))
    refused(FILE, "expired on 2020-01-02")


def test_credentials_of_another_cluster_or_host_are_refused() -> None:
    run("other", "--hosts", "127.0.0.1")
    set_up(f"{OTHER} --listen 0.0.0.0:7000")
    assert (settings()["LISTEN"], settings()["ADVERTISE"]) == ("0.0.0.0:7000", "203.0.113.9:7000")
    refused("other/127.0.0.1.setup", "another cluster's")
    refused("pki/db.example.setup", "is for 203.0.113.9")
    shutil.rmtree("node/secure")
    refused("pki/db.example.setup", "node.env has 203.0.113.9:7000")


def test_name_that_resolves_to_loopback_listens_on_all_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda name, *rest, **more: resolve("127.0.0.1", *rest, **more))
    set_up("pki/db.example.setup")
    assert (settings()["LISTEN"], settings()["ADVERTISE"]) == ("0.0.0.0:7000", "db.example:7000")


def test_rotation_must_not_skip_a_round() -> None:
    run("renewed", "--renew", "pki")
    run("new", "--rotate", "renewed")
    set_up(FILE)
    rounds = ["renewed", "new/step-1", "new/step-2", "new"]
    for at, folder in enumerate(rounds):
        set_up(f"{folder}/127.0.0.1.setup")
        differs = contents("node/secure").items() ^ contents(f"{folder}/hosts/127.0.0.1").items()
        assert {name for name, _ in differs} == {"daemon.env"}
        for later in rounds[at + 2 :]:
            refused(f"{later}/127.0.0.1.setup", "wrong round")
    refused(FILE, "wrong round")


def test_open_node_is_secured_only_in_stages() -> None:
    join_cluster("RAFTKV_LISTEN=127.0.0.1:7000\nRAFTKV_JOIN=127.0.0.1:7000\nRAFTKV_INSECURE=1\n")
    refused(FILE, "beginning with --tls-mode accept")
    for mode in ("accept", "dial", "require"):
        assert "drain and restart it" in set_up(f"{FILE} --tls-mode {mode}")
        set_up(FILE)
        assert (settings()["TLS_MODE"], "INSECURE" in settings()) == (mode, mode != "require")


def test_own_certificates_and_hand_started_daemons_are_not_taken_over() -> None:
    join_cluster("RAFTKV_LISTEN=127.0.0.1:7000\nRAFTKV_TLS_CA=/etc/ssl/ours.pem\n")
    refused(FILE, "has its own RAFTKV_TLS_CA")
    ENV.rename("node/common.env")
    refused(FILE, "add --files-only")
    set_up(f"{FILE} --files-only")
    assert (Path("node/secure/tls.key").exists(), ENV.exists()) == (True, False)


def test_second_run_finishes_after_a_crash_at_any_rename(monkeypatch: pytest.MonkeyPatch) -> None:
    run("new", "--rotate", "pki")
    replace, crashes = Path.replace, []

    def copy_first(path: Path, target: Path) -> Path:
        crashes.append(shutil.copytree("node", f"crash-{len(crashes)}"))
        return replace(path, target)

    for folder, renames in (("pki", 7), ("new/step-1", 2), ("new/step-2", 2), ("new", 2)):
        with monkeypatch.context() as patch:
            patch.setattr(Path, "replace", copy_first)
            set_up(f"{folder}/127.0.0.1.setup")
        finished = contents("node")
        assert len(crashes) == renames
        while crashes:
            shutil.rmtree("node")
            Path(crashes.pop()).rename("node")
            set_up(f"{folder}/127.0.0.1.setup")
            assert contents("node") == finished
