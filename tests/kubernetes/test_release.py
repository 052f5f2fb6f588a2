"""The hooks' decisions, against a model of Kubernetes and of the nodes in which time is virtual."""

import json
import math
import socket
import time
from dataclasses import dataclass
from itertools import count
from subprocess import CompletedProcess

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.client.settings import read_file
from raftkv.kubernetes import labeler, release
from raftkv.kubernetes import pod as in_pod
from raftkv.kubernetes.__main__ import programs
from raftkv.kubernetes.api import Claim, Pod, StatefulSet, parse_pod
from raftkv.kubernetes.nodes import PUBLISH_S, Nodes, NotYet
from raftkv.kubernetes.release import TLS_ENABLED, Generated, Release, Values
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.replies.nodes import DECOMMISSIONED, DECOMMISSIONED_EMPTY, NOT_INITIALIZED

START_S = 6
PERMANENT = {"raftkv/shards": "32", "raftkv/name": "kv", TLS_ENABLED: "true"}
OPEN = PERMANENT | {TLS_ENABLED: "false"}
UPGRADE_FIRST = "upgrade to the chart and image of 0.6.0, and run its `raftkv-ctl upgrade` first"
ROLL = ["restart kv-2", "restart kv-1", "restart kv-0"]
CRASHES = "crashes"
"""A revision whose nodes don't start."""


class StillWaiting(Exception):
    pass


@dataclass
class Machine:
    """A pod and its node. `problem` is what its /readyz says."""

    uid: str
    revision: str = "old"
    since_s: float = -100
    problem: str = ""
    state: str = "up"
    keeps_files: bool = False
    is_labelled: bool = True
    is_stopping: bool = False
    is_too_old: bool = False
    tls_mode: str | None = "require"


