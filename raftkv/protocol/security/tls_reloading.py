"""Builds the TLS contexts from their files, and builds new ones when the files change.

A context can't forget a CA, so it is never changed. The first one is what programs pass around. Its `reloader` has the
latest, which `transport/tls_layer.py` and `client/rpc/direct.py` use in its place.
"""

from __future__ import annotations

import _socket
import os
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from raftkv.protocol.security.certificates import Expiry, certificates_in, expiry_of
from raftkv.protocol.security.pem_files import BadTls, PemFile, read_tls_files
from raftkv.protocol.security.reloading import Reloader
from raftkv.protocol.security.tls_policy import new_client_context, new_server_context, reason_text


class Files(NamedTuple):
    cert: PemFile | None
    key: PemFile | None
    ca: PemFile


class Contexts:
    """The contexts of one version of the files. They also trust the `retained` CAs. Raise BadTls.

    `clients_optional` is None for a client, which has no `server`.
    """

    def __init__(self, files: Files, clients_optional: bool | None, retained: frozenset[bytes] = frozenset()) -> None:
        self.files = files
        self.retained = retained
        self.trusted = certificates_in(files.ca) | retained
        self._clients_optional = clients_optional
        cert, key, ca = files
        self._ca = ca = PemFile(ca.path, b"\n".join([ca.data, *retained, b""])) if retained else ca
        kind = _context_class(ssl.SSLContext)
        self.server = None if clients_optional is None else new_server_context(kind, cert, key, ca, clients_optional)
        self.client = new_client_context(kind, cert, key, ca)
        self.host: str | None = None
        """The name under which others dial this process. A new certificate must not lose it."""
        self.expiry: Expiry | None = None
        if cert is not None and self.server is not None:
            with suppress(ValueError):  # OpenSSL accepts the files, so they must work
                self.expiry = expiry_of(cert, files.ca)

    def reload(self, *, retains: bool) -> Contexts:
        cert, key, ca = (each and (each.origin or each) for each in self.files)
        assert ca is not None
        files = Files(*read_tls_files(cert, key, ca))
        retained = self.trusted - certificates_in(files.ca) if retains else frozenset()
        if _contents(files) == _contents(self.files) and retained == self.retained:
            return self
        loaded = Contexts(files, self._clients_optional)
        problem = f"--tls-cert {files.cert} fails verification with --tls-ca {files.ca}"
        check_renewal(self._refusal, loaded._refusal, [self.host], problem)
        if retained:
            loaded = Contexts(files, self._clients_optional, retained)
        loaded.host = self.host
        return loaded

    def _refusal(self, host: str | None) -> str | None:
        """Return why a process with the same files would refuse this one's certificate, at `host` if given."""
        if self.files.cert is None:
            return None
        cert, key, ca = (each and PemFile(each.path, each.data) for each in (self.files.cert, self.files.key, self._ca))
        assert ca is not None
        client = new_client_context(ssl.SSLContext, cert, key, ca)
        if self.server is None:  # a client's certificate need not be valid for a server
            client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
        return handshake_refusal(client, new_server_context(ssl.SSLContext, cert, key, ca, False), host)


Refusal = Callable[[str | None], str | None]
"""Tells why peers would refuse a certificate, at a host if one is given."""


def check_renewal(old: Refusal, new: Refusal, hosts: Iterable[str | None], problem: str) -> None:
    """Raise BadTls, which begins with `problem`, if peers that accept the old certificate would refuse the new one."""
    for host in dict.fromkeys((None, *hosts)):
        if (reason := new(host)) is not None and old(host) is None:
            raise BadTls(f"{problem}: {reason}")


def handshake_refusal(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None) -> str | None:
    """Return why a handshake in memory fails, or None. This modifies `client`."""
    client.check_hostname = host is not None
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        ends = client.wrap_bio(down, up, server_hostname=host), server.wrap_bio(up, down, server_side=True)
        for end in ends * 2:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLError as error:
        return getattr(error, "verify_message", None) or reason_text(str(error.reason))
    except ValueError:
        return "invalid host name"
    return None


class TlsReloader(Reloader[Contexts]):
    """Makes itself the `reloader` of the first contexts, unless all their files are pipes."""

    def __init__(self, first: Contexts) -> None:
        paths = [each.origin for each in first.files if each is not None and each.origin is not None]
        super().__init__(first, paths, "the TLS files", "a CA")
        self._sockets: WeakKeyDictionary[ssl.SSLSocket, int] = WeakKeyDictionary()
        """The blocking sockets, each with the process that has opened it."""
        for context in (first.server, first.client):
            if context is not None and paths:
                vars(context)["reloader"] = self

    def wrap_socket(self, sock: Any, server_hostname: str) -> ssl.SSLSocket:
        """Like the client context's method, but the socket is shut down when a CA is removed.

        This reads no file, because an exception from a signal handler could be taken for that file's error.
        """
        removals = self.removals
        secure = self.current.client.wrap_socket(sock, server_hostname=server_hostname)
        self._sockets[secure] = os.getpid()
        if self.removals != removals:
            _shut_down(secure)
        return secure

    def _on_removal(self) -> None:
        super()._on_removal()
        for reference in self._sockets.keyrefs():  # a copy, because other threads may connect
            if (secure := reference()) is not None and self._sockets.get(secure) == os.getpid():
                _shut_down(secure)


class _FollowsFiles:
    """A context that a program has customized no longer follows its files, because a new one would lack the change."""

    def __setattr__(self, name: str, value: object) -> None:
        if not hasattr(self, name) or getattr(self, name) != value:
            self._customize().__setattr__(name, value)

    def load_cert_chain(self, *arguments: Any, **options: Any) -> None:
        self._customize().load_cert_chain(*arguments, **options)

    def load_verify_locations(self, *arguments: Any, **options: Any) -> None:
        self._customize().load_verify_locations(*arguments, **options)

    def set_default_verify_paths(self) -> None:
        self._customize().set_default_verify_paths()

    def set_alpn_protocols(self, protocols: Any) -> None:
        self._customize().set_alpn_protocols(protocols)

    def set_ciphers(self, ciphers: str) -> None:
        self._customize().set_ciphers(ciphers)

    def set_ecdh_curve(self, curve: str) -> None:
        self._customize().set_ecdh_curve(curve)

    def _customize(self) -> Any:
        vars(self).pop("reloader", None)
        return super()


@cache
def _context_class(base: type[ssl.SSLContext]) -> type[ssl.SSLContext]:
    """The base is chosen late, because gevent and eventlet replace `ssl.SSLContext`."""
    return type("SSLContext", (_FollowsFiles, base), {})


def _contents(files: Files) -> list[bytes]:
    return [each.data for each in files if each is not None]


def _shut_down(secure: ssl.SSLSocket) -> None:
    """The method of SSLSocket isn't thread-safe."""
    with suppress(OSError):  # it is closed
        _socket.socket.shutdown(secure, _socket.SHUT_RDWR)
