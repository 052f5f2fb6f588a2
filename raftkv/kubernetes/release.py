"""The hooks of Helm and Argo CD: they bring the cluster to the values of an install, upgrade or rollback, and exit.

Every step starts from what it observes, so a hook may be interrupted, repeated, or replaced by a later revision's.
A hook must never stop a node that its groups need, or delete a volume unless its node says that it holds no data.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from raftkv.cli.exit_codes import LocalFailure
from raftkv.kubernetes import labeler
from raftkv.kubernetes.api import Claim, Kubernetes, Pod, StatefulSet
from raftkv.kubernetes.nodes import Nodes, NotYet, Waits, check_dns_caches
from raftkv.protocol.cluster_versions import FLOOR
from raftkv.protocol.replies.nodes import DECOMMISSIONED, DECOMMISSIONED_EMPTY, NOT_INITIALIZED

log = logging.getLogger(__name__)

POLL_S: Final = 2.0
CLEAN_UP_S: Final = 30.0
"""How long a decommissioned node may take to notice that, and to report an empty directory."""
SETTLE_S: Final = 60.0
"""How long after the expiry of DNS caches the nodes may still report that they can't reach a new pod."""
JOBS: Final = ("hook", "pre-upgrade", "pre-rollback")
"""What follows the release's name in those of the Jobs. The first runs all the post- hooks."""
UPGRADE_FIRST: Final = (
    f"upgrade to the chart and image of {FLOOR.release}, and run its `raftkv-ctl upgrade` first; "
    "see `raftkv manual upgrades`"
)
PROTECTED: Final = {"argocd.argoproj.io/sync-options": "Prune=false,Delete=false"}
"""Argo CD may take a claim for its own, because of the labels, and would then prune or delete it."""
TLS_ENABLED: Final = "raftkv/tls.enabled"
"""On the claim template, whether the release was installed with TLS. On a claim, whether it requires TLS now."""
DIAL: Final = {"RAFTKV_TLS_MODE": "dial", "RAFTKV_INSECURE": "1"}
"""In the stage `require`, a starting node takes these from the release's ConfigMap, if that has them."""
ADMIN: Final = "chart-admin"
"""`auth on` needs a user who is an admin. This one's secret is discarded."""

T = TypeVar("T")


class Values(NamedTuple):
    """What the release asks for. `name` is that of its StatefulSet.

    `permanent` has the annotations that the claims must have, and `selector` selects those claims. `stage` is the
    value tls.stage.
    """

    name: str
    nodes: int
    groups: int
    replicas: int
    shards: int
    storage: str
    dns_cache_s: float
    permanent: Mapping[str, str]
    selector: str
    stage: str | None = None


class Generated(NamedTuple):
    """A file of a Secret that Helm creates before it runs a hook, unless the chart's `value` names another."""

    path: str
    secret: str
    value: str