class World(Nodes):
    namespace = "ns"

    def __init__(self, monkeypatch, nodes=3):
        super().__init__("kv-nodes")
        self.now_s, self.revision, self.uid, self.storage = 0.0, "old", "first", "small"
        self.groups, self.replicas, self.version, self.is_down = 1, 3, FLOOR.number, False
        self._uids = map(str, count())
        self.machines = {f"kv-{ordinal}": Machine(next(self._uids)) for ordinal in range(nodes)}
        self.actions, self.restarts_s, self.needed = [], [], set()
        self.jobs, self.state, self.volumes, self.unhealthy_until_s = set(), {}, set(self.machines), 0
        self.is_being_deleted, self.has_labeler, self.annotations = False, True, {}
        self.permanent, self.auth, self.tls_mode = PERMANENT, "on", "require"
        for module in (release, in_pod):
            monkeypatch.setattr(module, "time", self)
        monkeypatch.setattr(labeler, "is_serving", lambda pod: pod.is_ready)

    def hooks(self, nodes=3, groups=1, replicas=3, permanent=PERMANENT, name="kv", stage=None):
        return Release(Values(name, nodes, groups, replicas, 32, "small", 30, permanent, "ours", stage), self, self)

    def upgrade_to(self, stage):
        hooks = self.hooks(permanent=OPEN, stage=stage)
        hooks.pre_upgrade()
        self.revision, self.tls_mode = str(stage), stage
        hooks.post_upgrade()

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds
        if self.now_s > 1_000:
            raise StillWaiting

    def stateful_set(self, name):
        recorded = self.permanent | {"raftkv/storage": self.storage}
        return StatefulSet(self.uid, len(self.machines), self.revision, recorded) if self.uid else None

    def pod(self, name):
        if (each := self.machines.get(name)) is None:
            return Pod(name)
        is_started = each.revision != CRASHES and self.now_s >= each.since_s + START_S
        age_s = self.now_s - each.since_s - START_S if is_started else math.inf
        is_ready = is_started and not each.problem
        facts = is_started, is_ready, each.is_stopping, "it is starting", "", age_s, each.is_labelled
        return Pod(name, each.uid, each.revision, *facts, has_tls=each.tls_mode is not None)

    def label_pod(self, pod, *, is_serving):
        self.machines[pod.name].is_labelled = is_serving

    def is_namespace_deleted(self):
        return self.is_being_deleted

    def delete_job(self, name):
        self.jobs.discard(name)

    def config_map(self, name):
        return self.state

    def add_to_config_map(self, name, data):
        self.state = {key: value for key, value in (self.state | data).items() if value is not None}

    def delete_pod(self, pod):
        self.actions.append(f"restart {pod.name}")
        self.restarts_s.append(self.now_s)
        each = self.machines[pod.name]
        each.uid, each.revision, each.since_s = next(self._uids), self.revision, self.now_s
        each.is_labelled = self.has_labeler
        each.tls_mode = self.state.get("RAFTKV_TLS_MODE", "require") if self.tls_mode == "require" else self.tls_mode
        modes = {each.tls_mode for each in self.machines.values()}
        assert any(modes <= pair for pair in ({None, "accept"}, {"accept", "dial"}, {"dial", "require"})), modes
        if f"delete data-{pod.name}" in self.actions:
            each.problem, each.state = "", "up"

    def claim(self, name):
        recorded = self.permanent | self.annotations.get(name, {})
        return Claim(name, name, recorded) if name.removeprefix("data-") in self.volumes else None

    def claims(self, selector):
        return [self.claim(f"data-{pod}") for pod in self.volumes]

    def annotate_claim(self, name, annotations):
        self.annotations[name] = self.annotations.get(name, {}) | annotations

    def delete_claim(self, name, uid):
        self.actions.append(f"delete {name}")

    def cluster_version(self):
        return None if self.is_down else self.version

    def is_too_old(self, pod):
        return pod.name in self.machines and self.machines[pod.name].is_too_old

    def why_unready(self, pod):
        return self.machines[pod.name].problem

    def drain(self, pod):
        if pod.name in self.needed:
            raise NotYet("its group would lose its majority")

    def ctl(self, command, *arguments):
        if self.is_down:
            raise NotYet("no leader")
        if command == "status":
            if self.now_s < self.unhealthy_until_s:
                raise LocalFailure("it accepts no new connections")
            return {}
        if command == "auth":
            if not arguments:
                return {"mode": self.auth}
            (self.auth,) = arguments
        if command == "nodes":
            present = {name: each for name, each in self.machines.items() if each.state != "removed"}
            rows = [(self.address(name), name, each.state) for name, each in present.items()]
            rows.append(("kv-7.elsewhere:7000", "foreign", "up"))
            nodes = [
                {"address": address, "id": name, "state": state, "release": "0.6.0"} for address, name, state in rows
            ]
            return {"nodes": nodes, "scale": self.groups, "replicas": self.replicas}
        if (command, *arguments) != ("scale", self.groups):
            self.actions.append(" ".join(map(str, (command, *arguments))))
        if command == "scale" and len(arguments) == 1:
            self.groups = arguments[0]
        if command == "decommission" and "--cancel" not in arguments:
            for name in arguments:
                self.decommission(name)
        return {}

    def decommission(self, name):
        each = self.machines[name]
        each.state, each.problem = "removed", DECOMMISSIONED if each.keeps_files else DECOMMISSIONED_EMPTY


@pytest.fixture
def world(monkeypatch):
    return World(monkeypatch)


@pytest.fixture
def five(monkeypatch):
    return World(monkeypatch, 5)


@pytest.fixture
def opened(world):
    """A release that was installed without TLS."""
    world.permanent, world.auth, world.tls_mode = OPEN, "off", None
    for each in world.machines.values():
        each.tls_mode = None
    return world


def test_update_restarts_one_pod_at_a_time_and_waits_for_dns_caches(world):
    world.revision = "new"
    world.hooks().post_upgrade()
    assert world.actions == ["restart kv-2", "restart kv-1", "restart kv-0"]
    first, second, third = world.restarts_s
    assert min(second - first, third - second) >= 30 + START_S


def test_upgrade_without_changes_does_nothing(world):
    world.hooks().pre_upgrade()
    world.hooks().post_upgrade()
    assert (world.actions, world.now_s) == ([], 0)


