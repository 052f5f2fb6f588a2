"""A pipelined connection to one Redis server. It never reconnects midway, because a restart invalidates cursors."""

from __future__ import annotations

import asyncio
import os
import re
import ssl
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, unquote, urlsplit

from hiredis import pack_command
from redis import exceptions
from redis.asyncio import Connection, SSLConnection

from raftkv.cli.files.records import Unavailable, Unreadable, Unsupported
from raftkv.protocol.addresses import format_address
from raftkv.protocol.security.pem_files import BadTls, read_pem
from raftkv.protocol.security.tls_policy import load_certificate, new_foreign_client_context
from raftkv.protocol.tls import UNKNOWN_CA, WRONG_HOST

Command = tuple[Any, ...]

TLS_PARAMETERS = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_check_hostname")
"""The URL parameters of `rediss://`, with the names that redis-py gives them."""
PERMISSIONS = "~* +@read +select +info +cluster|slots +cluster|nodes"
CHANGING = "stop all writers, and any resharding"


class MayFail(tuple[Any, ...]):
    """A command that a server may lack, or that a provider may have disabled."""


class MayBeUnknown(tuple[Any, ...]):
    """A command for a feature that older servers lack. Any other error is a failure."""


class Url(NamedTuple):
    """`database` is None for all databases, and `tls` is None without TLS."""

    host: str
    port: int
    database: int | None
    user: str | None
    password: str | None
    tls: ssl.SSLContext | None
    names_ca: bool


def parse_url(text: str) -> Url:
    """Raise Unreadable for what redis-py's own parser would ignore, such as a mistyped database."""
    try:
        parts = urlsplit(text)
        host, port = parts.hostname, 6379 if parts.port is None else parts.port
        if not host or parts.fragment or "@" in parts.query or not re.fullmatch(r"(/[0-9]{0,9})?/?", parts.path):
            raise ValueError
        host.encode("idna"), text.encode()
    except ValueError:
        raise Unreadable(
            "expected redis://[USER:PASSWORD@]HOST[:PORT][/DB]; percent-encode the password, or set REDISCLI_AUTH"
        ) from None
    is_tls = parts.scheme.endswith(("rediss", "valkeys"))
    parameters = dict(parse_qsl(parts.query, keep_blank_values=True))
    if not parameters.keys() <= set(TLS_PARAMETERS if is_tls else ()):
        raise Unreadable(f"only rediss:// takes parameters, and only these: {', '.join(TLS_PARAMETERS)}")
    tls, names_ca = _tls_context(parameters) if is_tls else None, "ssl_ca_certs" in parameters
    user, password = unquote(parts.username or ""), unquote(parts.password or "") or os.environ.get("REDISCLI_AUTH")
    if parts.password is None and not password:  # as in redis-cli, a single word is the password
        user, password = "", user
    database = parts.path.strip("/")
    return Url(host, port, int(database) if database else None, user or None, password or None, tls, names_ca)


def _tls_context(parameters: dict[str, str]) -> ssl.SSLContext:
    """As in redis-py, the system's CAs are trusted too, and the certificate's file may have the key."""
    ca, cert, key, check = map(parameters.get, TLS_PARAMETERS)
    if check is not None and check.lower() not in ("true", "false"):
        raise Unreadable("ssl_check_hostname must be true or false")
    if cert is None and key is not None:
        raise Unreadable("ssl_keyfile needs ssl_certfile")
    try:
        context = new_foreign_client_context(ssl.SSLContext, ca, "ssl_ca_certs")
        if cert is not None:
            chain = read_pem(cert, "ssl_certfile")
            load_certificate(context, chain, read_pem(key or chain, "ssl_keyfile"), ("ssl_certfile", "ssl_keyfile"))
    except BadTls as error:
        raise Unreadable(str(error)) from None
    context.load_default_certs()
    context.check_hostname = check is None or check.lower() == "true"
    return context


