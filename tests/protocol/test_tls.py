"""Mutual TLS: the same over it, and who is refused hears why, on both ends and at once."""

from __future__ import annotations

import asyncio
import os
import random
import ssl
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftkv.protocol.credentials import NONCE_BYTES, Challenge, ClusterKey
from raftkv.protocol.errors import ConnectFailed, RaftKVError, TlsRefused
from raftkv.protocol.limits import STRANGERS_HELD_BYTES_MAX
from raftkv.protocol.messages import Hello, encode_hello_reply
from raftkv.protocol.tls import BadTls, Tls, client_context
from raftkv.protocol.transport import peer_link
from raftkv.protocol.transport.channel import Channel
from raftkv.protocol.transport.connection import Connection, accepting
from raftkv.protocol.transport.peer_link import PeerLink
from raftkv.protocol.transport.strangers import Strangers
from raftkv.protocol.transport.tls_layer import ANNOUNCED_BYTES_MAX, STATE_BYTES, TlsLayer
from tests.protocol.certificates import Authority, Files, needs_openssl, openssl
from tests.protocol.loops import both_loops, run, until
from tests.protocol.tls_rig import Listening, Wire, piped
from tests.virtual import NEVER_S, about, now

pytestmark = needs_openssl

MALFORMED = "the file has a malformed PEM block; check that it is complete, unindented, and has its line breaks"


class World:
    """Certificates of all kinds."""

    def __init__(self, folder: Path) -> None:
        authority = Authority(folder / "ours")
        self.node = authority.issue("node")
        self.elsewhere = authority.issue("elsewhere", "DNS:elsewhere")
        self.expired = authority.issue("expired", days=-1)
        self.server_only = authority.issue("server-only", extension="extendedKeyUsage=serverAuth")
        self.foreign = Authority(folder / "theirs").issue("foreign")
        self.stranger = self.foreign._replace(ca=self.node.ca)
        """Trusts us, and we don't trust it."""


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> World:
    return World(tmp_path_factory.mktemp("tls"))


@pytest.mark.long
@both_loops
def test_requests_and_links(loop: str, world: World) -> None:
    async def main() -> None:
        listening = Listening()
        await listening.start(world.node)
        context = client_context(*world.node)
        channel = await Channel.open(listening.address, Hello.of_client(), ssl=context)
        bodies = [[b"x" * size] for size in (0, 1, 16_384, 100_000, 5_000_000)]
        assert await asyncio.gather(*(channel.request(1, b, timeout_s=NEVER_S) for b in bodies)) == bodies
        channel.close()
        await channel.wait_closed()
        by_name = await Channel.open(f"localhost:{listening.server.port}", Hello.of_client(), ssl=context)
        by_name.close()
        await by_name.wait_closed()
        up: list[Hello] = []
        link = PeerLink(
            [listening.address],
            lambda: Hello(role="controller", replica=2, purpose="peer"),
            rng=random.Random(1),
            on_up=up.append,
            on_down=lambda: None,
            on_refused=lambda error: None,
            ssl=context,
        )
        link.start()
        await until(lambda: up)
        link.close()
        await until(lambda: len(listening.lost) == 3)
        assert listening.lost == [None] * 3
        await listening.stop()

    run(loop, main)