def test_update_restarts_only_the_unready_pod(world):
    world.revision, world.machines["kv-0"].problem = "new", "1/0: it is down"
    with pytest.raises(StillWaiting):
        world.hooks().post_upgrade()
    assert world.actions == ["restart kv-0"]


@pytest.mark.parametrize("problem", ["", "no contact with the controllers"], ids=["ready", "unready"])
def test_running_pod_is_not_restarted_while_its_groups_need_it(world, problem):
    world.revision, world.needed, world.machines["kv-2"].problem = "new", {"kv-2"}, problem
    with pytest.raises(StillWaiting):
        world.hooks().post_upgrade()
    assert world.actions == []


def test_bad_revision_reaches_one_pod_and_a_rollback_recovers(five):
    five.revision = CRASHES
    with pytest.raises(StillWaiting):
        five.hooks(5).post_upgrade()
    five.now_s, five.machines["kv-1"].problem, five.machines["kv-0"].since_s = 100, "it has no leader", 200
    with pytest.raises(StillWaiting):
        five.hooks(5).post_upgrade()
    assert five.actions == ["restart kv-4"]
    five.revision, five.now_s, five.machines["kv-1"].problem = "old", 300, ""
    five.hooks(5).post_upgrade()
    assert five.actions == ["restart kv-4"] * 2


def test_pods_that_all_crash_are_restarted_together(world):
    for each in world.machines.values():
        each.revision = CRASHES
    world.is_down = True
    world.hooks().pre_upgrade()
    world.is_down = False
    world.hooks().post_upgrade()
    assert world.restarts_s == [0, 0, 0]


def test_only_an_install_creates_a_cluster(world):
    world.revision = "new"
    for each in world.machines.values():
        each.problem = f"no contact with the controllers: {NOT_INITIALIZED}"
    with pytest.raises(LocalFailure, match="all volumes are lost"):
        world.hooks().post_upgrade()
    assert world.actions == ["restart kv-2", "restart kv-1", "restart kv-0"]


def test_install_creates_the_cluster_and_then_its_groups(five):
    five.hooks(5, groups=3).post_install()
    assert five.actions == ["init --if-needed --replicas 3 --shards 32 --timeout 60", "scale 3"]


@pytest.mark.parametrize(("unhealthy_s", "least_s"), [(0, 30), (50, 50), (math.inf, 30 + release.SETTLE_S)])
def test_install_returns_once_the_new_names_resolve_everywhere(world, unhealthy_s, least_s):
    for each in world.machines.values():
        each.since_s = -START_S
    world.unhealthy_until_s = unhealthy_s
    world.hooks().post_install()
    assert least_s <= world.now_s <= least_s + PUBLISH_S + release.POLL_S


def test_only_the_first_sync_creates_a_cluster(world):
    world.hooks().post_install()
    world.actions = []
    for each in world.machines.values():
        each.problem = f"no contact with the controllers: {NOT_INITIALIZED}"
    with pytest.raises(LocalFailure, match="all volumes are lost"):
        world.hooks().post_install()
    assert world.actions == []


def test_second_sync_corrects_an_install_whose_pods_crash(world):
    for each in world.machines.values():
        each.revision = CRASHES
    world.hooks().post_install()
    assert [each.split()[0] for each in world.actions] == ["restart"] * 3 + ["init"]


def test_second_sync_corrects_an_install_with_too_many_nodes(five):
    five.is_down = True
    for name, each in five.machines.items():
        each.problem, each.since_s = f"no contact with the controllers: {NOT_INITIALIZED}", 0 if name > "kv-2" else -100
    five.hooks(3).pre_upgrade()
    assert five.actions == []


def test_update_stops_after_one_pod_if_no_labeler_works(world):
    world.revision, world.has_labeler = "new", False
    with pytest.raises(StillWaiting):
        world.hooks().post_upgrade()
    assert world.actions == ["restart kv-2"]
    assert world.annotations == dict.fromkeys(("data-kv-0", "data-kv-1", "data-kv-2"), release.PROTECTED)