class Server:
    """Connects at the first request, and again after `close`. `unknown` has the commands that it turned out to lack."""

    def __init__(self, url: Url, timeout_s: float) -> None:
        self.address = format_address(url.host, url.port)
        self.unknown: set[bytes] = set()
        self._timeout_s = timeout_s
        self._is_tls = url.tls is not None
        self._names_ca = url.names_ca
        self._connection = (SSLConnection if self._is_tls else Connection)(
            host=url.host,
            port=url.port,
            username=url.user,
            password=url.password,
            protocol=2,
            socket_timeout=None,  # `ask` has one timer for a whole pipeline, which is much cheaper
            socket_connect_timeout=None,
            encoding_errors="surrogateescape",
        )
        if isinstance(self._connection, SSLConnection):
            self._connection.ssl_context.context = url.tls

    async def close(self) -> None:
        await self._connection.disconnect(nowait=True)

    async def ask(self, commands: Sequence[Command]) -> list[Any]:
        """Return the replies; None for a key that has vanished, and for a command that may fail and does."""
        replies: list[Any] = []
        read = self._connection.read_response
        try:
            async with asyncio.timeout(self._timeout_s):
                if commands:
                    await self._connection.send_packed_command(b"".join(map(pack_command, commands)))
                for command in commands:
                    try:
                        replies.append(await read())
                    except exceptions.ResponseError as error:
                        if type(command) is MayBeUnknown and "unknown command" in str(error).lower():
                            self.unknown.add(command[0])
                        elif type(command) is not MayFail and "no such key" not in str(error):
                            raise
                        replies.append(None)
        except TimeoutError:
            advice = "check the address, or raise --timeout" + ("" if self._is_tls else "; for TLS, use rediss://")
            raise Unavailable(f"{self.address} didn't answer within {self._timeout_s:g} s: {advice}") from None
        except (exceptions.RedisError, OSError) as error:
            raise self._failure(error) from None
        return replies

    async def info(self) -> dict[str, str]:
        texts = await self.ask([(b"INFO",), MayFail((b"INFO", b"commandstats"))])
        lines = b"\n".join(text for text in texts if type(text) is bytes).decode(errors="replace").splitlines()
        return {name: value for name, _, value in (line.partition(":") for line in lines)}

    def _failure(self, error: Exception) -> Unreadable:
        text = f"{self.address}: {str(error).rstrip('.?')}"
        if isinstance(error, exceptions.AuthenticationError):
            state = "is set" if os.environ.get("REDISCLI_AUTH") else "is not set"
            return Unsupported(f"{text}; the password comes from the URL, or else from REDISCLI_AUTH, which {state}")
        if isinstance(error, exceptions.NoPermissionError):
            return Unsupported(f"{text}; the Redis user needs {PERMISSIONS}")
        if isinstance(error, exceptions.AskError | exceptions.TryAgainError) or "WRONGTYPE" in text:
            return Unsupported(f"a key on {self.address} has changed or moved while it was read: {CHANGING}")
        if isinstance(error, exceptions.ResponseError):
            return Unsupported(text)
        if isinstance(cause := error.__context__, ssl.SSLCertVerificationError):
            return Unsupported(f"{self.address}: {cause.verify_message.rstrip('.')}; {self._advice(cause.verify_code)}")
        if not self._connection.is_connected and "connecting to" not in text:
            text += "; check whether it needs " + ("a client certificate" if self._is_tls else "TLS (rediss://)")
        return Unavailable(text)

    def _advice(self, verify_code: int) -> str:
        if verify_code in WRONG_HOST:
            return "use a name that its certificate has, or add ssl_check_hostname=false to the URL"
        if verify_code not in UNKNOWN_CA:
            return "replace the server's certificate, or check this machine's clock"
        if self._names_ca:
            return "its certificate is not signed by the authority in ssl_ca_certs"
        return "name the server's authority as in rediss://HOST:PORT?ssl_ca_certs=FILE"
