"""A node's HTTP endpoints (`--metrics-listen`): /livez, /readyz, /servingz, /metrics, and /targets for its daemons.

Each response is built on request, so an idle node does no work for them. This module must never modify the node.
"""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from http import HTTPStatus
from typing import Any

from raftkv.daemons.monitoring.metrics.exposition import Labels, metrics_handler, probe_answer
from raftkv.daemons.monitoring.metrics.http_server import Answer, HttpServer
from raftkv.node.node import NodeDaemon
from raftkv.protocol.addresses import format_address, is_any_host, parse_address


class NodeMetrics:
    """The HTTP listener of a node. `transition` says that the node is starting or stopping, and is None in between."""

    def __init__(self, node: NodeDaemon) -> None:
        self.transition: str | None = "it is starting"
        self._node = node
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        self.http = HttpServer(
            {
                "/livez": lambda query: probe_answer([("loop", None)], query),
                "/readyz": lambda query: probe_answer([("node", each) for each in self._problems() or [None]], query),
                "/servingz": self._servingz,
                "/metrics": metrics_handler(self._values),
                "/targets": self._targets,
            }
        )

    def _problems(self) -> list[str | None]:
        return [self.transition] if self.transition else [*self._node.problems()]

    def _servingz(self, query: str) -> Answer:
        return probe_answer([("serving", self.transition or self._node.serving_problem() or None)], query)

    def _values(self) -> dict[str, Any]:
        node = self._node
        values: dict[str, Any] = {"raftkv_node_ready": not self._problems()}
        if self.transition:
            return values
        up: Counter[Labels] = Counter()
        restarts: Counter[Labels] = Counter()
        for child in node.children.values():
            if child.assignment.is_live:
                labels = tuple(map(str, child.assignment.group))
                up[labels] += child.report().status is not None
                restarts[labels] += child.restarts
        return values | {
            "raftkv_node_daemon_up": up,
            "raftkv_node_daemon_restarts_total": restarts,
            "raftkv_node_contact_age_seconds": self._loop.time() - (node.contact_s or self._started_s),
            "raftkv_node_free_bytes": node.free_bytes,
            "raftkv_node_kept_directories": len(node.kept),
        }

    def _targets(self, query: str) -> Answer:
        """Answer Prometheus' HTTP service discovery. A daemon that is down stays listed, so that its `up` is 0."""
        options, targets = self._node.options, []
        for assignment in (each.assignment for each in self._node.file.replicas if each.assignment.is_live):
            listener = options.metrics_address(assignment)
            assert listener is not None
            host, port = parse_address(listener)
            if is_any_host(host):
                host, _ = parse_address(options.address)
            labels = {"role": assignment.group.role, "gid": str(assignment.group.gid)}
            targets.append({"targets": [format_address(host, port)], "labels": labels})
        return Answer(HTTPStatus.OK, f"{json.dumps(targets)}\n".encode(), "application/json")