def test_operators_own_sync_options_stay(world):
    own = dict.fromkeys(release.PROTECTED, "Delete=confirm")
    world.annotations["data-kv-0"] = own
    world.hooks().post_upgrade()
    assert world.annotations["data-kv-0"] == own


def test_first_sync_checks_the_claims_of_an_earlier_install(five):
    five.uid, five.machines, five.is_down, five.state = "", {}, True, {"initialized": "true"}
    five.hooks(5).pre_upgrade()
    with pytest.raises(LocalFailure, match="claim data-kv-3 of an earlier install"):
        five.hooks(3).pre_upgrade()
    with pytest.raises(LocalFailure, match='name can\'t change from "kv" to "other"'):
        five.hooks(5, permanent=PERMANENT | {"raftkv/name": "other"}, name="other").pre_upgrade()
    with pytest.raises(LocalFailure, match='shards can\'t change from "32" to "64"'):
        five.hooks(5, permanent=PERMANENT | {"raftkv/shards": "64"}).pre_upgrade()


def test_old_pod_is_refused_before_any_request_that_its_role_forbids(world):
    world.machines["kv-1"].is_too_old, world.is_down = True, True
    world.delete_job = world.claims = world.config_map = None
    with pytest.raises(LocalFailure, match=f"the chart or image of kv-1 is older than 0.6.0; {UPGRADE_FIRST}"):
        world.hooks().pre_upgrade()


def test_old_chart_is_refused():
    values = "--name=kv --domain=kv-nodes --nodes=3 --groups=1 --replicas=3 --shards=32 --storage=1/ --dns-cache=30"
    with pytest.raises(LocalFailure, match=f"the chart is older than 0.6.0; {UPGRADE_FIRST}"):
        programs.main(["hook", "pre-upgrade", *values.split()])


def test_cluster_below_the_floor_is_refused_before_it_shrinks(five):
    five.version = 4
    with pytest.raises(LocalFailure, match=f"at cluster version 4, and this release needs 5; {UPGRADE_FIRST}"):
        five.hooks(3).pre_upgrade()
    assert five.actions == []


@pytest.mark.parametrize(
    ("cluster_versions", "version"),
    [
        ({"controller/0": 4, "controller/1": None, "1/0": 4}, 4),
        ({"controller/0": 5, "controller/1": 0, "1/0": 0}, 5),  # new replicas are catching up
        ({"controller/?": None}, None),
        ({}, None),
    ],
)
def test_cluster_version_is_that_of_the_responding_controllers(monkeypatch, cluster_versions, version):
    daemons = [
        {"replica": name, "level": cluster_version, "release": None if cluster_version is None else "0.6.0"}
        for name, cluster_version in cluster_versions.items()
    ]
    done = CompletedProcess([], 1, json.dumps({"daemons": daemons}) if daemons else "")
    monkeypatch.setattr("subprocess.run", lambda *_, **__: done)
    assert Nodes("kv-nodes").cluster_version() == version


@pytest.mark.parametrize(("is_rollback", "own"), [(False, "kv-pre-upgrade"), (True, "kv-pre-rollback")])
def test_next_operation_ends_the_earlier_jobs(world, is_rollback, own):
    world.jobs = {f"kv-{job}" for job in release.JOBS}
    world.hooks().pre_upgrade(is_rollback=is_rollback)
    assert world.jobs == {own}


def test_hook_says_which_secret_it_is_waiting_for(world, tmp_path, caplog):
    caplog.set_level("INFO")
    world.sleep = lambda _: (tmp_path / "ca.pem").touch()
    world.hooks().wait_for_files({tmp_path: "nothing", tmp_path / "ca.pem": "ca.crt in the Secret issued"})
    assert [each.partition(";")[0] for each in caplog.messages] == ["waiting: missing ca.crt in the Secret issued"]


def test_hook_fails_at_once_without_a_secret_that_only_helm_would_create(world, tmp_path):
    generated = [Generated(str(tmp_path / "cluster.key"), "kv-tls", "tls.existingSecret")]
    with pytest.raises(LocalFailure, match=r"the Secret kv-tls is missing: create it, or set tls\.existingSecret"):
        world.hooks().wait_for_files({tmp_path / "cluster.key": "kv-tls"}, generated)
    assert world.now_s == 0


