"""A real daemon's audit records, security warnings and metrics, with TLS and users that log in by certificate."""

from __future__ import annotations

import asyncio
import json
import urllib.request
from pathlib import Path

import pytest

from raftkv import Controllers
from raftkv.protocol.credentials import ClusterKey, Password, new_secret
from raftkv.protocol.errors import Denied, NotAuthenticated
from raftkv.protocol.messages import Hello, Verb
from raftkv.protocol.tls import client_context
from raftkv.protocol.transport.channel import Channel
from tests.ports import free_port
from tests.protocol.certificates import Authority, needs_openssl
from tests.system.cluster import Cluster, running
from tests.waiting import HANG_S


async def log_in_in_every_way(address: str, key: ClusterKey, authority: Authority) -> str:
    """Cause one failed login and two refusals. Return the wrong secret."""
    anonymous, wrong = client_context(None, None, str(authority.cert)), new_secret()
    certified = client_context(*authority.issue("app", ""))

    async def status(context, credentials=None):
        hello = Hello.of_client(credentials=credentials)
        channel = await Channel.open(address, hello, ssl=context, timeout_s=HANG_S)
        try:
            return await channel.request(Verb.STATUS, [], timeout_s=HANG_S)
        finally:
            channel.close()

    async with Controllers([address], cluster_key=key, ssl=anonymous, timeout_s=HANG_S) as admin:
        while not (await status(anonymous, key))["auth"]["ready"]:
            await asyncio.sleep(0.02)
        await admin.use_certificate("app")
        with pytest.raises(Denied, match="user 'app' has no monitor permission"):
            await status(certified)
        await admin.allow("app", "monitor")
    assert (await status(certified))["role"] == "controller"
    with pytest.raises(NotAuthenticated):
        await status(anonymous)
    with pytest.raises(NotAuthenticated):
        await status(anonymous, Password("app", wrong))
    return wrong


@needs_openssl
@pytest.mark.parametrize("has_file", [True, False])
def test_records_reach_the_file_or_the_log_at_any_log_level(has_file: bool, tmp_path: Path) -> None:
    key, audit, metrics = tmp_path / "key", tmp_path / "audit", f"127.0.0.1:{free_port()}"
    key.write_text(new_secret())
    authority = Authority(tmp_path / "ca")
    options = [
        *authority.issue("node").options, "--tls-clients", "optional", "--cluster-key", str(key), "--auth", "on",
        "--metrics-listen", metrics, "--log-format", "json", "--log-level", "warning",
        *(("--audit-log", str(audit)) if has_file else ()),
    ]  # fmt: skip
    with running(Cluster(tmp_path, groups=0, controllers=1, options=options), join=False) as cluster:
        [daemon] = cluster.controllers
        daemon.wait_ready()
        wrong = asyncio.run(log_in_in_every_way(daemon.address, ClusterKey.load(key), authority))
        with urllib.request.urlopen(f"http://{metrics}/metrics", timeout=HANG_S) as answer:
            samples = answer.read().decode().splitlines()
        assert daemon.terminate() == 0
    logged = [json.loads(line) for line in daemon.log().splitlines() if " is ready on " not in line]
    records = [line["audit"] for line in logged if "audit" in line]
    if has_file:
        assert not records
        records = [json.loads(line) for line in audit.read_text().splitlines()]
    assert [(each["event"], each["user"]) for each in records if each["result"] in ("ok", "refused")] == [
        ("change", None), ("refusal", "app"), ("change", None), ("refusal", None), ("login", "app"),
    ]  # fmt: skip
    assert wrong not in daemon.log() + json.dumps(records)
    assert {
        'raftkv_auth_mode{mode="on"} 1.0',
        'raftkv_auth_mode{mode="off"} 0.0',
        "raftkv_auth_refusals_total 2.0",
        "raftkv_auth_failed_logins_total 1.0",
        "raftkv_audit_records_lost_total 0.0",
        'raftkv_requests_total{outcome="denied",verb="status"} 1.0',
    } <= set(samples)
    assert any(sample.startswith('raftkv_requests_total{outcome="ok",verb="health"}') for sample in samples)


def test_a_daemon_does_not_start_without_its_audit_log(tmp_path: Path) -> None:
    path = tmp_path / "missing" / "audit"
    with running(Cluster(tmp_path, groups=0, controllers=1, options=["--audit-log", str(path)]), join=False) as cluster:
        [daemon] = cluster.controllers
        assert daemon.wait() == 78
        assert daemon.log() == f"raftkv: controller 0: can't open --audit-log {path}: No such file or directory\n"
