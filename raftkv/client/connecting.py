"""`raftkv.connect` and `raftkv.connect_async`: create a client from addresses, a URL or the environment."""

from __future__ import annotations

import os
from collections import ChainMap
from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal
from urllib.parse import parse_qsl, unquote
from weakref import WeakSet

from raftkv.client.access import Access, rotatable, secure_local_dir
from raftkv.client.blocking.clients import SyncRaftKV
from raftkv.client.kv import RaftKV
from raftkv.client.settings import (
    FILE_KEYS,
    TIMEOUT_S_DEFAULT,
    TLS_KEYS,
    BadSettings,
    access_variables,
    client_settings,
    local_controllers,
    parse_controllers,
    parse_seconds,
    parse_switch,
)
from raftkv.protocol.errors import BadRequest

if TYPE_CHECKING:
    import ssl

    from raftkv.client.rpc.cluster import Cluster
    from raftkv.protocol.credentials import ClusterKey

URL_KEYS = ("timeout", "reads", *FILE_KEYS, "insecure")
BAD_URL = (
    "a URL must have the form raftkv://[USER:SECRET@]HOST:PORT,HOST:PORT?timeout=5, with at least one HOST:PORT and no "
    "path; percent-encode special characters in USER and SECRET as UTF-8"
)

untargeted: WeakSet[Cluster] = WeakSet()
"""The clients that found their cluster in the environment. The pytest fixture suspends them."""


def connect(
    target: str | Sequence[str] | None = None,
    *,
    timeout_s: float | timedelta | None = None,
    ssl: ssl.SSLContext | None = None,
    reads: Literal["leader", "follower"] | None = None,
    user: str | None = None,
    password: str | None = None,
    cluster_key: ClusterKey | str | os.PathLike[str] | None = None,
    insecure: bool | None = None,
    trace_keys: bool = False,
) -> SyncRaftKV:
    """Return a blocking client. It connects on its first request.

    `target` specifies one or more controllers: ["h1:7000", "h2:7000"], "h1:7000,h2:7000", or a URL such as
    "raftkv://user:secret@h1:7000,h2:7000?timeout=5". A URL may set timeout, reads, tls_cert, tls_key, tls_ca,
    password_file, cluster_key and insecure.

    Without a target, the client locates the cluster as `raftkv-kv` does: from RAFTKV_CONTEXT, RAFTKV_CONTROLLERS, the
    settings file, or `raftkv local up`. The timeout, TLS files and credentials in the environment and the settings file
    apply only in this case, and the file's credentials only to the file's controllers. RAFTKV_INSECURE always applies.
    On a secure local cluster, so do credentials in the environment, and the default user is `admin`. An empty target,
    or an empty variable that would select the cluster, is an error.

    The other arguments are passed to `SyncRaftKV`, and take precedence. Raise BadRequest or BadTls.
    """
    arguments = _arguments(
        target, timeout_s, ssl, reads, user=user, password=password, cluster_key=cluster_key, insecure=insecure
    )
    withheld = arguments.pop("withheld")
    client = SyncRaftKV(**arguments, trace_keys=trace_keys)
    if target is None:
        untargeted.add(client._kv._cluster)
        client._kv._cluster.pool.withheld = withheld
    return client


def connect_async(
    target: str | Sequence[str] | None = None,
    *,
    timeout_s: float | timedelta | None = None,
    ssl: ssl.SSLContext | None = None,
    reads: Literal["leader", "follower"] | None = None,
    user: str | None = None,
    password: str | None = None,
    cluster_key: ClusterKey | str | os.PathLike[str] | None = None,
    insecure: bool | None = None,
    trace_keys: bool = False,
) -> RaftKV:
    """Like `connect`, but return an asyncio client. Await it, or use `async with raftkv.connect_async() as kv:`."""
    arguments = _arguments(
        target, timeout_s, ssl, reads, user=user, password=password, cluster_key=cluster_key, insecure=insecure
    )
    withheld = arguments.pop("withheld")
    client = RaftKV(**arguments, trace_keys=trace_keys)
    if target is None:
        untargeted.add(client._cluster)
        client._cluster.pool.withheld = withheld
    return client