@pytest.mark.parametrize(("permanent", "stage"), [(PERMANENT, None), (OPEN, "require")], ids=["default", "require"])
@pytest.mark.parametrize("is_installed", [True, False], ids=["installed", "only claims"])
def test_open_release_is_refused_with_both_ways_on(opened, tmp_path, permanent, stage, is_installed):
    if not is_installed:
        opened.uid, opened.machines = "", {}
    hooks = opened.hooks(permanent=permanent, stage=stage)
    for step in (hooks.pre_upgrade, lambda: hooks.wait_for_files({}, [Generated(str(tmp_path / "absent"), "", "")])):
        with pytest.raises(LocalFailure, match=r"tls\.stage=accept.*tls\.enabled=false"):
            step()
    assert opened.actions == []


def test_open_release_may_stay_open(opened):
    opened.upgrade_to(None)
    assert (opened.actions, opened.auth) == (ROLL, "off")


def test_two_upgrades_secure_an_open_release(opened):
    opened.upgrade_to("accept")
    assert opened.actions == [*ROLL, "auth trial"]
    with pytest.raises(LocalFailure, match="is being secured"):
        opened.hooks().pre_upgrade()
    opened.actions = []
    opened.upgrade_to("require")
    opened.upgrade_to("require")
    assert opened.actions == ["secret chart-admin", "allow chart-admin admin", "auth on", *ROLL, *ROLL]
    assert {each.tls_mode for each in opened.machines.values()} == {"require"}
    assert "RAFTKV_INSECURE" not in opened.state


def interrupt_securing(world, restarts):
    world.upgrade_to("accept")
    world.actions, world.restarts_s, drain = [], [], world.drain

    def interrupt(pod):
        if len(world.restarts_s) == restarts:
            raise StillWaiting

    world.drain = interrupt
    with pytest.raises(StillWaiting):
        world.upgrade_to("require")
    world.drain = drain


@pytest.mark.parametrize("restarts", range(6))
def test_interrupted_securing_resumes_and_skips_no_tls_mode(opened, restarts):
    interrupt_securing(opened, restarts)
    opened.upgrade_to("require")
    assert [each for each in opened.actions if "restart" in each] == ROLL + ROLL
    assert {each.tls_mode for each in opened.machines.values()} == {"require"}


def test_securing_can_be_undone_before_the_second_restart(opened):
    interrupt_securing(opened, 2)
    with pytest.raises(LocalFailure, match=r"return to tls\.stage=accept first"):
        opened.upgrade_to(None)
    opened.upgrade_to("accept")
    assert ({each.tls_mode for each in opened.machines.values()}, opened.auth) == ({"accept"}, "trial")


def test_stage_accept_keeps_the_operators_own_auth_on(opened):
    opened.auth = "on"
    opened.upgrade_to("accept")
    assert opened.auth == "on"


@pytest.mark.parametrize(
    ("permanent", "stage", "message"),
    [(OPEN, None, "is permanent"), (OPEN, "accept", "is permanent"), (PERMANENT, None, "keep tls.stage=require")],
    ids=["open", "accept", "no stage"],
)
def test_secured_release_keeps_its_stage(opened, permanent, stage, message):
    interrupt_securing(opened, 3)
    with pytest.raises(LocalFailure, match=message):
        opened.hooks(permanent=permanent, stage=stage).pre_upgrade(is_rollback=True)


@pytest.mark.parametrize(("stage", "message"), [(None, "is permanent"), ("require", "omit tls.stage")])
def test_release_that_was_installed_with_tls_has_no_stages(world, stage, message):
    with pytest.raises(LocalFailure, match=message):
        world.hooks(permanent=OPEN, stage=stage).pre_upgrade()


