"""A client of the Kubernetes API, for a pod with a service account. The chart's roles list what it may request."""

from __future__ import annotations

import json
import math
import os
import ssl
import time
from collections.abc import Mapping
from datetime import datetime
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from raftkv.cli.exit_codes import LocalFailure
from raftkv.protocol.security.tls_policy import new_foreign_client_context

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S: Final = 30.0
RETRY_S: Final = 2.0
ATTEMPTS: Final = 60
SERVING_LABEL: Final = "raftkv/serving"


class StatefulSet(NamedTuple):
    """`revision` is that of the pod template; it is empty until Kubernetes has observed the latest change.

    `recorded` has the annotations of the claim template, in which the chart records the values that can't change.
    """

    uid: str
    replicas: int
    revision: str
    recorded: Mapping[str, str]


class Pod(NamedTuple):
    """`uid` is empty if the pod doesn't exist. It `is_started` while its node runs; else `problem` says why not.

    `age_s` is about the time since it got its IP address, which a restart of its container keeps; infinite before that.
    `chart_release` is the release of RaftKV whose chart has created it.
    """

    name: str
    uid: str = ""
    revision: str = ""
    is_started: bool = False
    is_ready: bool = False
    is_stopping: bool = False
    problem: str = "it does not exist; if that lasts, `kubectl describe statefulset` says why"
    ip: str = ""
    age_s: float = math.inf
    is_labelled: bool = False
    chart_release: str = ""
    has_tls: bool = False


class Claim(NamedTuple):
    name: str
    uid: str
    recorded: Mapping[str, str]


class Kubernetes:
    """Methods raise LocalFailure."""

    def __init__(self, account: Path = ACCOUNT, attempts: int = ATTEMPTS, timeout_s: float = TIMEOUT_S) -> None:
        self._account = account
        self._attempts = attempts
        self._timeout_s = timeout_s
        self._address = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
        self._context = new_foreign_client_context(ssl.SSLContext, str(account / "ca.crt"), "the service account's CA")
        self.namespace = (account / "namespace").read_text(encoding="utf-8").strip()

    def is_namespace_deleted(self) -> bool:
        found = self._request("GET", f"/api/v1/namespaces/{self.namespace}")
        return found is None or "deletionTimestamp" in found["metadata"]

    def stateful_set(self, name: str) -> StatefulSet | None:
        found = self._request("GET", self._path("statefulsets", name, "apis/apps/v1"))
        if found is None:
            return None
        metadata, spec, status = found["metadata"], found["spec"], found["status"]
        revision = status["updateRevision"] if status.get("observedGeneration") == metadata["generation"] else ""
        recorded = spec["volumeClaimTemplates"][0]["metadata"].get("annotations", {})
        return StatefulSet(metadata["uid"], spec["replicas"], revision, recorded)

    def pod(self, name: str) -> Pod:
        found = self._request("GET", self._path("pods", name))
        return Pod(name) if found is None else parse_pod(found)

    def pods(self, selector: str) -> list[Pod]:
        return [parse_pod(each) for each in self._list("pods", selector)]

    def label_pod(self, pod: Pod, *, is_serving: bool) -> None:
        """Label this pod, but never its successor."""
        labels = {SERVING_LABEL: "true" if is_serving else None}
        self._request("PATCH", self._path("pods", pod.name), {"metadata": {"uid": pod.uid, "labels": labels}})

    def delete_pod(self, pod: Pod) -> None:
        """Delete this pod, but never its successor."""
        self._request("DELETE", self._path("pods", pod.name), {"preconditions": {"uid": pod.uid}})

    def claim(self, name: str) -> Claim | None:
        found = self._request("GET", self._path("persistentvolumeclaims", name))
        return None if found is None else _parse_claim(found)

    def claims(self, selector: str) -> list[Claim]:
        found = self._list("persistentvolumeclaims", selector)
        return [_parse_claim(each) for each in found if "deletionTimestamp" not in each["metadata"]]

    def annotate_claim(self, name: str, annotations: Mapping[str, str]) -> None:
        self._request("PATCH", self._path("persistentvolumeclaims", name), {"metadata": {"annotations": annotations}})

    def delete_claim(self, name: str, uid: str) -> None:
        """Kubernetes keeps the volume until no pod uses it."""
        self._request("DELETE", self._path("persistentvolumeclaims", name), {"preconditions": {"uid": uid}})

    def delete_job(self, name: str) -> None:
        self._request("DELETE", self._path("jobs", name, "apis/batch/v1"), {"propagationPolicy": "Background"})

    def config_map(self, name: str) -> Mapping[str, str]:
        found = self._request("GET", self._path("configmaps", name))
        return {} if found is None else dict(found.get("data", {}))

    def add_to_config_map(self, name: str, data: Mapping[str, str | None]) -> None:
        """None removes a key."""
        self._request("PATCH", self._path("configmaps", name), {"data": data})

    def machine_labels(self, name: str) -> dict[str, str]:
        found = self._request("GET", f"/api/v1/nodes/{name}")
        return {} if found is None else dict(found["metadata"].get("labels", {}))

    def _list(self, kind: str, selector: str) -> Any:
        query = urlencode({"labelSelector": selector})
        return self._request("GET", f"/api/v1/namespaces/{self.namespace}/{kind}?{query}")["items"]

    def _path(self, kind: str, name: str, group: str = "api/v1") -> str:
        return f"/{group}/namespaces/{self.namespace}/{kind}/{name}"

    def _request(self, method: str, path: str, body: object = None) -> Any:
        """Return the reply; None if the object doesn't exist, or has another UID. Retry while the server is down."""
        for attempt in range(self._attempts):
            time.sleep(RETRY_S if attempt else 0)
            try:
                status, reply = self._send(method, path, body)
            except (OSError, HTTPException) as error:
                problem = str(error)
            else:
                if status < HTTPStatus.MULTIPLE_CHOICES:
                    return json.loads(reply)
                is_replaced = status == HTTPStatus.UNPROCESSABLE_ENTITY and b"metadata.uid" in reply
                if is_replaced or status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                    return None
                problem = f"status {status}: {reply.decode(errors='replace').strip()}"
                if status < HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.TOO_MANY_REQUESTS:
                    break
        raise LocalFailure(f"the Kubernetes request {method} {path} failed: {problem}")

    def _send(self, method: str, path: str, body: object) -> tuple[int, bytes]:
        token = (self._account / "token").read_text(encoding="utf-8").strip()  # the kubelet renews it
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type}
        connection = HTTPSConnection(*self._address, timeout=self._timeout_s, context=self._context)
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


