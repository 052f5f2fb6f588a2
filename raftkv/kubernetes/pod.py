"""What a node's pod does before its node starts, and before it stops."""

from __future__ import annotations

import json
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftkv.cli.exit_codes import LocalFailure
from raftkv.kubernetes.api import Kubernetes, Pod
from raftkv.kubernetes.nodes import PUBLISH_S, Nodes, NotYet, Waits, check_dns_caches

ZONE_LABEL: Final = "topology.kubernetes.io/zone"
RETRY_S: Final = 1.0


def write_zone(api: Kubernetes, machine: str, settings: Path) -> None:
    """Write a settings file with the machine's zone. Before Kubernetes 1.35, pods don't have that label."""
    zone = api.machine_labels(machine).get(ZONE_LABEL)
    if not zone:
        raise LocalFailure(f"the Kubernetes node {machine} has no label {ZONE_LABEL}; add it, or disable zones")
    settings.write_text(f"[daemon]\nzone = {json.dumps(zone)}\n", encoding="utf-8")


def wait_to_stop(
    nodes: Nodes, api: Kubernetes | None, pod: str, service: str, timeout_s: float, dns_cache_s: float
) -> None:
    """Return once the node may stop, or the release is being deleted. Raise LocalFailure after `timeout_s`.

    If `api` is missing or fails, the pod relies on the drain alone. The wait for DNS caches takes at most half of the
    time, because the drain matters more.
    """
    deadline_s, waits = time.monotonic() + timeout_s, Waits()
    while not (_is_namespace_deleted(api) or _is_deleted(service)):
        try:
            if time.monotonic() < deadline_s - timeout_s / 2:
                check_dns_caches(_staying_pods(api, pod), dns_cache_s)  # the drain moves leaders to those pods
            nodes.drain(Pod(pod, ip="127.0.0.1"))
            time.sleep(PUBLISH_S)
            return
        except NotYet as reason:
            if time.monotonic() >= deadline_s:
                raise LocalFailure(f"{pod} stops after waiting for {timeout_s:g} s: {reason}") from None
            waits.note(reason)
        time.sleep(RETRY_S)


def _staying_pods(api: Kubernetes | None, pod: str) -> list[Pod]:
    name = pod.rpartition("-")[0]
    with suppress(LocalFailure):
        if api is not None and (stateful_set := api.stateful_set(name)) is not None:
            pods = (api.pod(f"{name}-{ordinal}") for ordinal in range(stateful_set.replicas))
            return [each for each in pods if not each.is_stopping]
    return []


def _is_namespace_deleted(api: Kubernetes | None) -> bool:
    """Since Kubernetes 1.33, the Services of a deleted namespace remain until its pods are gone."""
    with suppress(LocalFailure):
        return api is not None and api.is_namespace_deleted()
    return False


def _is_deleted(service: str) -> bool:
    """An uninstall stops all pods, so none can be spared. A name server that is down gives another error."""
    try:
        socket.getaddrinfo(service, None)
    except socket.gaierror as error:
        return error.errno == socket.EAI_NONAME
    return False