@pytest.mark.parametrize(("mode", "has_tls"), [("accept", False), ("dial", True)])
def test_programs_dial_as_their_node_does(monkeypatch, mode, has_tls):
    for name, value in {"TLS_MODE": mode, "TLS_CA": "ca.pem", "CLUSTER_KEY": "cluster.key"}.items():
        monkeypatch.setenv(f"RAFTKV_{name}", value)
    monkeypatch.setattr("subprocess.run", lambda *_, env, **__: CompletedProcess([], 0, json.dumps(list(env))))
    names = Nodes("kv-nodes").ctl("nodes")
    assert ("RAFTKV_TLS_CA" in names, "RAFTKV_CLUSTER_KEY" in names) == (has_tls, True)


def test_shrink_removes_groups_then_nodes_then_their_claims(five):
    five.groups = 3
    five.hooks(3, groups=2).pre_upgrade()
    assert five.actions == ["scale 2", "decommission kv-3 kv-4", "delete data-kv-3", "delete data-kv-4"]


def test_shrink_keeps_claims_that_may_hold_data(five):
    five.machines["kv-3"].keeps_files, five.machines["kv-4"].revision = True, CRASHES
    five.hooks(3).pre_upgrade()
    assert five.actions == ["decommission kv-3 kv-4"]


def test_shrink_waits_while_the_cluster_is_down(five):
    five.is_down = True
    with pytest.raises(StillWaiting):
        five.hooks(3).pre_upgrade(is_rollback=True)


def test_shrink_is_refused_without_the_stateful_set(five):
    five.uid = ""
    five.hooks(5).pre_upgrade()
    with pytest.raises(LocalFailure, match="is missing"):
        five.hooks(3).pre_upgrade()


@pytest.mark.parametrize(
    ("fact", "value", "message"), [("replicas", 5, "need as many nodes"), ("storage", "large", "other storage")]
)
def test_impossible_rollback_is_refused_before_any_change(five, fact, value, message):
    five.groups = 3
    setattr(five, fact, value)
    with pytest.raises(LocalFailure, match=message):
        five.hooks(3).pre_upgrade(is_rollback=True)
    assert five.actions == []


def test_rollback_of_an_unfinished_shrink_brings_the_nodes_back(five):
    five.decommission("kv-4")
    five.machines["kv-3"].state = "leaving"
    five.hooks(5).post_upgrade()
    assert five.actions == ["delete data-kv-4", "restart kv-4", "decommission --cancel kv-3"]


def test_decommissioned_volume_with_files_is_never_deleted(five):
    five.machines["kv-4"].keeps_files = True
    five.decommission("kv-4")
    with pytest.raises(LocalFailure, match="kubectl --namespace ns delete pvc data-kv-4"):
        five.hooks(5).post_upgrade()
    assert five.actions == []


def test_replicas_only_rise(five):
    five.groups = 2
    five.hooks(5, replicas=5).post_upgrade()
    assert five.actions == ["scale 1", "scale --replicas 5 --yes"]
    five.replicas, five.actions = 5, []
    with pytest.raises(LocalFailure, match="can't be lowered from 5 to 3"):
        five.hooks(5).pre_upgrade()
    five.hooks(5).pre_upgrade(is_rollback=True)
    five.hooks(5).post_upgrade()
    assert five.actions == []


@pytest.mark.parametrize("uid", ["", "second"], ids=["uninstalled", "installed again"])
def test_hook_ends_with_its_release(world, uid):
    hooks = world.hooks()
    hooks.post_upgrade()
    world.uid, world.revision = uid, "new"
    with pytest.raises(LocalFailure, match="was deleted"):
        hooks.post_upgrade()
    assert world.actions == []


@pytest.mark.parametrize(("errno", "waits"), [(None, True), (socket.EAI_AGAIN, True), (socket.EAI_NONAME, False)])
def test_needed_pod_stops_early_only_after_an_uninstall(world, monkeypatch, errno, waits):
    def resolve(*_):
        if errno:
            raise socket.gaierror(errno, "")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    world.needed = {"kv-0"}
    if waits:
        with pytest.raises(LocalFailure, match="after waiting for 60 s: its group would lose its majority"):
            in_pod.wait_to_stop(world, None, "kv-0", "kv", 60, 0)
    else:
        in_pod.wait_to_stop(world, None, "kv-0", "kv", 60, 0)
    assert world.now_s == (60 if waits else 0)


