"""What a gateway does with unusual, malformed, slow and excessive HTTP."""

import http.client
import re
import signal
import socket
from contextlib import ExitStack, suppress

import pytest

from raftkv.http.limits import HEAD_BYTES_MAX, HEADERS_MAX, PIPELINED_MAX
from raftkv.protocol.limits import VALUE_BYTES_MAX
from tests.http.gateway import Gateway
from tests.shared_cluster import paused
from tests.waiting import HANG_S, attempts, sockets_of, wait_until

HOST = b" HTTP/1.1\r\nHost: localhost\r\n"
LAST = b"GET /livez" + HOST + b"Connection: close\r\n\r\n"


def rest_of(client):
    received = b""
    with suppress(ConnectionResetError):
        while more := client.recv(1 << 20):
            received += more
    return received


def statuses(gateway, data):
    with gateway.socket() as client:
        with suppress(ConnectionError):
            client.sendall(data)
        return [int(status) for status in re.findall(rb"HTTP/1.1 (\d+) ", rest_of(client))]


@pytest.mark.parametrize(
    "body", [b"Content-Length: 2\r\n\r\nh2", b"Transfer-Encoding: chunked\r\n\r\n2\r\nh2\r\n0\r\n\r\n"]
)
def test_offer_of_http2_keeps_the_body(gateway, kv, body):
    upgrade = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABkAAQCAAAAAAIAAAAA\r\n"
    kv.put("java", "")
    assert statuses(gateway, b"POST /v1/append/java" + HOST + upgrade + body + LAST) == [200, 200]
    assert kv.get("java").value == b"h2"


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"GET /livez HTTP/1.0\r\n\r\n", [200]),
        (b"GET /v1/kv/a b" + HOST + b"\r\n", [400]),
        (b"GET /v1/kv?key=\xc3\xa9" + HOST + b"\r\n", [400]),
        (b"GET http://localhost" + HOST + b"\r\n", [400]),
        (b"CONNECT localhost:1" + HOST + b"\r\n", [400]),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", [400]),
        (b"\x16\x03\x01\x02\x00\x01", [400]),
        (b"GET /livez" + HOST + b"X: " + b"x" * HEAD_BYTES_MAX + b"\r\n\r\n", [431]),
        (b"GET /" + b"x" * HEAD_BYTES_MAX, [431]),
        (b"GET /livez" + HOST + b"X: y\r\n" * HEADERS_MAX + b"X: y\r\n", [431]),
        (b"GET /livez" + HOST + b"X: y\r\n" * HEADERS_MAX + b"\r\n", [431]),
        (b"PUT /v1/kv/a" + HOST + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n" + LAST, [400, 200]),
        (b"PUT /v1/kv/a" + HOST + b"Expect: 100-continue\r\nContent-Length: 9000000000\r\n\r\n", [413]),
        (b"PUT /v1/kv/a" + HOST + b"Content-Length: 2000000\r\n\r\n" + b"v" * 2_000_000 + LAST, [413, 200]),
        (b"DELETE /v1/kv/a" + HOST + b"Transfer-Encoding: chunked\r\n\r\nbad\r\n" + b"x" * 3_000, [400]),
    ],
    ids=lambda each: str(each)[:30],
)
def test_unusual_request(gateway, kv, data, expected):
    version = kv.put("a", "v")
    assert statuses(gateway, data) == expected
    assert kv.get("a") == (b"v", version)


def test_endless_body_is_refused_early(gateway):
    with gateway.socket() as client:
        client.sendall(b"PUT /v1/kv/a" + HOST + b"Transfer-Encoding: chunked\r\n\r\n7fffffff\r\n")
        client.sendall(b"v" * (VALUE_BYTES_MAX + 1))
        assert client.recv(12) == b"HTTP/1.1 413"


def test_client_that_reads_only_after_sending_gets_the_refusal(gateway):
    assert gateway.ask("PUT", "/v1/kv/a", b"v" * 30_000_000, {"Connection": "close"}).problem == (413, "too_large")