def _parse_claim(found: Any) -> Claim:
    metadata = found["metadata"]
    return Claim(metadata["name"], metadata["uid"], metadata.get("annotations", {}))


def parse_pod(found: Any) -> Pod:
    metadata, status = found["metadata"], found["status"]
    conditions = {each["type"]: each for each in status.get("conditions", ())}
    containers = status.get("containerStatuses", [])
    is_stopping = "deletionTimestamp" in metadata
    waiting = (each["state"].get("waiting") for each in (*status.get("initContainerStatuses", ()), *containers))
    causes = (each for each in (conditions.get("PodScheduled"), *waiting) if each and "reason" in each)
    texts = (": ".join(filter(None, (each["reason"], each.get("message")))) for each in causes)
    node: Any = next((each for each in containers if each["name"] == "raftkv"), {})
    running = node.get("state", {}).get("running", {})
    started = status.get("startTime") if node.get("restartCount") else running.get("startedAt")
    return Pod(
        metadata["name"],
        metadata["uid"],
        metadata["labels"].get("controller-revision-hash", ""),
        bool(node.get("started")),
        conditions.get("Ready", {}).get("status") == "True" and not is_stopping,
        is_stopping,
        "it is stopping" if is_stopping else next(texts, "it is starting"),
        status.get("podIP", ""),
        time.time() - datetime.fromisoformat(started).timestamp() if started else math.inf,
        metadata["labels"].get(SERVING_LABEL) == "true",
        metadata["labels"].get("app.kubernetes.io/version", ""),
        any(each["name"] == "secure" for each in found.get("spec", {}).get("volumes", ())),
    )
