"""`raftkv.connect` and `raftkv.connect_async`: create a client from addresses, a URL or the environment."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import parse_qsl

from raftkv.client.kv import RaftKV
from raftkv.client.settings import (
    TIMEOUT_S_DEFAULT,
    BadSettings,
    client_settings,
    local_controllers,
    parse_controllers,
    parse_seconds,
)
from raftkv.client.sync import SyncRaftKV
from raftkv.protocol.errors import BadRequest

if TYPE_CHECKING:
    import ssl

TLS_KEYS = ("tls_cert", "tls_key", "tls_ca")
URL_KEYS = ("timeout", "reads", *TLS_KEYS)


def connect(
    target: str | Sequence[str] | None = None,
    *,
    timeout_s: float | None = None,
    ssl: ssl.SSLContext | None = None,
    reads: Literal["leader", "follower"] | None = None,
) -> SyncRaftKV:
    """Return a blocking client. It connects on its first request.

    `target` specifies one or more controllers: ["h1:7000", "h2:7000"], "h1:7000,h2:7000", or a URL such as
    "raftkv://h1:7000,h2:7000?timeout=5". A URL may set timeout, reads, tls_cert, tls_key and tls_ca.

    Without a target, the client locates the cluster as `raftkv-kv` does: from RAFTKV_CONTROLLERS, the settings file, or
    `raftkv local up`. The timeout and TLS files in the environment and the settings file apply only in this case.

    The other arguments are passed to `SyncRaftKV`, and take precedence. Raise BadRequest or BadTls.
    """
    return SyncRaftKV(**_arguments(target, timeout_s, ssl, reads))


def connect_async(
    target: str | Sequence[str] | None = None,
    *,
    timeout_s: float | None = None,
    ssl: ssl.SSLContext | None = None,
    reads: Literal["leader", "follower"] | None = None,
) -> RaftKV:
    """Like `connect`, but return an asyncio client. Await it, or use `async with raftkv.connect_async() as kv:`."""
    return RaftKV(**_arguments(target, timeout_s, ssl, reads))


def _arguments(
    target: str | Sequence[str] | None, timeout_s: float | None, ssl: ssl.SSLContext | None, reads: str | None
) -> dict[str, Any]:
    try:
        settings = _settings(target)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if ssl is None and any(key in settings for key in TLS_KEYS):
        from raftkv.protocol.tls import client_context

        if missing := [key for key in TLS_KEYS if key not in settings]:
            raise BadRequest(
                f"{' and '.join(missing)} missing: tls_cert, tls_key and tls_ca must be specified together"
            )
        ssl = client_context(*(settings[key] for key in TLS_KEYS))
    return {
        "controllers": settings["controllers"],
        "timeout_s": settings.get("timeout", TIMEOUT_S_DEFAULT) if timeout_s is None else timeout_s,
        "ssl": ssl,
        "reads": settings.get("reads", "leader") if reads is None else reads,
    }


def _settings(target: str | Sequence[str] | None) -> dict[str, Any]:
    if isinstance(target, str):
        return _parse_url(target.strip()) if "://" in target else {"controllers": parse_controllers(target)}
    if target is not None:
        if not isinstance(target, Collection) or not all(isinstance(address, str) for address in target):
            raise TypeError('the target must be "HOST:PORT,…", a list of "HOST:PORT", or a raftkv:// URL')
        return {"controllers": target}
    settings = client_settings({**os.environ, "RAFTKV_OUTPUT": ""})  # only the command line has output
    if not settings.setdefault("controllers", local_controllers()):
        raise BadSettings(
            'no controllers: call connect("HOST:PORT,…"), set RAFTKV_CONTROLLERS, or start a cluster on this machine '
            "with `raftkv local up`"
        )
    return settings


def _parse_url(url: str) -> dict[str, Any]:
    """Return the settings in a URL. Errors don't quote it, because it may contain a password."""
    scheme, _, rest = url.partition("://")
    hosts, _, query = rest.partition("?")
    if scheme.lower() != "raftkv" or "@" in hosts or "/" in hosts.removesuffix("/"):
        raise BadSettings("a URL must have the form raftkv://HOST:PORT,HOST:PORT?timeout=5, without user or path")
    settings: dict[str, Any] = {"controllers": parse_controllers(hosts.removesuffix("/"))}
    for key, text in parse_qsl(query, keep_blank_values=True):
        if key not in URL_KEYS:
            raise BadSettings(f"unknown URL parameter {key!r}; valid parameters are {', '.join(URL_KEYS)}")
        settings[key] = parse_seconds(text) if key == "timeout" else text
    return settings
