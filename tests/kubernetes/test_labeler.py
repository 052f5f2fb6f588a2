"""The labeler, against pods that are HTTP servers on loopback."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from types import SimpleNamespace

import pytest

from raftkv.cli.exit_codes import LocalFailure
from raftkv.kubernetes import labeler, nodes
from raftkv.kubernetes.api import Pod


class Finished(Exception):
    pass


@pytest.fixture
def node(monkeypatch):
    """/servingz replies with `node.status`; None closes the connection."""

    class Probe(BaseHTTPRequestHandler):
        def do_GET(self):
            if server.status is not None:
                self.send_error(server.status if self.path == "/servingz" else 500)

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Probe) as server:
        monkeypatch.setattr(nodes, "METRICS_PORT", server.server_port)
        monkeypatch.setattr(nodes, "PROBE_TIMEOUT_S", 600)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("status", "is_ready", "serves"),
    [
        (200, False, True),  # one of its groups has no leader
        (503, True, False),  # it is drained
        (None, True, True),  # only this process can't reach it
        (None, False, False),  # it has crashed, or its machine is lost
    ],
)
def test_label_follows_the_probe_or_else_the_readiness(node, status, is_ready, serves):
    node.status, patches = status, []
    api = SimpleNamespace(label_pod=lambda pod, is_serving: patches.append((pod.is_labelled, is_serving)))
    for is_labelled in (False, True):
        labeler.label(api, Pod("kv-0", "u", is_ready=is_ready, ip="127.0.0.1", is_labelled=is_labelled))
    assert patches == [(not serves, serves)]


@pytest.mark.parametrize(
    ("chart", "status", "is_old"),
    [
        ("0.5.0", None, True),
        ("0.6.0", 404, True),
        ("0.6.0", 200, False),
        ("0.6.0", 503, False),
        ("0.10.0", None, False),
    ],
)
def test_old_pod_is_recognised_by_its_chart_or_its_probe(node, chart, status, is_old):
    node.status = status
    pod = Pod("kv-0", "u", is_started=True, ip="127.0.0.1", chart_release=chart)
    assert nodes.Nodes("kv-nodes").is_too_old(pod) == is_old


def test_failed_requests_stop_neither_the_other_pods_nor_the_next_round(monkeypatch):
    rounds, patched = [LocalFailure("it is down"), None, None, Finished()], []

    def pods(selector):
        if error := rounds.pop(0):
            raise error
        return [Pod(name, "u", is_labelled=True) for name in ("kv-0", "kv-1")]

    def label_pod(pod, is_serving):
        if pod.name == "kv-0":
            raise LocalFailure("it was refused")
        patched.append((pod.name, is_serving))

    monkeypatch.setattr(labeler, "INTERVAL_S", 0)
    with pytest.raises(Finished):
        labeler.run(SimpleNamespace(pods=pods, label_pod=label_pod), "component=node")
    assert patched == [("kv-1", False)] * 2