def test_gateway_needs_no_optional_socket_constant(shared_cluster, tmp_path):
    """conda-forge's Python 3.13 lacks TCP_NOTSENT_LOWAT."""
    (tmp_path / "sitecustomize.py").write_text(
        "import socket\nfor name in dir(socket):\n"
        "    if name.startswith('TCP_') and name != 'TCP_NODELAY':\n        delattr(socket, name)"
    )
    environment = {"PYTHONPATH": str(tmp_path)}
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, environment=environment) as gateway:
        assert gateway.get("/v1/count").status == 200


def test_lagging_streams_are_limited(shared_cluster, kv, tmp_path):
    kv.put_many({f"lag/{number}": b"v" * VALUE_BYTES_MAX for number in range(12)})
    limits = {"LAGGING_STREAMS_MAX": 1, "STALL_S_MAX": 9_999}
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, limits=limits) as gateway, ExitStack() as stack:
        clients = {(each := stack.enter_context(gateway.socket())).getsockname()[1]: each for _ in range(3)}
        for client in clients.values():
            client.sendall(b"GET /v1/watch?prefix=lag/&initial" + HOST + b"\r\n")
            assert client.recv(12) == b"HTTP/1.1 200"

        def connected():
            return [clients[port] for port, _ in sockets_of(gateway.popen.pid) if port in clients]

        wait_until(lambda: len(connected()) == 1)
        assert b"event: synced\n" in stack.enter_context(connected()[0].makefile("rb"))


def test_applied_write_is_not_reported_as_malformed(gateway, kv):
    """The client has counted characters instead of bytes."""
    assert statuses(gateway, b"PUT /v1/kv/short" + HOST + "Content-Length: 2\r\n\r\néé".encode()) == [200]
    assert kv.get("short").text == "é"


def test_pipelined_requests_run_in_order_up_to_a_limit(gateway, kv):
    appends = [b"POST /v1/append/pipe" + HOST + b"Content-Length: 1\r\n\r\n%d" % digit for digit in range(10)]
    assert statuses(gateway, b"".join(appends) + LAST) == [200] * 11
    assert kv.get("pipe").value == b"0123456789"
    answered = statuses(gateway, (b"POST /v1/incr/flood" + HOST + b"\r\n") * 2 * PIPELINED_MAX + LAST)
    assert answered == [200] * int(kv.get("flood").value) and len(answered) < 2 * PIPELINED_MAX


def test_slow_and_idle_clients_are_disconnected(shared_cluster, kv, tmp_path):
    kv.put_many({f"big/{number}": b"v" * VALUE_BYTES_MAX for number in range(12)})
    limits = {"REQUEST_S_MAX": 2, "STALL_S_MAX": 1}
    arguments = "--controllers", shared_cluster.addresses, "--idle-timeout", "4s"
    with Gateway(tmp_path, *arguments, limits=limits) as gateway, ExitStack() as stack:
        with paused(gateway):  # its clock stops, too
            watcher, idle, head, body, reader = (stack.enter_context(gateway.socket()) for _ in range(5))
            watcher.sendall(b"GET /v1/watch?key=patient" + HOST + b"\r\n")
            head.sendall(b"GET /livez HTTP/1.1\r\nHo")
            body.sendall(b"PUT /v1/kv/partial" + HOST + b"Content-Length: 2\r\n\r\nv")
            reader.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65_536)
            reader.sendall(b"GET /v1/snapshot?prefix=big/" + HOST + b"\r\n")
        events = stack.enter_context(watcher.makefile("rb"))
        assert b"event: started\n" in events
        assert [rest_of(each)[:12] for each in (idle, head, body)] == [b"", b"HTTP/1.1 408", b"HTTP/1.1 408"]
        port = reader.getsockname()[1]
        wait_until(lambda: all(each.remote_port != port for each in sockets_of(gateway.popen.pid)))
        assert b'"count"' not in rest_of(reader)
        assert kv.get("partial") is None
        kv.put("patient", "v")
        assert b"event: changes\n" in events