@pytest.fixture
def stop(world, monkeypatch):
    """Run kv-0's preStop, and return how long that took."""
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: None)

    def run():
        in_pod.wait_to_stop(world, world, "kv-0", "kv", 60, 30)
        return world.now_s

    return run


def test_needed_pod_stops_at_once_with_its_namespace(world, stop):
    world.needed, world.is_being_deleted = {"kv-0"}, True
    assert stop() == 0


def test_pod_stays_until_dns_caches_know_a_new_one_and_the_services_have_dropped_it(world, stop):
    world.machines["kv-1"].since_s = -START_S - 10
    assert stop() == 20 + 2 * PUBLISH_S


def test_short_grace_period_still_leaves_time_for_the_drain(world, stop):
    world.machines["kv-1"].since_s, drained = -START_S, []
    world.drain = lambda pod: drained.append(world.now_s)
    in_pod.wait_to_stop(world, world, "kv-0", "kv", 16, 30)
    assert drained == [8]


def test_clock_that_is_ahead_does_not_stall_an_update(world):
    pod, world.revision = world.pod, "new"
    world.pod = lambda name: pod(name)._replace(age_s=pod(name).age_s - 3_600)
    world.hooks().post_upgrade()
    first, second, third = world.restarts_s
    assert min(second - first, third - second) >= 30 + START_S


def test_pod_does_not_wait_for_its_own_dns_record(world, stop):
    world.machines["kv-0"].since_s, world.machines["kv-0"].is_stopping = -START_S, True
    assert stop() == PUBLISH_S


def test_pod_relies_on_the_drain_if_kubernetes_is_down(world, stop):
    def fail(*_):
        raise LocalFailure("the Kubernetes request failed")

    world.is_namespace_deleted = world.stateful_set = fail
    assert stop() == PUBLISH_S
    world.needed = {"kv-0"}
    with pytest.raises(LocalFailure, match="lose its majority"):
        stop()


def test_zone_becomes_a_setting(world, tmp_path):
    world.machine_labels = {"a": {in_pod.ZONE_LABEL: "eu-1a"}, "b": {}}.get
    in_pod.write_zone(world, "a", tmp_path / "zone.toml")
    assert read_file({"RAFTKV_CONFIG": str(tmp_path / "zone.toml")}).daemon == {"zone": "eu-1a"}
    with pytest.raises(LocalFailure, match="node b has no label"):
        in_pod.write_zone(world, "b", tmp_path / "zone.toml")


def test_pod_status_is_parsed():
    labels = {"controller-revision-hash": "r", "app.kubernetes.io/version": "0.6.0"}
    metadata = {"name": "kv-0", "uid": "u", "labels": labels}
    unschedulable = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/2 nodes"}
    pending = parse_pod({"metadata": metadata, "status": {"conditions": [unschedulable]}})
    assert pending == Pod("kv-0", "u", "r", problem="Unschedulable: 0/2 nodes", chart_release="0.6.0")
    running = {
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [{"name": "raftkv", "started": True, "state": {"running": {}}}],
    }
    assert parse_pod({"metadata": metadata, "status": running})[3:6] == (True, True, False)
    assert parse_pod({"metadata": metadata | {"deletionTimestamp": "t"}, "status": running})[3:6] == (True, False, True)


@pytest.mark.parametrize(("restarts", "age_s"), [(0, 60), (1, 110)])
def test_only_a_pods_first_container_has_a_new_address(monkeypatch, restarts, age_s):
    monkeypatch.setattr(time, "time", lambda: 120)
    node = {"name": "raftkv", "restartCount": restarts, "state": {"running": {"startedAt": "1970-01-01T00:01:00Z"}}}
    metadata = {"name": "kv-0", "uid": "u", "labels": {}}
    status = {"startTime": "1970-01-01T00:00:10Z", "containerStatuses": [node]}
    assert parse_pod({"metadata": metadata, "status": status}).age_s == age_s
