"""Backups of a cluster with authentication: taking them without TLS, and restoring them into an open cluster."""

import asyncio
import subprocess
import sys

import pytest

import raftkv
import raftkv.testing
from raftkv.backup.directory import Directory
from raftkv.client.admin.controllers import Controllers
from raftkv.protocol.transport.connection import Connection
from tests.cli.secured import command

pytestmark = pytest.mark.long

OPEN = {"listeners": ["0.0.0.0:7000"], "open": True}
REFUSAL = "serves anonymous clients on {}, and nothing was changed"


def ctl(cluster, line, **login):
    return asyncio.run(command(line, {"cluster_key": cluster.cluster_key, **login}, cluster.controllers))


def keys_of(cluster):
    with raftkv.connect(cluster.controllers) as kv:
        return kv.count("")


@pytest.fixture(scope="module")
def backups(secured, tmp_path_factory):
    directory = tmp_path_factory.mktemp("backups")
    assert ctl(secured, f"backup {directory}/directory").code == 0
    options = ["--controllers", secured.controllers[0], "--cluster-key", secured.cluster_key]
    with (directory / "stream").open("wb") as stream:
        subprocess.run([sys.executable, "-m", "raftkv", "ctl", *options, "backup", "-"], stdout=stream, check=True)
    return directory


@pytest.fixture(scope="module")
def empty():
    with raftkv.testing.cluster(groups=1) as cluster:
        yield cluster


@pytest.fixture
def target(empty):
    yield empty
    with raftkv.connect(empty.controllers) as kv:
        kv.delete("k")


@pytest.fixture
def report(monkeypatch):
    """Return a function that overrides fields of all status replies. None removes a field."""
    status_of = Controllers.status_of

    def override(**fields):
        async def changed(client, address):
            status = await status_of(client, address) | fields
            return {name: value for name, value in status.items() if fields.get(name, True) is not None}

        monkeypatch.setattr(Controllers, "status_of", changed)

    return override


@pytest.mark.parametrize(
    "arguments",
    ["directory", "stream", "directory --dry-run", "directory --all", "stream --key k", "directory --shards 1"],
)
def test_an_open_target_needs_the_switch(backups, target, report, arguments):
    report(exposure=OPEN)
    refused = ctl(target, f"restore {backups}/{arguments}")
    assert refused.code == 1 and REFUSAL.format("0.0.0.0:7000") in refused.err and "--insecure" in refused.err
    assert keys_of(target) == 0  # a closed cluster would not answer
    assert ctl(target, f"restore {backups}/{arguments}", insecure=True).code == 0


@pytest.mark.parametrize(
    ("fields", "open_at"),
    [
        ({}, ""),
        ({"exposure": {**OPEN, "open": False}}, ""),
        ({"exposure": None}, ""),
        ({"exposure": None, "address": "10.0.0.1:7000"}, "10.0.0.1:7000"),
        ({"exposure": None, "redis": "10.0.0.1:6379"}, "10.0.0.1:6379"),
    ],
)
def test_only_an_exposed_and_open_target_is_refused(backups, target, report, fields, open_at):
    report(**fields)
    ran = ctl(target, f"restore {backups}/directory --all")
    assert (REFUSAL.format(open_at) in ran.err, keys_of(target)) == ((True, 0) if open_at else (False, 1))


def test_a_check_says_that_the_cluster_had_authentication(backups, empty):
    ran = ctl(empty, f"restore {backups}/stream --check")
    assert ran.code == 0 and "needs --insecure" in ran.err


@pytest.mark.parametrize("was_open", [True, False])
def test_required_certificates_count_as_authentication(target, report, tmp_path, was_open):
    report(exposure={**OPEN, "open": was_open})
    assert ctl(target, f"backup {tmp_path}/backup").code == 0
    assert Directory(tmp_path / "backup").latest().required_tls is not was_open
    report(exposure=OPEN)
    assert ctl(target, f"restore {tmp_path}/backup --dry-run").code == (0 if was_open else 1)


def test_hashes_in_backups_and_restores_need_the_switch(secured, backups, target, tmp_path, monkeypatch):
    monkeypatch.setattr(Connection, "is_local", lambda self: False)
    for cluster, line in (secured, f"backup {tmp_path}/a"), (target, f"restore {backups}/directory --users"):
        ran = ctl(cluster, line)
        assert ran.code == 1 and "hashes of secrets without TLS" in ran.err
    assert keys_of(target) == 0
    assert ctl(secured, f"backup {tmp_path}/a", insecure=True).code == 0
    assert ctl(target, f"backup {tmp_path}/without-users").code == 0