def test_memory_and_connections_are_limited(shared_cluster, kv, tmp_path):
    limits, value = {"HELD_BYTES_MAX": 30_000, "CONNECTIONS_MAX": 5}, b"v" * 40_000
    kv.put("held", value)
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, limits=limits) as gateway:
        with gateway.socket() as holder:
            holder.sendall(b"PUT /v1/kv/never" + HOST + b"Expect: 100-continue\r\nContent-Length: 40001\r\n\r\n")
            assert holder.recv(100).startswith(b"HTTP/1.1 100 ")
            holder.sendall(value)
            assert gateway.ask("PUT", "/v1/kv/small", b"v").status == 200
            assert gateway.get("/v1/kv/held").problem == (503, "busy")
            assert gateway.ask("PUT", "/v1/kv/never", value).problem == (503, "busy")
            body = {"operations": [{"op": "put", "key": "never", "value": ""}, {"op": "get", "key": "held"}]}
            assert gateway.ask("POST", "/v1/txn", body).problem == (503, "busy")
            compared = {"conditions": [{"key": "held", "exists": True}]}
            assert gateway.ask("POST", "/v1/txn", compared).problem == (503, "busy")
            assert gateway.get("/v1/keys?prefix=held").problem == (503, "busy")
        wait_until(lambda: gateway.get("/v1/kv/held").status == 200)
        assert kv.get("never") is None
        with ExitStack() as stack:
            *_, last = [stack.enter_context(gateway.socket()) for _ in range(6)]
            assert b"its limit of 5 connections" in rest_of(last)


def test_unknown_outcome_differs_from_unavailability(shared_cluster, kv, tmp_path):
    key, (replica,) = shared_cluster.key_of(2, "outage").decode(), shared_cluster.groups[2]
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses, "--timeout", "1") as gateway:
        for _ in attempts("sending a write"):
            wait_until(lambda: gateway.ask("PUT", f"/v1/kv/{key}", b"before").status == 200)
            with paused(replica):
                if (written := gateway.ask("PUT", f"/v1/kv/{key}", b"after")).status != 503:
                    break
        assert written.problem == (504, "outcome_unknown")
        with paused(replica):
            read = gateway.get(f"/v1/kv/{key}")
            assert (read.problem, read.headers["retry-after"]) == ((503, "unavailable"), "1")
            assert gateway.ask("POST", "/v1/txn", {"operations": [{"op": "incr", "key": key}]}).status == 503


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_stopping_gateway_finishes_requests_and_ends_watches(shared_cluster, kv, tmp_path, number):
    key, (replica,) = shared_cluster.key_of(2, f"stop{number}").decode(), shared_cluster.groups[2]
    with Gateway(tmp_path, "--controllers", shared_cluster.addresses) as gateway, gateway.socket() as idle:
        with gateway.watch(f"key={key}") as events, gateway.socket() as writer, gateway.socket() as reader:
            writer.sendall(
                b"PUT /v1/kv/%s" % key.encode() + HOST + b"Expect: 100-continue\r\nContent-Length: 1\r\n\r\n"
            )
            assert writer.recv(100).startswith(b"HTTP/1.1 100 ")
            with paused(replica):
                writer.sendall(b"v")
                reader.sendall(b"GET /v1/count" + HOST + b"\r\n")
                assert gateway.get("/livez").status == 200  # so the gateway has read both
                gateway.signal(number)
                assert rest_of(idle) == b""
                with suppress(http.client.IncompleteRead):
                    assert {each["event"] for each in events} <= {"started", "progress"}
            assert re.match(rb"HTTP/1.1 200 .*connection: close", rest_of(writer), re.DOTALL)
            assert rest_of(reader).startswith(b"HTTP/1.1 200 ")
        assert gateway.popen.wait(HANG_S) == 0
    assert kv.get(key).value == b"v"
