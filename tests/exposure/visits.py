"""Finds the listening sockets of a machine, and sends each the reads and writes of its protocol."""

from __future__ import annotations

import asyncio
import base64
import http.client
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from ipaddress import ip_address
from ssl import SSLContext
from typing import NamedTuple

import hiredis

from raftkv.machines.commands.controller import CONTROLLERS_SHARD, Move
from raftkv.machines.commands.keys import Put
from raftkv.protocol.addresses import format_address
from raftkv.protocol.credentials import Password
from raftkv.protocol.errors import NoAnswer, RaftKVError
from raftkv.protocol.messages import Hello
from raftkv.protocol.request_codec import encode
from raftkv.protocol.requests.cluster import LATEST_CONFIG, ListUsers
from raftkv.protocol.requests.commands import ControlRequest, WriteRequest
from raftkv.protocol.requests.coordinators import CoordinateStatus
from raftkv.protocol.requests.reads import Get
from raftkv.protocol.transport.channel import Channel
from tests.nodes.network import ipv6_of
from tests.system.resp import packed
from tests.waiting import HANG_S

KEY = "salary"
CONTROLLER = frozenset({"query", "users", "move"})
SHARDKV = frozenset({"get", "put"})
COORDINATOR = frozenset({"transaction"})
NATIVE = CONTROLLER | SHARDKV | COORDINATOR
REDIS = frozenset({"redis GET", "redis SET"})
HTTP = frozenset({"http GET", "http PUT"})
"""The names of the requests that each kind of listener serves."""


class Listener(NamedTuple):
    ip: str
    port: int

    @property
    def address(self) -> str:
        return format_address(self.ip, self.port)

    @property
    def is_loopback(self) -> bool:
        return ip_address(self.ip).is_loopback  # not the product's definition, which is under test

    def seen_from(self, host: str | None) -> Listener:
        """Return where to try it from the network, if it is on `host`; or with None, from its own machine."""
        if ip_address(self.ip).is_unspecified or (host and self.is_loopback):
            ips = [host, ipv6_of(host)] if host else ["127.0.0.1", "::1"]
            return Listener(ips[":" in self.ip], self.port)
        return self


class Visitor(NamedTuple):
    """A client that writes `value`. A `user` logs in with the `secret`, even without TLS."""

    value: bytes
    tls: SSLContext | None = None
    user: str = ""
    secret: str = ""


def listeners() -> set[Listener]:
    """Return the listening sockets in this thread's network namespace. A socket for IPv4 and IPv6 counts as two."""
    rows = subprocess.check_output(["ss", "--no-header", "--numeric", "--listening", "--tcp", "--udp"], text=True)
    found = set()
    for protocol, _, _, _, local, *_ in map(str.split, rows.splitlines()):
        assert protocol == "tcp", rows
        ip, _, port = local.rpartition(":")
        found |= {Listener(each, int(port)) for each in (["0.0.0.0", "::"] if ip == "*" else [ip.strip("[]")])}
    return found


def visit(listener: Listener, visitor: Visitor) -> set[str]:
    """Return the names of the requests that succeed. The listener's first reply shows which protocol it speaks."""
    reply = b""
    with _unless_refused(), _connect(listener, visitor) as connection:
        connection.sendall(b"PING\r\n\r\n")
        reply = connection.recv(5)
    served: set[str] = set()
    if reply.startswith((b"+", b"-")):
        requests = _redis(listener, visitor)
    elif reply.startswith(b"HTTP"):
        requests = _http(listener, visitor)
    else:
        requests = iter(asyncio.run(_native(listener, visitor)))
    with _unless_refused():
        served.update(requests)
    return served


@contextmanager
def _unless_refused() -> Iterator[None]:
    """Ignore a refusal or a closed connection. A timeout remains an error, because it doesn't show a refusal."""
    try:
        yield
    except (TimeoutError, NoAnswer):
        raise
    except (OSError, http.client.HTTPException, RaftKVError):
        pass


def _connect(listener: Listener, visitor: Visitor) -> socket.socket:
    connection = socket.create_connection(listener, timeout=HANG_S)
    return visitor.tls.wrap_socket(connection, server_hostname=listener.ip) if visitor.tls else connection


def _redis(listener: Listener, visitor: Visitor) -> Iterator[str]:
    login = [("AUTH", visitor.user, visitor.secret)] if visitor.user else []
    reader = hiredis.Reader()
    with _connect(listener, visitor) as connection:
        for command in [*login, ("SET", KEY, visitor.value), ("GET", KEY)]:
            connection.sendall(packed(*command))
            while (reply := reader.gets()) is False:
                if not (data := connection.recv(1 << 16)):
                    return
                reader.feed(data)
            if command[0] != "AUTH" and not isinstance(reply, hiredis.ReplyError):
                yield f"redis {command[0]}"


def _http(listener: Listener, visitor: Visitor) -> Iterator[str]:
    headers = {"Authorization": b"Basic " + basic(visitor)} if visitor.user else {}
    for method, body in [("PUT", visitor.value), ("GET", None)]:
        with closing(http.client.HTTPConnection(*listener)) as client:
            client.sock = _connect(listener, visitor)
            client.request(method, f"/v1/kv/{KEY}", body, headers)
            with client.getresponse() as response:
                if response.status in (200, 404):
                    yield f"http {method}"


def basic(visitor: Visitor) -> bytes:
    """Return the visitor's login as HTTP encodes it."""
    return base64.b64encode(f"{visitor.user}:{visitor.secret}".encode())


async def _native(listener: Listener, visitor: Visitor) -> set[str]:
    """Each request has a connection of its own, because a daemon closes one after three refusals."""
    session = (os.urandom(16), 1, 1, 0)
    requests = {
        "put": WriteRequest(Put(0, *session, KEY.encode(), visitor.value, None).encode()),
        "get": Get(0, 0, KEY.encode()),
        "query": LATEST_CONFIG,
        "users": ListUsers(),
        "move": ControlRequest(Move(CONTROLLERS_SHARD, *session, 0, 1).encode()),
        "transaction": CoordinateStatus(os.urandom(16)),
    }
    hello = Hello.of_client(credentials=Password(visitor.user, visitor.secret) if visitor.user else None)
    served = set()
    for name, request in requests.items():
        with _unless_refused():
            channel = await Channel.open(listener.address, hello, ssl=visitor.tls, timeout_s=HANG_S, insecure=True)
            with closing(channel):
                await channel.request(*encode(request), timeout_s=HANG_S)
                served.add(name)
    return served
