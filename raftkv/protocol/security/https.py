"""The certificate of an HTTPS listener. It is renewed under the same rules as a daemon's."""

from __future__ import annotations

import ssl
from collections.abc import Collection
from contextlib import suppress

from raftkv.protocol.security.certificates import Expiry, expiry_of
from raftkv.protocol.security.pem_files import PemFile, PemSource, read_pem
from raftkv.protocol.security.reloading import Reloader
from raftkv.protocol.security.tls_policy import new_foreign_client_context, new_https_context
from raftkv.protocol.security.tls_reloading import check_renewal, handshake_refusal

OPTIONS = ("--https-cert", "--https-key")


class Certificate:
    """One version of the files. It trusts no CA, because callers present no certificates. Raise BadTls."""

    trusted = retained = ()

    def __init__(self, cert: PemSource, key: PemSource, hosts: Collection[str]) -> None:
        self.cert = read_pem(cert, OPTIONS[0])
        self.key = self.cert if key == cert else read_pem(key, OPTIONS[1])
        self.context = new_https_context(ssl.SSLContext, self.cert, self.key, OPTIONS)
        self._hosts = hosts
        self.expiry: Expiry | None = None
        with suppress(ValueError):  # OpenSSL accepts the files, so they must work
            self.expiry = expiry_of(self.cert, None, OPTIONS[0])

    def reload(self, *, retains: bool) -> Certificate:
        loaded = Certificate(self.cert.origin or self.cert, self.key.origin or self.key, self._hosts)
        if (loaded.cert.data, loaded.key.data) == (self.cert.data, self.key.data):
            return self
        check_renewal(self._refusal, loaded._refusal, self._hosts, f"{OPTIONS[0]} {loaded.cert} fails verification")
        return loaded

    def _refusal(self, host: str | None) -> str | None:
        """The callers' CAs are unknown, so the chain in the file is its own trust anchor."""
        cert, key = (PemFile(each.path, each.data) for each in (self.cert, self.key))
        client = new_foreign_client_context(ssl.SSLContext, cert, OPTIONS[0])
        return handshake_refusal(client, new_https_context(ssl.SSLContext, cert, key, OPTIONS), host)


class Https:
    """The handshakes of `context` use the current files. A new certificate must not lose one of the `hosts`."""

    def __init__(self, cert: str, key: str, hosts: Collection[str]) -> None:
        first = Certificate(cert, key, hosts)
        paths = [each.origin for each in (first.cert, first.key) if each.origin is not None]
        self.reloader = Reloader(first, paths, "the HTTPS certificate", "")
        self._follows_files = bool(paths)
        self.context = first.context
        self.context.sni_callback = lambda peer, name, _: setattr(peer, "context", self._current().context)

    @property
    def expiry(self) -> Expiry | None:
        return self._current().expiry

    def _current(self) -> Certificate:
        return self.reloader.refresh() if self._follows_files else self.reloader.current