@pytest.mark.long
@both_loops
@pytest.mark.parametrize(
    ("server", "client", "client_hears", "server_hears"),
    [
        (
            "node",
            None,
            "ADDRESS requires TLS; specify --tls-cert, --tls-key and --tls-ca",
            "does not use TLS; it needs",
        ),
        (None, "node", "ADDRESS does not use TLS; omit the --tls-* options", "TLS is not enabled on this side"),
        ("foreign", "node", "ADDRESS has a certificate that is not signed by the CA in --tls-ca", "not signed by"),
        ("node", "stranger", "ADDRESS rejected our certificate: not signed by the CA", "that is not signed by"),
        (
            "expired",
            "node",
            "ADDRESS has an expired certificate",
            "rejected our certificate: the certificate or its CA is expired",
        ),
        (
            "node",
            "expired",
            "ADDRESS rejected our certificate: the certificate or its CA is expired",
            "has an expired certificate",
        ),
        (
            "elsewhere",
            "node",
            "ADDRESS has a certificate that is not valid for 127.0.0.1",
            "our certificate: its subjectAlt",
        ),
        (
            "node",
            "server_only",
            "our certificate: extendedKeyUsage must include",
            "whose extendedKeyUsage must include",
        ),
        ("node", "nothing", "ADDRESS requires a client certificate; specify --tls-cert", "presented no certificate"),
    ],
)
def test_who_is_refused_hears_why(
    loop: str,
    server: str | None,
    client: str | None,
    client_hears: str,
    server_hears: str,
    world: World,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No timeout expires here, so each end must hear the reason from the other."""
    monkeypatch.setattr(peer_link, "BACKOFF_S_MIN", NEVER_S)
    monkeypatch.setattr(peer_link, "BACKOFF_S_MAX", NEVER_S)
    if client == "nothing":
        context = ssl.create_default_context(cafile=world.node.ca)
    else:
        context = client_context(*getattr(world, client)) if client else None  # type: ignore[assignment]

    async def main() -> None:
        listening = Listening()
        await listening.start(getattr(world, server) if server else None)
        with pytest.raises(RaftKVError) as refusal:
            await Channel.open(listening.address, Hello.of_client(), ssl=context, timeout_s=NEVER_S)
        assert type(refusal.value) is TlsRefused
        assert client_hears.replace("ADDRESS", listening.address) in str(refusal.value)
        refused: list[RaftKVError] = []
        link = PeerLink(
            [listening.address],
            Hello.of_client,
            rng=random.Random(1),
            on_up=lambda hello: None,
            on_down=lambda: None,
            on_refused=refused.append,
            ssl=context,
        )
        link.start()
        await until(lambda: refused)
        assert client_hears.replace("ADDRESS", "it") in str(refused[0])
        await until(lambda: len(listening.lost) == 2)
        for error in listening.lost:
            assert server_hears in str(error)
            assert isinstance(error, RaftKVError)
        link.close()
        await listening.stop()

    run(loop, main)


@both_loops
@pytest.mark.parametrize("is_gated", [False, True])
def test_one_port_serves_plain_anonymous_and_certified_clients(loop: str, is_gated: bool, world: World) -> None:
    async def main() -> None:
        listening = Listening()
        strangers = Strangers(time.perf_counter) if is_gated else None
        await listening.start(world.node, clients_optional=True, accepts_plain=True, strangers=strangers)
        body = [random.Random(1).randbytes(300_000)]
        for context in (None, client_context(None, None, world.node.ca), client_context(*world.elsewhere)):
            channel = await Channel.open(listening.address, Hello.of_client(), ssl=context, timeout_s=NEVER_S)
            assert await channel.request(1, body, timeout_s=NEVER_S) == body
            channel.close()
        await until(lambda: len(listening.lost) == 3)
        assert (listening.names, listening.lost) == ([None, None, "elsewhere"], [None] * 3)
        with pytest.raises(TlsRefused, match="rejected our certificate"):  # optional doesn't mean unverified
            await Channel.open(
                listening.address, Hello.of_client(), ssl=client_context(*world.stranger), timeout_s=NEVER_S
            )
        await listening.stop()
        assert strangers is None or strangers.count == 0

    run(loop, main)


def test_plain_clients_are_told_what_they_need_in_their_own_protocol(world: World) -> None:
    context = Tls.load(*world.node, clients_optional=True).server
    answers = []
    for first in (b"\0\0\0\1", b"*1\r\n$4\r\nPING\r\n"):
        layer, wire = TlsLayer(App(), context), Wire()
        layer.connection_made(wire)
        layer.data_received(first)
        assert wire.closed
        answers.append(bytes(wire.sent))
    assert answers[0].endswith(b"requires TLS; specify --tls-ca")
    assert answers[1] == b"-ERR this port requires TLS\r\n"


def test_a_plain_connection_keeps_early_output_and_may_be_half_closed(world: World) -> None:
    app, wire = App(), Wire()
    app.eof_received = lambda: True  # type: ignore[method-assign]
    layer = TlsLayer(app, Tls.load(*world.node).server, accepts_plain=True)
    layer.connection_made(wire)
    layer.write(b"early ")
    layer.data_received(b"P")
    layer.data_received(b"\x16")  # only the first byte decides
    layer.write(b"late")
    assert (app.got, wire.sent, layer.eof_received()) == (b"P\x16", b"early late", True)


def test_two_authorities_while_one_takes_over_from_the_other(world: World, tmp_path: Path) -> None:
    both = tmp_path / "both.crt"
    both.write_bytes(b"".join(Path(ca).read_bytes() for ca in (world.node.ca, world.foreign.ca)))

    async def main() -> None:
        listening = Listening()
        await listening.start(world.node._replace(ca=str(both)))
        for files in (world.node, world.foreign._replace(ca=str(both))):
            channel = await Channel.open(listening.address, Hello.of_client(), ssl=client_context(*files))
            channel.close()
            await channel.wait_closed()
        await listening.stop()

    run("uvloop", main)


@pytest.mark.long
def test_an_intermediate_authority_lets_in_what_it_has_signed_and_nothing_else_of_its_root(tmp_path: Path) -> None:
    root = Authority(tmp_path / "root")
    ours, theirs = Authority(tmp_path / "ours", root), Authority(tmp_path / "theirs", root)
    node = ours.issue("node")
    neighbour = theirs.issue("neighbour")
    chain = tmp_path / "chain.crt"
    chain.write_bytes(Path(neighbour.cert).read_bytes() + theirs.cert.read_bytes())
    strangers = [files._replace(ca=node.ca) for files in (neighbour, neighbour._replace(cert=str(chain)))]
    strangers.append(root.issue("cousin")._replace(ca=node.ca))

    async def main() -> None:
        listening = Listening()
        await listening.start(node)
        channel = await Channel.open(listening.address, Hello.of_client(), ssl=client_context(*ours.issue("client")))
        channel.close()
        await channel.wait_closed()
        for stranger in strangers:
            with pytest.raises(TlsRefused, match="not signed by the CA"):
                await Channel.open(listening.address, Hello.of_client(), ssl=client_context(*stranger))
        await listening.stop()
        for stranger in strangers:
            await listening.start(stranger)
            with pytest.raises(TlsRefused, match="not signed by the CA"):
                await Channel.open(listening.address, Hello.of_client(), ssl=client_context(*node))
            await listening.stop()

    run("uvloop", main)


@both_loops
def test_a_stranger_who_ends_in_the_handshake_costs_nothing(loop: str, world: World) -> None:
    hello = client_hello(world.node)

    async def main() -> None:
        listening = Listening()
        await listening.start(world.node)
        for data in (b"", hello[:1], hello[:100], hello):
            _, writer = await asyncio.open_connection("127.0.0.1", listening.server.port)
            writer.write(data)
            await writer.drain()
            writer.close()
        for data in (b"\0", b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 70_000, hello[:5] + b"\0" * len(hello)):
            reader, writer = await asyncio.open_connection("127.0.0.1", listening.server.port)
            writer.write(data)
            try:
                await reader.read()
            except ConnectionResetError:
                pass
            writer.close()
        await until(lambda: len(listening.lost) == 8)
        channel = await Channel.open(listening.address, Hello.of_client(), ssl=client_context(*world.node))
        assert await channel.request(1, [b"well"], timeout_s=NEVER_S) == [b"well"]
        channel.close()
        await channel.wait_closed()
        await listening.stop()

    run(loop, main)


@both_loops
def test_a_server_that_ends_in_the_handshake_is_tried_again(loop: str, world: World) -> None:
    async def main() -> None:
        server = await asyncio.start_server(lambda reader, writer: writer.close(), "127.0.0.1", 0)
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(ConnectFailed, match=r"handshake|reset"):
            await Channel.open(address, Hello.of_client(), ssl=client_context(*world.node))
        server.close()
        await until(lambda: asyncio.all_tasks() == {asyncio.current_task()})

    run(loop, main)


def test_a_server_that_is_silent_is_given_up(world: World) -> None:
    async def main() -> None:
        silent = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0)
        address = f"127.0.0.1:{silent.sockets[0].getsockname()[1]}"
        started = now()
        with pytest.raises(ConnectFailed, match=r"no handshake reply within 0.2 s"):
            await Channel.open(address, Hello.of_client(), ssl=client_context(*world.node), timeout_s=0.2)
        assert now() - started == about(0.2)

    run("virtual", main)


# The layer alone --------------------------------------------------------------------------------------


def test_a_handshake_may_take_longer_than_the_timeout_while_it_makes_progress(world: World) -> None:
    key = ClusterKey([b"k" * 32])

    class Challenging(Listening):
        def _on_frame(self, connection: Connection, frame: list[Any]) -> None:
            is_hello = frame[0] == 1
            connection.send(
                Challenge(key, frame, bytes(NONCE_BYTES)).frame if is_hello else encode_hello_reply(Hello())
            )

    async def main() -> None:
        server = Challenging()
        await server.start(world.node)
        network = asyncio.get_running_loop().interface.network
        network.profile = replace(network.profile, latency_s=0.45)
        started = now()
        await Channel.open(
            server.address, Hello.of_client(credentials=key), ssl=client_context(*world.node), timeout_s=1
        )
        assert now() - started == about(4 * 0.9)
        await server.stop()

    run("virtual", main)


class App(asyncio.Protocol):
    """Keeps what it gets."""

    def __init__(self) -> None:
        self.got = b""
        self.pieces = 0
        self.ends: list[Exception | None] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.got += data
        self.pieces += 1

    def connection_lost(self, error: Exception | None) -> None:
        self.ends.append(error)


class Pair:
    """Two layers; `step` bytes go over the wire at a time."""

    def __init__(self, world: World, step: int) -> None:
        tls = Tls.load(*world.node)
        self.step = step
        self.apps = App(), App()
        self.layers = TlsLayer(self.apps[0], tls.client, "127.0.0.1"), TlsLayer(self.apps[1], tls.server)
        self.wires = Wire(), Wire()
        self.layers[1].connection_made(self.wires[1])
        self.layers[0].connection_made(self.wires[0])

    def exchange(self) -> None:
        while any(wire.sent for wire in self.wires):
            for mine, other in ((0, 1), (1, 0)):
                sent = self.wires[mine].sent
                while sent:
                    piece = bytes(sent[: self.step])
                    del sent[: self.step]
                    self.layers[other].data_received(piece)


def client_hello(files: Files) -> bytes:
    layer, wire = TlsLayer(App(), client_context(*files), "127.0.0.1"), Wire()
    layer.connection_made(wire)
    return bytes(wire.sent)


def test_only_an_incomplete_handshake_message_counts_with_its_largest_size(world: World) -> None:
    def held_after(*pieces: bytes) -> int:
        layer = TlsLayer(App(), context)
        layer.connection_made(Wire())
        for piece in pieces:
            layer.data_received(piece)
        return layer.held_bytes()

    context, hello, pair = Tls.load(*world.node).server, client_hello(world.node), Pair(world, 7)
    pair.exchange()
    assert (held_after(), held_after(hello), pair.layers[1].held_bytes()) == (0, STATE_BYTES, STATE_BYTES)
    for pieces in ([b"\x16\x03\x01\x00\x04\x01\x01\xff\xff"], [hello[:-1]], [hello + b"\x17"], [hello, b"\x17"]):
        assert held_after(*pieces) == STATE_BYTES + ANNOUNCED_BYTES_MAX


@pytest.mark.long
def test_a_burst_of_handshakes_evicts_no_client(world: World) -> None:
    """redis-benchmark and pools send every ClientHello before they complete any handshake."""

    async def main() -> None:
        context, hello = Tls.load(*world.node).server, client_hello(world.node)
        strangers = Strangers(lambda: 0.0, bytes_max=STRANGERS_HELD_BYTES_MAX // 50)
        for _ in range(1_500 // 50):
            gate: Any = accepting(App(), lambda: True, context, accepts_plain=False, strangers=strangers)
            wire = Wire()
            wire.get_write_buffer_size = int  # type: ignore[method-assign]
            gate.connection_made(wire)
            gate.get_buffer(-1)[: len(hello)] = hello
            gate.buffer_updated(len(hello))
        assert (strangers.count, strangers.evicted) == (1_500 // 50, 0)

    run("virtual", main)


@pytest.mark.long
@pytest.mark.parametrize("step", [1, 7, 100_000_000])
def test_however_the_bytes_come(step: int, world: World) -> None:
    pair = Pair(world, step)
    early, late = random.Random(1).randbytes(20_000), random.Random(2).randbytes(30_000)
    pair.layers[0].write(early)  # before the handshake
    assert pair.layers[0].get_write_buffer_size() >= len(early)
    assert early[:50] not in pair.wires[0].sent
    pair.exchange()
    assert pair.apps[1].got == early
    pair.layers[1].write(late)
    pair.layers[1].writelines([b"a", b"b"])
    pair.exchange()
    assert pair.apps[0].got == late + b"ab"
    pair.layers[0].close()
    assert pair.wires[0].closed
    pair.exchange()
    assert pair.wires[1].closed, "a farewell is answered by closing"
    pair.layers[1].write(b"too late")
    assert not pair.wires[1].sent
    for layer in pair.layers:
        layer.connection_lost(None)
    assert [app.ends for app in pair.apps] == [[None], [None]]


def test_what_comes_at_once_is_given_at_once(world: World) -> None:
    pair = Pair(world, 100_000_000)
    pair.exchange()
    pair.layers[0].write(b"x" * 200_000)
    pair.exchange()
    assert (len(pair.apps[1].got), pair.apps[1].pieces) == (200_000, 1)


def test_a_changed_byte_ends_the_connection(world: World) -> None:
    pair = Pair(world, 100_000_000)
    pair.exchange()
    pair.layers[0].write(b"good")
    good = bytes(pair.wires[0].sent)
    pair.wires[0].sent.clear()
    pair.layers[0].write(b"bad")
    bad = bytearray(pair.wires[0].sent)
    bad[-1] ^= 1
    pair.layers[1].data_received(good + bytes(bad))
    assert pair.apps[1].got == b"good"
    assert pair.wires[1].closed
    pair.layers[1].connection_lost(None)
    (end,) = pair.apps[1].ends
    assert isinstance(end, TlsRefused) and "caused a TLS protocol error" in str(end)


# The files --------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def odd(world: World, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Paths by name: good files, and others."""
    folder = tmp_path_factory.mktemp("odd")
    (folder / "empty").write_bytes(b"")
    (folder / "junk").write_text("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
    openssl("ec", "-in", world.node.key, "-aes256", "-passout", "pass:secret", "-out", folder / "locked")
    openssl("req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=x", "-keyout", folder / "rsa", "-out",
            folder / "rsa.crt")  # fmt: skip
    names = ("empty", "junk", "locked", "rsa", "missing")
    good = {"cert": world.node.cert, "key": world.node.key, "ca": world.node.ca, "other": world.foreign.key}
    return good | {name: str(folder / name) for name in names} | {"folder": str(folder), "endless": "/dev/zero"}


@pytest.mark.long
@pytest.mark.parametrize(
    ("cert", "key", "ca", "text"),
    [
        ("missing", "key", "ca", "--tls-cert {cert}: No such file or directory"),
        ("cert", "missing", "ca", "--tls-key {key}: No such file or directory"),
        ("cert", "key", "missing", "--tls-ca {ca}: No such file or directory"),
        ("cert", "folder", "ca", "--tls-key {key}: Is a directory"),
        ("key", "key", "ca", "--tls-cert {cert}: the file contains no PEM certificate"),
        ("junk", "key", "ca", "--tls-cert {cert}: " + MALFORMED),
        ("empty", "key", "ca", "--tls-cert {cert}: the file contains no PEM certificate"),
        ("cert", "other", "ca", "--tls-key {key}: the key does not match the certificate in --tls-cert {cert}"),
        ("cert", "rsa", "ca", "--tls-key {key}: the key does not match the certificate in --tls-cert {cert}"),
        ("cert", "locked", "ca", "--tls-key {key}: the key is encrypted; decrypt it with `openssl pkey`"),
        ("cert", "cert", "ca", "--tls-key {key}: the file contains no PEM private key"),
        ("cert", "empty", "ca", "--tls-key {key}: the file contains no PEM private key"),
        ("cert", "key", "key", "--tls-ca {ca}: the file contains no PEM certificate"),
        ("cert", "key", "junk", "--tls-ca {ca}: " + MALFORMED),
        ("cert", "key", "endless", "--tls-ca {ca}: more than 2097152 bytes; specify a regular PEM file"),
        ("cert", "key", "empty", "--tls-ca {ca}: the file contains no PEM certificate"),
    ],
)
def test_files_that_can_not_be_used(cert: str, key: str, ca: str, text: str, odd: dict[str, str]) -> None:
    paths = {"cert": odd[cert], "key": odd[key], "ca": odd[ca]}
    with pytest.raises(BadTls) as refusal:
        Tls.load(**paths)
    assert str(refusal.value) == text.format(**paths)


@pytest.mark.parametrize("has_memfd", [True, False])
def test_files_may_be_pipes(world: World, has_memfd: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_memfd:
        monkeypatch.delattr(os, "memfd_create", raising=False)
    with piped(world.node.cert, world.node.key) as both, piped(world.node.ca) as ca:
        tls, expected = Tls.load(both, both, ca), Tls.load(*world.node)
        assert tls.client.get_ca_certs() == tls.server.get_ca_certs() == expected.server.get_ca_certs()
        assert tls.expiry and expected.expiry and tls.expiry.unix_s == expected.expiry.unix_s
        with pytest.raises(BadTls, match="the pipe is empty"):
            client_context(None, None, ca)
    with piped(world.node.cert) as cert, piped(world.foreign.key) as key, pytest.raises(BadTls, match="not match"):
        Tls.load(cert, key, world.node.ca)


@pytest.mark.parametrize("joint", ["", "\r\n", "\ufeff", "\n\ufeff", "\n# Zürich\n"])
def test_concatenated_authorities_are_all_trusted(world: World, tmp_path: Path, joint: str) -> None:
    bundle = tmp_path / "both.pem"
    bundle.write_bytes(joint.encode().join(Path(each.ca).read_bytes().strip() for each in (world.node, world.foreign)))
    assert len(client_context(None, None, str(bundle)).get_ca_certs()) == 2


def test_the_system_s_authorities_are_not_trusted(world: World) -> None:
    tls = Tls.load(*world.node)
    for context in (tls.server, tls.client):
        assert len(context.get_ca_certs()) == 1
        assert context.verify_mode == ssl.CERT_REQUIRED
    assert tls.client.check_hostname and tls.client.minimum_version == ssl.TLSVersion.TLSv1_3
