"""Reaches the nodes as an operator would: with `raftkv-ctl`, which the environment configures, and by their probes."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from typing import Any, Final, NamedTuple

from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.kubernetes.api import Pod
from raftkv.protocol.cluster_versions import FLOOR, PRESENT

log = logging.getLogger(__name__)

PORT: Final = 7000
METRICS_PORT: Final = 9000
PROBE_TIMEOUT_S: Final = 5.0
PUBLISH_S: Final = 5.0
"""How long Kubernetes may take to put a pod into DNS, or to take it out of the Services."""


class NotYet(Exception):
    """The step has to wait, for this reason. It is safe to repeat."""


class Nodes:
    """`domain` is what follows a pod's name in its host name."""

    def __init__(self, domain: str) -> None:
        self._domain = domain

    def address(self, pod: str) -> str:
        return f"{pod}.{self._domain}:{PORT}"

    def ctl(self, *arguments: object) -> Any:
        """Return a command's JSON output. Raise NotYet if it timed out, and LocalFailure if it was refused."""
        done = _run_ctl(*arguments)
        if done.returncode == ExitCode.DONE:
            return json.loads(done.stdout)
        reason = done.stderr.strip() or f"raftkv-ctl exited with status {done.returncode}"
        if done.returncode in (ExitCode.UNAVAILABLE, ExitCode.OUTCOME_UNKNOWN) or done.returncode < 0:
            raise NotYet(reason)
        raise LocalFailure(reason)

    def cluster_version(self) -> int | None:
        """Return the controllers' cluster version; None if none of them responds."""
        report = _run_ctl("upgrade", "--dry-run").stdout  # its exit status only says whether an upgrade could start
        daemons = json.loads(report or "{}").get("daemons", ())
        cluster_versions = (
            each["level"] for each in daemons if each["replica"].startswith("controller/") and each["release"]
        )
        return max(cluster_versions, default=None)

    def is_too_old(self, pod: Pod) -> bool:
        """Whether the pod's chart or image predates the floor. Such a node has no /servingz."""
        if pod.chart_release in PRESENT.first[: FLOOR.number]:
            return True
        return pod.is_started and _probe(pod, "/servingz").status == HTTPStatus.NOT_FOUND

    def why_unready(self, pod: Pod) -> str:
        return "; ".join(_probe(pod, "/readyz").text.replace("[-]node failed: ", "").splitlines())

    def drain(self, pod: Pod) -> None:
        """Raise NotYet unless the node may stop now. One without daemons may be unknown to the controllers."""
        if _probe(pod, "/targets").text.strip() != "[]":
            self.ctl("drain", self.address(pod.name))


def is_serving(pod: Pod) -> bool:
    """Follow /servingz. Fall back to readiness if the node doesn't respond to this process."""
    status = _probe(pod, "/servingz").status if pod.ip else None
    return pod.is_ready if status is None else status == HTTPStatus.OK


def check_dns_caches(pods: Iterable[Pod], dns_cache_s: float) -> None:
    """Raise NotYet while clients or other nodes may be unable to resolve a new pod's name."""
    if dns_cache_s and (new := [pod.name for pod in pods if pod.age_s < dns_cache_s + PUBLISH_S]):
        raise NotYet(f"DNS caches may still have outdated records for {', '.join(new)}")


def _run_ctl(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "raftkv", "ctl", "--output", "json", *map(str, arguments)]
    settings = dict(os.environ)
    if settings.get("RAFTKV_TLS_MODE") == "accept":  # dial as the nodes do, because some may have no TLS yet
        settings = {name: value for name, value in settings.items() if not name.startswith("RAFTKV_TLS_")}
    return subprocess.run(command, env=settings, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


class _Reply(NamedTuple):
    status: int | None
    text: str


def _probe(pod: Pod, path: str) -> _Reply:
    """Connect by IP address, because a stale DNS record could lead to another pod."""
    try:
        with closing(HTTPConnection(pod.ip, METRICS_PORT, timeout=PROBE_TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return _Reply(response.status, response.read().decode(errors="replace"))
    except (OSError, HTTPException):
        return _Reply(None, "its probe does not respond")


class Waits:
    """Logs each reason for waiting once in a row."""

    def __init__(self) -> None:
        self._last = ""

    def note(self, reason: Exception) -> None:
        if str(reason) != self._last:
            self._last = str(reason)
            log.info("waiting: %s", reason)
