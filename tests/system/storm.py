"""A load generator for a test's own daemon on loopback: a wave of connections that never log in.

    python -m tests.system.storm native|redis LOAD PORT [CA]

It runs in a process of its own, so that it doesn't delay the test's clients. It prints the number of connections made.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import ssl
import struct
import sys
from typing import NamedTuple

import uvloop

from raftkv.protocol.credentials import KIND_PROOF, ClusterKey, Password
from raftkv.protocol.frames import LENGTH, encode_frame
from raftkv.protocol.messages import Hello, Verb, encode_hello, encode_request, hello_array
from raftkv.protocol.tls import client_context
from raftkv.protocol.transport.descriptors import raise_limit
from raftkv.protocol.transport.tls_layer import TlsLayer

LINGER_S = 1.0
HANDSHAKES_MAX = 300
"""For loads inside TLS. A handshake costs this process as much as it costs the daemon."""
IP_BIND_ADDRESS_NO_PORT = 24
DIALS_MAX = 200
SOURCE = "127.0.0.2"
"""Linux has all of 127/8 on loopback. The test's own clients and the daemons come from 127.0.0.1."""


class Load(NamedTuple):
    """A wave opens `connections`, and then sends `payload` on all at once. With `is_raw` it sends it without TLS."""

    connections: int
    payload: bytes
    is_raw: bool = False


def loads(port_kind: str, context: ssl.SSLContext | None) -> dict[str, Load]:
    found = _native_loads() if port_kind == "native" else _redis_loads()
    found["silent"] = Load(11_000, b"", is_raw=True)
    if context is not None:
        found["tls_hellos"] = Load(2_000, _client_hello(context), is_raw=True)
        found["tls_announced"] = Load(2_000, b"\x16\x03\x01\x00\x04\x01\x01\xff\xff", is_raw=True)
    return found


def _native_loads() -> dict[str, Load]:
    anonymous = Hello.of_client()
    hello = encode_hello(anonymous)
    wrong_key = encode_hello(Hello.of_client(credentials=ClusterKey([b"wrong"])))
    return {
        "wrong_secrets": Load(2_000, encode_hello(Hello.of_client(credentials=Password("app", "wrong")))),
        "wrong_keys": Load(2_000, wrong_key + encode_frame([KIND_PROOF, bytes(32)])),
        "half_frames": Load(3_000, LENGTH.pack(65_536) + bytes(65_000)),
        "announced": Load(1_000, hello + LENGTH.pack(16_000_000) + bytes(200_000)),
        "costly_hellos": Load(500, encode_frame([*hello_array(anonymous), None, [[]] * 60_000])),
        "pipelines": Load(100, hello + encode_request(1, Verb.HEALTH, []) * 20_000),
    }


def _redis_loads() -> dict[str, Load]:
    return {
        "wrong_secrets": Load(2_000, b"AUTH app wrong\r\n" * 3),
        "half_frames": Load(3_000, b"*2\r\n$4\r\nAUTH\r\n$16000\r\n" + bytes(15_000)),
        "announced": Load(1_000, b"*2\r\n$4\r\nAUTH\r\n$16000000\r\n" + bytes(200_000)),
        "pipelines": Load(100, b"RESET\r\n" * 30_000),
    }


def _client_hello(context: ssl.SSLContext) -> bytes:
    outgoing = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="127.0.0.1").do_handshake()
    return outgoing.read()


async def _connect(port: int, protocol: asyncio.Protocol) -> asyncio.Transport:
    """The socket options keep thousands of connections from using up the ephemeral ports."""
    loop, sock = asyncio.get_running_loop(), socket.socket()
    try:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.bind((SOURCE, 0))
        await loop.sock_connect(sock, ("127.0.0.1", port))
    except BaseException:
        sock.close()
        raise
    return (await loop.create_connection(lambda: protocol, sock=sock))[0]


async def _wave(load: Load, port: int, context: ssl.SSLContext | None) -> int:
    transports: list[asyncio.Transport] = []
    context = None if load.is_raw else context
    numbers = iter(range(load.connections if context is None else min(load.connections, HANDSHAKES_MAX)))

    async def dial() -> None:
        for _ in numbers:
            protocol = asyncio.Protocol()
            layer = None if context is None else TlsLayer(protocol, context, "127.0.0.1")
            with contextlib.suppress(OSError):
                raw = await _connect(port, layer or protocol)
                transports.append(layer or raw)

    await asyncio.gather(*(dial() for _ in range(DIALS_MAX)))
    for transport in transports:
        if not transport.is_closing():
            transport.write(load.payload)
    while any(isinstance(each, TlsLayer) and each.is_handshaking and not each.is_closing() for each in transports):
        await asyncio.sleep(0.05)
    await asyncio.sleep(LINGER_S)
    for transport in transports:
        transport.abort()
    return len(transports)


async def _main(port_kind: str, name: str, port: str, ca: str = "") -> None:
    context = client_context(None, None, ca) if ca else None
    print(await _wave(loads(port_kind, context)[name], int(port), context))


if __name__ == "__main__":
    raise_limit()
    uvloop.run(_main(*sys.argv[1:]))