def _arguments(
    target: str | Sequence[str] | None,
    timeout_s: float | timedelta | None,
    ssl: ssl.SSLContext | None,
    reads: str | None,
    **credentials: Any,
) -> dict[str, Any]:
    """Return a client's arguments, with `Access.withheld` among them."""
    try:
        given, ambient = ({}, _ambient()) if target is None else (_parse_target(target), [])
        settings = ChainMap(given, *ambient)
        controllers = settings["controllers"]
        if target is not None and secure_local_dir(controllers):  # or a program meant to run as a user would be admin
            ambient = [{key: text for key, text in access_variables(os.environ).items() if key not in TLS_KEYS}]
        access = Access(controllers, [credentials, given], ambient)
        access.read_password()
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if ssl is None and access.lacks_password:
        raise BadRequest(
            access.explained(
                "the user has no password; specify password= or a client certificate, or set RAFTKV_PASSWORD and call "
                "connect() without a target"
            )
        )
    if ssl is None and any(access.tls):
        from raftkv.protocol.tls import client_context

        missing = [key for key, path in zip(TLS_KEYS, access.tls, strict=True) if not path]
        if missing and any(access.tls[:2]):
            raise BadRequest(f"{' and '.join(missing)} missing: specify tls_cert, tls_key and tls_ca, or only tls_ca")
        ssl = client_context(*access.tls)
    return {
        "controllers": controllers,
        "timeout_s": settings.get("timeout", TIMEOUT_S_DEFAULT) if timeout_s is None else timeout_s,
        "ssl": ssl,
        "reads": settings.get("reads", "leader") if reads is None else reads,
        "user": access.user,
        "password": rotatable(access.password, access.password_file),
        "cluster_key": access.cluster_key,
        "insecure": access.insecure,
        "withheld": access.withheld,
    }


def _ambient() -> list[dict[str, Any]]:
    """Return the settings of the environment, and those of the file, which default to the local cluster."""
    variables, file = client_settings({**os.environ, "RAFTKV_OUTPUT": ""})  # only the command line has output
    if "controllers" not in variables and not file.setdefault("controllers", local_controllers()):
        raise BadSettings(
            'no controllers: call connect("HOST:PORT,…"), set RAFTKV_CONTROLLERS, or start a cluster on this machine '
            "with `raftkv local up`"
        )
    return [variables, file]


def _parse_target(target: str | Sequence[str]) -> dict[str, Any]:
    if isinstance(target, str):
        return _parse_url(target.strip()) if "://" in target else {"controllers": parse_controllers(target)}
    if not isinstance(target, Collection) or not all(isinstance(address, str) for address in target):
        raise TypeError('the target must be "HOST:PORT,…", a list of "HOST:PORT", or a raftkv:// URL')
    return {"controllers": target}


def _parse_url(url: str) -> dict[str, Any]:
    """Return the settings in a URL. Errors don't quote it, because it may contain a password."""
    scheme, _, rest = url.partition("://")
    authority, _, query = rest.partition("?")
    login, _, hosts = authority.removesuffix("/").rpartition("@")
    user, colon, password = login.partition(":")
    if scheme.lower() != "raftkv" or "/" in hosts:
        raise BadSettings(BAD_URL)
    try:
        settings: dict[str, Any] = {"controllers": parse_controllers(hosts)}
        if user:
            settings["user"] = unquote(user, errors="strict")
        if colon:
            settings["password"] = unquote(password, errors="strict")
    except ValueError:
        raise BadSettings(BAD_URL) from None
    for key, text in parse_qsl(query, keep_blank_values=True):
        if key not in URL_KEYS:
            named = f" {key!r}" if text and "@" not in query else ""  # otherwise it may be part of a password
            raise BadSettings(f"unknown URL parameter{named}; valid parameters are {', '.join(URL_KEYS)}")
        if not text and key in FILE_KEYS:
            raise BadSettings(f"the URL parameter {key} is empty; specify a file")
        settings[key] = parse_seconds(text) if key == "timeout" else parse_switch(text) if key == "insecure" else text
    return settings
