"""Listens for HTTP or HTTPS until a signal arrives, and then finishes the requests in progress."""

from __future__ import annotations

import asyncio
import logging
import signal
import ssl
from collections.abc import Collection
from contextlib import suppress
from email.utils import formatdate
from typing import NamedTuple, cast

from uvicorn import Config
from uvicorn.server import ServerState

from raftkv.http.app import Gateway
from raftkv.http.connection import Connection
from raftkv.http.logins import Cluster, Logins
from raftkv.http.problems import log
from raftkv.protocol.addresses import format_address, listening_hosts
from raftkv.protocol.limits import CLOSE_TIMEOUT_S
from raftkv.protocol.security.pem_files import PemFile, read_pem
from raftkv.protocol.security.reloading import Reloader
from raftkv.protocol.security.tls_policy import load_certificate
from raftkv.protocol.transport import descriptors

HEADERS = [
    (b"cache-control", b"no-store"),  # a cache would serve stale reads
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"same-origin"),
]
HANDSHAKE_S_MAX = 20.0
SHUTDOWN_SLACK_S = 5.0


class Certificate(NamedTuple):
    """One version of the files that HTTPS uses. It trusts no CA, because callers present no certificates."""

    cert: PemFile
    key: PemFile
    context: ssl.SSLContext
    trusted: tuple[bytes, ...] = ()
    retained: tuple[bytes, ...] = ()

    @classmethod
    def load(cls, cert_source: str | PemFile, key_source: str | PemFile) -> Certificate:
        """Raise BadTls."""
        cert = read_pem(cert_source, "--https-cert")
        key = cert if key_source == cert_source else read_pem(key_source, "--https-key")
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_certificate(context, cert, key, "--https")
        return cls(cert, key, context)

    def reload(self, *, retains: bool) -> Certificate:
        loaded = self.load(self.cert.origin or self.cert, self.key.origin or self.key)
        return self if (loaded.cert.data, loaded.key.data) == (self.cert.data, self.key.data) else loaded

    def following_context(self) -> ssl.SSLContext:
        """Return a context whose handshakes use the current version of the files."""
        paths = [each.origin for each in (self.cert, self.key) if each.origin is not None]
        reloader = Reloader(self, paths, "the HTTPS certificate", "")
        reloader.log = log.log
        if paths:
            self.context.sni_callback = lambda peer, name, _: setattr(peer, "context", reloader.refresh().context)
        return self.context


async def serve(cluster: Cluster, host: str, port: int, hosts: Collection[str], tls: ssl.SSLContext | None) -> None:
    """Raise OSError if the address can't be used. A second signal ends the wait for requests in progress."""
    loop, signals, logins, state = asyncio.get_running_loop(), asyncio.Queue[None](), Logins(cluster), ServerState()
    connections = cast(set[Connection], state.connections)
    app = Gateway(logins, [host, *hosts]).app
    config = Config(app, interface="asgi3", ws="none", lifespan="off", proxy_headers=False, log_config=None)
    logging.getLogger("uvicorn.error").setLevel(logging.CRITICAL)  # it would report each client's mistakes
    descriptors.raise_limit()
    listener = await loop.create_server(
        lambda: Connection(config, state, {}, loop),
        listening_hosts(host),
        port,
        backlog=descriptors.backlog(),
        ssl=tls,
        ssl_handshake_timeout=HANDSHAKE_S_MAX if tls else None,
    )
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, signals.put_nowait, None)
    url = f"{'https' if tls else 'http'}://{format_address(host, port)}"
    log.info("serving %s for the cluster at %s", url, ",".join(cluster.controllers))
    while True:
        state.default_headers = [(b"date", formatdate(usegmt=True).encode()), *HEADERS]
        Connection.tick(connections)
        with suppress(TimeoutError):
            await asyncio.wait_for(signals.get(), 1)
            break
    log.info("stopping")
    listener.close()
    deadline_s = loop.time() + cluster.timeout_s + SHUTDOWN_SLACK_S
    while (connections or state.tasks) and signals.empty() and loop.time() < deadline_s:
        if not state.tasks:  # an idle client never answers the end of TLS
            deadline_s = min(deadline_s, loop.time() + CLOSE_TIMEOUT_S)
        for connection in list(connections):
            connection.shutdown()
        await asyncio.sleep(0.05)
    for connection in list(connections):
        connection.abort()
    await logins.close()