class Release:
    """The hooks wait as long as necessary. They raise LocalFailure if the cluster refuses the values."""

    def __init__(self, values: Values, api: Kubernetes, nodes: Nodes) -> None:
        self._values = values
        self._api = api
        self._nodes = nodes
        self._uid = ""
        self._waits = Waits()
        self._seen_s: dict[str, float] = {}
        """When each pod, by its UID, was first seen with an age."""
        self._decommissioned_s: dict[str, float] = {}
        """When each pod, by its UID, first said that it is decommissioned."""

    def wait_for_files(self, secrets: Mapping[Path, str], generated: Iterable[Generated] = ()) -> None:
        """The Job's Secrets are optional, so that its log can say what is missing. `secrets` has each file's source."""
        if absent := [each for each in generated if not Path(each.path).exists()]:
            self._check_tls(self._api.stateful_set(self._values.name))  # an open release may not want the Secrets
            fixes = (f"the Secret {each.secret} is missing: create it, or set {each.value}" for each in absent)
            raise LocalFailure(
                f"{'; '.join(fixes)}. A rendered chart can't create keys; see Argo CD in `raftkv manual kubernetes`"
            )
        while missing := [source for path, source in secrets.items() if not path.exists()]:
            self._waits.note(NotYet(f"missing {', '.join(missing)}; see Certificates in `raftkv manual kubernetes`"))
            time.sleep(POLL_S)

    def post_install(self) -> None:
        """Every sync of Argo CD runs this, and so does a rollback to the first revision."""
        values = self._values
        if self._is_new():
            self._until(self._all_started)
            shape = "--replicas", values.replicas, "--shards", values.shards
            self._ctl("init", "--if-needed", *shape, "--timeout", 60)
            self._record({"initialized": "true"})
        self.post_upgrade()

    def pre_upgrade(self, *, is_rollback: bool = False) -> None:
        """Empty the pods that are about to be removed. Otherwise the cluster may be down, and need the new values."""
        values = self._values
        stateful_set = self._api.stateful_set(values.name)
        count = values.nodes if stateful_set is None else stateful_set.replicas
        pods = [self._api.pod(f"{values.name}-{each}") for each in range(count)]
        # First, because the Role of such a pod's chart forbids the requests below.
        if old := next(filter(self._nodes.is_too_old, pods), None):
            raise LocalFailure(f"the chart or image of {old.name} is older than {FLOOR.release}; {UPGRADE_FIRST}")
        if stateful_set is not None and stateful_set.recorded.get("raftkv/storage") != values.storage:
            raise LocalFailure(
                "that revision has other storage values, which Kubernetes can't change; see Larger volumes in "
                "`raftkv manual kubernetes`"
            )
        self._replace_jobs("pre-rollback" if is_rollback else "pre-upgrade")
        self._check_permanent(stateful_set)
        self._check_tls(stateful_set)
        if stateful_set is None and not any(pod.uid for pod in pods):
            self._check_claims_fit()
            return
        problems = [self._why_unready(pod) for pod in pods if pod.is_started]
        if problems and all(NOT_INITIALIZED in problem for problem in problems):
            return  # an install is being corrected, and no node has anything to move
        if problems:
            self._check_cluster_version()
        with suppress(NotYet):
            overview = self._overview()
            if values.nodes < overview["replicas"]:
                raise LocalFailure(f"each group has {overview['replicas']} replicas, which need as many nodes")
            if not is_rollback and values.replicas < overview["replicas"]:
                raise LocalFailure(f"replicas can't be lowered from {overview['replicas']} to {values.replicas}")
            if stateful_set is None and self._surplus(overview):
                raise LocalFailure(f"the StatefulSet {values.name} is missing; upgrade without lowering nodes first")
        if stateful_set is not None and stateful_set.replicas > values.nodes:
            self._resize_nodes()
            for ordinal in range(values.nodes, stateful_set.replicas):
                self._release_volume(f"{values.name}-{ordinal}")
        if values.stage == "require" and not self._is_secured():
            self._begin_dial()

    def post_upgrade(self) -> None:
        values = self._values
        self._protect_claims()
        self._until(self._update_pods)
        if values.stage == "accept":
            self._begin_trial()
        elif values.stage == "require":
            self._require_tls()
        self._resize_nodes()
        present = self._until(self._overview)["replicas"]
        if values.replicas > present:
            self._scale_down_first()
            self._ctl("scale", "--replicas", values.replicas, "--yes")
        elif values.replicas < present:
            log.warning("the groups keep their %d replicas, because that number can't be lowered", present)
        self._ctl("scale", values.groups)
        self._until(self._settle)
        self._protect_claims()
        log.info("all %d nodes are up to date and ready", values.nodes)

    # ---- securing an open release, in the stages of docs/operating/security.md

    def _begin_trial(self) -> None:
        """This also undoes `_begin_dial`, but never an operator's own `auth on`."""
        if self._is_dialing() or self._until(partial(self._nodes.ctl, "auth"))["mode"] == "off":
            self._ctl("auth", "trial")
            self._record(dict.fromkeys(DIAL))

    def _begin_dial(self) -> None:
        """Authentication comes before any pod changes, because the new gateways serve no cluster without it."""
        self._record(DIAL)
        self._ctl("secret", ADMIN)
        self._ctl("allow", ADMIN, "admin")
        self._ctl("auth", "on")

    def _require_tls(self) -> None:
        """All nodes dial with TLS by now. From here on, the claims keep the release from being opened again."""
        for claim in self._claims():
            self._api.annotate_claim(claim.name, {TLS_ENABLED: "true"})
        if self._is_dialing():
            log.info("restarting the nodes again, so that they refuse connections without TLS")
            self._record({**dict.fromkeys(DIAL), "outdated": " ".join(pod.uid for pod in self._pods())})
            self._until(self._update_pods)

    def _is_dialing(self) -> bool:
        return DIAL.keys() <= self._state().keys()

    def _is_secured(self) -> bool:
        return any(claim.recorded.get(TLS_ENABLED) == "true" for claim in self._claims())

    def _state(self) -> Mapping[str, str]:
        return self._api.config_map(f"{self._values.name}-state")

    def _record(self, state: Mapping[str, str | None]) -> None:
        self._api.add_to_config_map(f"{self._values.name}-state", state)

    # ---- checks that a rendered chart can't make

    def _is_new(self) -> bool:
        """After the loss of all volumes, only an install may create an empty cluster."""
        return "initialized" not in self._state()

    def _check_cluster_version(self) -> None:
        """Below the floor, an updated pod would never become ready."""
        version = self._nodes.cluster_version()
        if version is not None and version < FLOOR.number:
            raise LocalFailure(
                f"the cluster is at cluster version {version}, and this release needs {FLOOR.number}; {UPGRADE_FIRST}"
            )

    def _check_permanent(self, stateful_set: StatefulSet | None) -> None:
        for existing in filter(None, (stateful_set, *self._api.claims(self._values.selector))):
            for key, value in self._values.permanent.items():
                if key != TLS_ENABLED and (was := existing.recorded.get(key, value)) != value:
                    raise LocalFailure(
                        f'{key.removeprefix("raftkv/")} can\'t change from "{was}" to "{value}", because it is '
                        "permanent for the data in this release's volumes. Keep the old value, or restore a backup "
                        "into a new release"
                    )

    def _check_tls(self, stateful_set: StatefulSet | None) -> None:
        """The chart's `raftkv.checkTls` has the same rules, except that of the stage `dial`."""
        values = self._values
        recorded = {
            each.recorded.get(TLS_ENABLED) for each in (stateful_set, *self._api.claims(values.selector)) if each
        }
        wanted = values.permanent[TLS_ENABLED]
        is_open = wanted == "false" and values.stage != "require"
        if "true" in recorded and is_open:
            raise LocalFailure(
                "this release requires TLS and authentication, which is permanent, so tls.enabled can't be false, "
                "and tls.stage can't be accept"
            )
        if "true" in recorded and stateful_set is not None and stateful_set.recorded[TLS_ENABLED] != wanted:
            was_open = "secured in place, so keep tls.stage=require"
            was_secure = "installed with TLS, so omit tls.stage"
            raise LocalFailure(f"this release was {was_secure if values.stage else was_open}")
        if is_open and not values.stage and self._is_dialing():
            raise LocalFailure("the nodes need TLS and the cluster key by now; return to tls.stage=accept first")
        if recorded == {"false"} and not is_open:
            if {pod.has_tls for pod in self._pods() if pod.uid} != {True}:
                raise LocalFailure(
                    "this release runs without TLS and authentication. To secure it without downtime, set "
                    "tls.enabled=true and tls.stage=accept. To keep it open to anyone who can connect, set "
                    "tls.enabled=false. See Secure an open release in `raftkv manual kubernetes`"
                )
            if not values.stage:
                raise LocalFailure(
                    "this release is being secured; keep tls.stage=accept, or finish with tls.stage=require"
                )

    def _check_claims_fit(self) -> None:
        claim = f"data-{self._values.name}-{self._values.nodes}"
        if self._api.claim(claim) is not None:
            raise LocalFailure(
                f"the claim {claim} of an earlier install may hold data that {self._values.nodes} nodes would lack; "
                "install with as many nodes as before, and shrink afterwards"
            )

    # ---- nodes and groups

    def _resize_nodes(self) -> None:
        """Decommission the nodes beyond the wanted number, and keep those that an abandoned upgrade began to empty."""
        overview = self._until(self._overview)
        for node in overview["nodes"]:
            if 0 <= self._ordinal(node) < self._values.nodes and node["state"] == "leaving" and node["release"]:
                with suppress(LocalFailure):  # it has just finished; `_update_pods` gives it a new volume
                    self._ctl("decommission", "--cancel", node["id"])
        if surplus := self._surplus(overview):
            self._scale_down_first()
            log.info("emptying %s", ", ".join(node["address"] for node in surplus))
            self._ctl("decommission", *(node["id"] for node in surplus))

    def _scale_down_first(self) -> None:
        """The next step may need the room of the surplus groups."""
        self._ctl("scale", min(self._values.groups, self._until(self._overview)["scale"]))

    def _surplus(self, overview: Any) -> list[Any]:
        return [node for node in overview["nodes"] if self._ordinal(node) >= self._values.nodes]

    def _ordinal(self, node: Any) -> int:
        """Return -1 if the node isn't one of the release's pods."""
        pod = node["address"].partition(".")[0]
        named = re.fullmatch(rf"{re.escape(self._values.name)}-(\d+)", pod)
        return int(named[1]) if named and node["address"] == self._nodes.address(pod) else -1

    def _overview(self) -> Any:
        return self._nodes.ctl("nodes")

    # ---- pods

    def _pods(self) -> list[Pod]:
        return [self._aged(self._api.pod(f"{self._values.name}-{ordinal}")) for ordinal in range(self._values.nodes)]

    def _aged(self, pod: Pod) -> Pod:
        """A pod on a machine whose clock is ahead would otherwise seem new for as long as that lead."""
        if math.isinf(pod.age_s):
            return pod
        now_s = time.monotonic()
        return pod._replace(age_s=max(pod.age_s, now_s - self._seen_s.setdefault(pod.uid, now_s)))

    def _all_started(self) -> None:
        revision, waiting = self._stateful_set().revision, [pod for pod in self._pods() if not pod.is_started]
        for pod in waiting:
            if revision and pod.uid and pod.revision != revision and not pod.is_stopping:  # an install is corrected
                self._restart(pod)
        if waiting:
            raise NotYet("; ".join(f"{pod.name}: {pod.problem}" for pod in waiting))

    def _settle(self) -> None:
        """Raise NotYet until all pods are ready, and everyone can resolve the names of new ones."""
        self._update_pods()
        pods, dns_cache_s = self._pods(), self._values.dns_cache_s
        check_dns_caches(pods, dns_cache_s)
        if any(pod.age_s < dns_cache_s + SETTLE_S for pod in pods):
            try:
                self._nodes.ctl("status")
            except LocalFailure:
                raise NotYet("`raftkv-ctl status` reports a problem") from None

    def _update_pods(self) -> None:
        """Take the next step of a rolling update. Raise NotYet unless all pods are up to date and ready."""
        revision, pods = self._stateful_set().revision, self._pods()
        if not revision:
            raise NotYet("Kubernetes has not observed the new StatefulSet yet")
        marked = self._state().get("outdated", "").split()
        running = [pod for pod in pods if pod.uid and not pod.is_stopping]
        outdated = [pod for pod in running if pod.revision != revision or pod.uid in marked]
        unready = [pod for pod in pods if not pod.is_ready]
        if unready:
            self._recover(unready, [pod for pod in unready if pod in outdated])
            reasons = [f"{pod.name}: {self._why_unready(pod)}" for pod in unready]
            if not outdated and sum(NOT_INITIALIZED in reason for reason in reasons) == len(pods):
                raise LocalFailure(
                    "no node belongs to a cluster: either the install has failed, or all volumes are lost. To create "
                    f"an empty cluster, run `raftkv-ctl init --replicas {self._values.replicas} --shards "
                    f"{self._values.shards}` in {pods[0].name}, and repeat the upgrade"
                )
            raise NotYet("; ".join(reasons))
        labeler.check(pods)
        if outdated:
            check_dns_caches(pods, self._values.dns_cache_s)
            self._restart(outdated[-1])
            raise NotYet(f"{outdated[-1].name}: it is stopping")

    def _recover(self, unready: list[Pod], outdated: list[Pod]) -> None:
        """Unready pods may need the new template. Unless a pod has failed with it, they get it first."""
        for pod in unready:
            if pod.is_started and not pod.is_stopping and self._renew_volume(pod):
                return
        updated = [pod for pod in unready if pod not in outdated]
        stopped = [pod for pod in outdated if not pod.is_started]
        if stopped and all(pod.is_started for pod in updated):
            for pod in stopped:
                self._restart(pod)
        elif outdated and all(pod.is_started and NOT_INITIALIZED in self._why_unready(pod) for pod in updated):
            self._restart(outdated[-1])

    def _restart(self, pod: Pod) -> None:
        if pod.is_started:
            self._nodes.drain(pod)
        log.info("restarting %s", pod.name)
        self._api.delete_pod(pod)

    def _why_unready(self, pod: Pod) -> str:
        return self._nodes.why_unready(pod) if pod.is_started and not pod.is_stopping else pod.problem

    # ---- volumes

    def _claims(self) -> list[Claim]:
        claims = self._api.claims(self._values.selector)
        return [claim for claim in claims if claim.name.startswith(f"data-{self._values.name}-")]

    def _protect_claims(self) -> None:
        """The claim template can't change, so the chart can't do this. An operator's own options stay."""
        for claim in self._claims():
            if claim.recorded.keys().isdisjoint(PROTECTED):
                self._api.annotate_claim(claim.name, PROTECTED)

    def _release_volume(self, name: str) -> None:
        """Delete the claim of a decommissioned pod, if it is running and can vouch that it holds no data."""
        deadline_s = time.monotonic() + CLEAN_UP_S
        while self._api.pod(name).is_started and time.monotonic() < deadline_s:
            if self._delete_if_empty(name):
                return
            time.sleep(POLL_S)
        log.warning("keeping the claim data-%s, because its node has not confirmed that it holds no data", name)

    def _renew_volume(self, pod: Pod) -> bool:
        """A decommissioned node can rejoin only with a new volume. Return whether this pod gets one."""
        if DECOMMISSIONED not in self._nodes.why_unready(pod):
            return False
        if self._delete_if_empty(pod.name):
            self._api.delete_pod(pod)
            return True
        if time.monotonic() - self._decommissioned_s.setdefault(pod.uid, time.monotonic()) >= CLEAN_UP_S:
            kubectl = f"kubectl --namespace {self._api.namespace} delete"
            raise LocalFailure(
                f"{pod.name} was decommissioned, and can rejoin only with a new volume, but its old one still holds "
                f"files. Unless you need them for a salvage, run `{kubectl} pvc data-{pod.name} --wait=false` and "
                f"`{kubectl} pod {pod.name}`. Then repeat the upgrade"
            )
        return False

    def _delete_if_empty(self, name: str) -> bool:
        claim = f"data-{name}"
        found = self._api.claim(claim)  # first, so that the answer can't be about an earlier volume
        if self._why_unready(self._api.pod(name)) != DECOMMISSIONED_EMPTY:
            return False
        if found is not None:
            log.info("deleting the claim %s, because its node is decommissioned and holds no data", claim)
            self._api.delete_claim(claim, found.uid)
        return True

    # ---- waiting

    def _ctl(self, *arguments: object) -> None:
        log.info("raftkv-ctl %s", " ".join(map(str, arguments)))
        self._until(partial(self._nodes.ctl, *arguments))

    def _replace_jobs(self, own: str) -> None:
        """A Job outlives Helm's timeout. Helm itself deletes only one that has the name of the next."""
        for job in JOBS:
            if job != own:
                self._api.delete_job(f"{self._values.name}-{job}")

    def _until(self, step: Callable[[], T]) -> T:
        while True:
            self._stateful_set()
            try:
                return step()
            except NotYet as reason:
                self._waits.note(reason)
            time.sleep(POLL_S)

    def _stateful_set(self) -> StatefulSet:
        """Helm doesn't delete a running hook when it uninstalls the release."""
        found = self._api.stateful_set(self._values.name)
        if found is None or self._uid not in ("", found.uid):
            raise LocalFailure(f"the StatefulSet {self._values.name} was deleted")
        self._uid = found.uid
        return found
