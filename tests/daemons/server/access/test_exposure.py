"""Which daemons may create a cluster, serve, and be upgraded. tests/exposure has real listeners and real TLS."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.daemons.options import DaemonOptions
from raftkv.daemons.process.fatal import Unsafe
from raftkv.daemons.server.access.exposure import Guard, with_exposed
from raftkv.protocol.cluster_versions import PRESENT
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.errors import BadRequest, Unavailable
from raftkv.protocol.replies.nodes import Supervision
from raftkv.protocol.users import Mode
from tests.daemons.server.access.rig import KEY, SecureRig, daemon_of
from tests.wire import AUTH

LOCAL = DaemonOptions("controller", 0, "127.0.0.1:1", {0: "h:1"}, "data")
NO_CIPHER = SimpleNamespace(client=None, server=None, expiry=None)
"""Stands in for TLS, which the simulated network lacks."""
EXPOSED = {"exposed": ("10.0.0.1:1",)}
WITH_SECRETS = {**EXPOSED, "tls": NO_CIPHER, "tls_clients": "optional", "cluster_key": KEY}


def exit_of(options, cluster_version, is_auth_on):
    said = []
    Guard("it", options, said.append).check(cluster_version, is_auth_on)
    assert all(type(text) is Unsafe for text in said)
    return "".join(said)


@pytest.mark.parametrize(
    ("listen", "redis_listen", "exposed"),
    [
        ("127.0.0.2:1", "[::1]:2", ()),
        ("localhost:1", None, ()),
        ("0.0.0.0:1", "127.0.0.1:2", ("0.0.0.0:1",)),
        ("127.0.0.1:1", "[::]:2", ("[::]:2",)),
        ("10.0.0.1:1", "[fd00::1]:2", ("10.0.0.1:1", "[fd00::1]:2")),
        ("a..b:1", None, ("a..b:1",)),
    ],
)
def test_listeners_beyond_loopback_are_exposed(listen, redis_listen, exposed):
    options = replace(LOCAL, listen=listen, redis_listen=redis_listen, metrics_listen="0.0.0.0:3")
    assert asyncio.run(with_exposed(options)).exposed == exposed


def test_a_daemon_on_loopback_is_exposed_through_the_redis_port_of_its_node():
    options = replace(LOCAL, supervision=Supervision(b"node", (), b"", True, ("0.0.0.0:6379",)))
    assert asyncio.run(with_exposed(options)).exposed == ("0.0.0.0:6379",)


@pytest.mark.parametrize(
    ("settings", "is_auth_on", "problem", "is_open"),
    [
        ({}, False, "", False),
        (EXPOSED, False, "without TLS", True),
        ({**EXPOSED, "insecure": True}, False, "", True),
        ({**EXPOSED, "cluster_key": KEY}, True, "without TLS", False),
        ({**WITH_SECRETS, "tls_mode": "accept"}, True, "--tls-mode accept", False),
        ({**WITH_SECRETS, "tls_mode": "dial"}, False, "--tls-mode dial", True),
        (WITH_SECRETS, False, "needs authentication on", False),
        (WITH_SECRETS, True, "", False),
        ({**EXPOSED, "tls": NO_CIPHER}, False, "", False),
    ],
)
def test_an_exposed_daemon_needs_tls_and_authentication_or_the_switch(settings, is_auth_on, problem, is_open):
    options = replace(LOCAL, auth="on" if is_auth_on else "off", **settings)
    guard = Guard("it", options, pytest.fail)
    status = guard.status(is_auth_on)
    assert status["open"] is is_open
    assert exit_of(options, 5, is_auth_on) == ""
    for text in (exit_of(options, 6, is_auth_on), guard.creation_problem(), status["unsafe"]):
        assert (problem in text and "RAFTKV_INSECURE=1" in text) if problem else text == ""


@pytest.fixture
def key_file(tmp_path, monkeypatch):
    """A key whose directory is the only one that counts, because pytest's own are private."""
    real_stat = Path.stat
    public = SimpleNamespace(st_mode=0o755)
    monkeypatch.setattr(
        Path, "stat", lambda path, **more: public if path in tmp_path.parents else real_stat(path, **more)
    )
    tmp_path.chmod(0o755)
    (tmp_path / "key").write_text("k" * 32)
    return tmp_path / "key"


@pytest.mark.parametrize(
    ("mode", "directory_mode", "is_public"),
    [(0o644, 0o755, True), (0o604, 0o701, True), (0o640, 0o755, False), (0o644, 0o750, False)],
)
def test_a_key_is_public_only_if_others_can_reach_and_read_it(key_file, mode, directory_mode, is_public):
    link = key_file.with_name("link")
    link.symlink_to(key_file)
    key_file.chmod(mode)
    key_file.parent.chmod(directory_mode)
    options = replace(LOCAL, cluster_key=ClusterKey.load(link), insecure=True)
    assert (f"`chmod o= {key_file}`" in exit_of(options, 6, True)) is is_public


def test_a_key_that_becomes_public_is_reported_and_stops_no_running_daemon(key_file):
    key_file.chmod(0o600)
    guard = Guard("it", replace(LOCAL, cluster_key=ClusterKey.load(key_file)), pytest.fail)
    guard.check(6, True)
    key_file.chmod(0o644)
    guard.check(6, False)
    assert "chmod" in guard.status(False)["unsafe"]


