"""Listens for HTTP or HTTPS until a signal arrives, and then finishes the requests in progress."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Collection
from contextlib import suppress
from email.utils import formatdate
from typing import cast

from uvicorn import Config
from uvicorn.server import ServerState

from raftkv.http.app import Gateway
from raftkv.http.cluster import Cluster
from raftkv.http.connection import Connection
from raftkv.http.logins import Logins
from raftkv.http.problems import log
from raftkv.protocol.addresses import format_address, is_any_host, is_loopback, listening_hosts, split_address
from raftkv.protocol.limits import CLOSE_TIMEOUT_S
from raftkv.protocol.security.expiry_watch import warn_of_expiry
from raftkv.protocol.security.https import Https
from raftkv.protocol.transport import descriptors
from raftkv.protocol.transport.lookup import look_up

HEADERS = [
    (b"cache-control", b"no-store, no-transform"),  # a cache would serve stale reads, and compression delays events
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"same-origin"),
]
HANDSHAKE_S_MAX = 20.0
SHUTDOWN_SLACK_S = 5.0
LOOKUP_S_MAX = 2.0


class Unsafe(Exception):
    """The gateway doesn't start, because it would expose secrets or data."""


async def serve(
    cluster: Cluster, host: str, port: int, hosts: Collection[str], tls: Https | None, idle_s_max: float
) -> None:
    """Raise Unsafe, or OSError if the address can't be used. A second signal ends the wait for requests in progress."""
    config: Config  # it depends on the bound addresses
    loop, signals, state = asyncio.get_running_loop(), asyncio.Queue[None](), ServerState()
    url = f"{'https' if tls else 'http'}://{format_address(host, port)}"
    connections = cast(set[Connection], state.connections)
    logging.getLogger("uvicorn.error").setLevel(logging.CRITICAL)  # it would report each client's mistakes
    descriptors.raise_limit()
    listener = await loop.create_server(
        lambda: Connection(config, state, {}, loop),
        listening_hosts(host),
        port,
        backlog=descriptors.backlog(),
        ssl=tls.context if tls else None,
        ssl_handshake_timeout=HANDSHAKE_S_MAX if tls else None,
        start_serving=False,
    )
    needs_auth = not cluster.insecure and not all(is_loopback(each.getsockname()[0]) for each in listener.sockets)
    try:
        await _check_encryption(cluster, url, needs_auth=needs_auth, has_https=tls is not None)
    except Unsafe:
        listener.close()
        raise
    logins = Logins(cluster, needs_auth=needs_auth)
    app = Gateway(logins, [host, *hosts], tls).app
    config = Config(app, interface="asgi3", ws="none", lifespan="off", proxy_headers=False, log_config=None)
    await listener.start_serving()
    tasks = [loop.create_task(logins.follower.run())]
    if tls is not None:
        tls.reloader.log = log.log
        tasks.append(loop.create_task(warn_of_expiry(url, tls)))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, signals.put_nowait, None)
    log.info("serving %s for the cluster at %s", url, ",".join(cluster.controllers))
    while True:
        state.default_headers = [(b"date", formatdate(usegmt=True).encode()), *HEADERS]
        Connection.tick(connections, idle_s_max)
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
    for task in tasks:
        task.cancel()
    await logins.close()


async def _check_encryption(cluster: Cluster, url: str, *, needs_auth: bool, has_https: bool) -> None:
    """Raise Unsafe if every caller would have to send a secret over the network without TLS."""
    if needs_auth and not has_https:
        raise Unsafe(
            f"{url} is beyond loopback, so it needs HTTPS; add --https-cert and --https-key, listen on 127.0.0.1, "
            "or accept unencrypted secrets and anonymous callers with --insecure"
        )
    if cluster.ssl is None and not cluster.insecure and await _are_remote(cluster.controllers):
        problem = (
            "callers can't log in, because their secrets would go to the controllers beyond loopback without TLS; "
            "add --tls-ca, or accept that with --insecure"
        )
        if needs_auth:
            raise Unsafe(problem)
        log.warning("%s", problem)


async def _are_remote(addresses: Collection[str]) -> bool:
    """Whether one is known to be beyond loopback. A name may not resolve yet; the SDK checks each connection anyway."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LOOKUP_S_MAX):
            for address in addresses:
                with suppress(OSError, ValueError):
                    found = await look_up(split_address(address)[0])
                    if not any(is_loopback(each) or is_any_host(each) for each in found):
                        return True
    return False