def test_a_public_key_does_not_stop_the_daemons_that_a_running_node_starts(key_file):
    key_file.chmod(0o644)
    of_node = replace(LOCAL, cluster_key=ClusterKey.load(key_file))
    assert "chmod" in exit_of(of_node, 6, True)
    assert exit_of(replace(of_node, supervision=Supervision(b"node", (), b"", False)), 6, True) == ""


# ---- in a simulated cluster


@pytest.fixture(autouse=True)
def _no_certificate_files(monkeypatch):
    monkeypatch.setattr("raftkv.daemons.daemon.warn_of_expiry", lambda name, tls: asyncio.sleep(0))


def restart_all(rig, **settings):
    for process in rig.cluster.daemons:
        process.release = PRESENT
        rig.restart_with(process, **settings)
    rig.wait_ready()


def cluster_versions(rig):
    return {daemon_of(process).store.cluster_version.number for process in rig.cluster.daemons}


def exit_after_restart(rig, process, **settings):
    rig.restart_with(process, **settings)
    rig.wait_until(lambda: not process.running, "exit")
    return process.exit_text


def test_the_controllers_refuse_an_upgrade_that_would_stop_a_daemon_of_any_role():
    with SecureRig("off", servers=1, controllers=3, coordinators=1, cluster_version=5) as rig:
        restart_all(rig, **EXPOSED)
        assert rig.log.count("without authentication") == len(rig.cluster.daemons)
        exposed = list(rig.cluster.daemons)
        while exposed:
            with pytest.raises(BadRequest, match="without TLS") as refusal:
                rig.do(rig.controllers_as(KEY).raise_level(6))
            assert [each for each in rig.cluster.daemons if each.options.address in str(refusal.value)] == exposed
            assert cluster_versions(rig) == {5}
            rig.restart_with(exposed.pop(0), insecure=True)
            rig.wait_ready()
        rig.do(rig.controllers_as(KEY).raise_level(6))
        rig.wait_until(lambda: cluster_versions(rig) == {6}, "version 6")
        for process in rig.cluster.daemons:
            assert "can't serve at cluster version 6" in exit_after_restart(rig, process, insecure=False)


@pytest.mark.parametrize(("cluster_version", "may_run"), [(5, True), (6, False)])
def test_an_exposed_daemon_with_a_new_disk_runs_only_below_version_6(cluster_version, may_run):
    with SecureRig("off", controllers=3, cluster_version=cluster_version) as rig:
        for group in rig.cluster.groups:
            process = rig.follower(group)
            rig.end(process, "lose_disk")
            rig.restart_with(process, **EXPOSED)
        rig.sleep(5)
        assert process.running is may_run
        assert "creates no cluster" not in rig.log


def test_an_exposed_controller_bootstraps_no_group():
    with SecureRig("off", groups=0) as rig:
        (controller,) = rig.servers
        rig.end(controller, "lose_disk")
        assert "creates no cluster" in exit_after_restart(rig, controller, **EXPOSED)


@pytest.mark.parametrize("mode", ["off", "trial"])
def test_authentication_stays_on_while_a_daemon_relies_on_it(mode):
    with SecureRig() as rig:
        process = rig.follower(rig.group)
        rig.restart_with(process, **WITH_SECRETS)
        with pytest.raises(BadRequest, match=f"{process.options.address}: it listens on 10.0.0.1:1"):
            rig.do(rig.admin.set_auth(mode))
        assert rig.do(rig.admin.users()).mode == "on"
        rig.restart_with(process, insecure=True)
        rig.do(rig.admin.set_auth(mode))
        assert "needs authentication on" in exit_after_restart(rig, process, insecure=False)


def test_a_daemon_that_missed_auth_on_serves_nobody_until_it_has_caught_up():
    with SecureRig("off") as rig:
        process = rig.follower(rig.group)
        rig.user("root", "admin")
        rig.end(process, "kill")
        rig.ask(rig.open(rig.leader(rig.controllers), KEY), rig.control(AUTH, Mode.ON))
        rig.restart_with(process, **WITH_SECRETS)
        assert daemon_of(process).logins.is_on and not daemon_of(process).logins.is_ready
        rig.wait_ready()
        assert daemon_of(process).logins.is_on and daemon_of(process).logins.is_ready


def test_a_start_that_is_cut_short_does_not_make_the_key_mandatory():
    with SecureRig("off") as rig:
        process = rig.follower(rig.group)
        rig.cut([process.host], rig.group.hosts)
        rig.restart_with(process, **WITH_SECRETS)
        assert daemon_of(process).logins.is_on
        rig.restart_with(process, cluster_key=None, tls=None, tls_clients="require", insecure=True)
        assert process.running and not daemon_of(process).logins.is_on


def test_a_gateway_takes_the_mode_only_from_a_controller_that_has_confirmed_its_table():
    with SecureRig(controllers=3) as rig:
        process = rig.follower(rig.controllers)
        cluster = rig.controllers_as(None, controllers=[process.options.address])._cluster

        async def read_mode():
            return await cluster.router.follow_controllers(cluster.call("follow"))

        logins = daemon_of(process).logins
        logins.current.clear()
        logins.table.mode = Mode.OFF  # as on a new disk, until the log has arrived
        with pytest.raises(Unavailable):
            rig.do(read_mode())
        logins.table.mode = Mode.ON
        logins.confirm()
        assert rig.do(read_mode()) == "on"
