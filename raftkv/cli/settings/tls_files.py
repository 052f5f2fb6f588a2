"""Builds TLS settings from the files given with `--tls-cert`, `--tls-key` and `--tls-ca`.

The TLS modules are imported only if these options are given.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftkv.cli.exit_codes import UsageError

if TYPE_CHECKING:
    import ssl

    from raftkv.protocol.security.pem_files import PemFile
    from raftkv.protocol.tls import Tls

TLS_OPTIONS = {
    "--tls-cert": "certificate to present (PEM); clients need none if the daemons have --tls-clients optional",
    "--tls-key": "private key of the certificate (PEM)",
    "--tls-ca": "CA certificates that sign all daemon and client certificates (PEM); enables TLS",
}


class ClientTls(NamedTuple):
    """A client's TLS context, and the certificate, key and CA that it was built from."""

    context: ssl.SSLContext | None = None
    files: tuple[PemFile | None, PemFile | None, PemFile | None] = (None, None, None)


def client_tls(cert: str | None, key: str | None, ca: str | None) -> ClientTls:
    """Read the files that are given. Raises UsageError."""
    paths = (None, None, ca) if ca and not cert and not key else _all_or_none(cert, key, ca)
    if paths is None:
        return ClientTls()
    from raftkv.protocol.security.pem_files import read_tls_files
    from raftkv.protocol.tls import BadTls, client_context

    try:
        files = read_tls_files(*paths)
        return ClientTls(client_context(*files), files)
    except BadTls as error:
        raise UsageError(str(error)) from None


def client_ssl(cert: str | None, key: str | None, ca: str | None) -> ssl.SSLContext | None:
    """Return the TLS context of a client; None if no file is given. Raises UsageError."""
    return client_tls(cert, key, ca).context


def daemon_tls(cert: str | None, key: str | None, ca: str | None, clients_optional: bool = False) -> Tls | None:
    """Return the TLS settings with which a daemon listens and connects; None if no file is given. Raises UsageError."""
    files = _all_or_none(cert, key, ca)
    if files is None:
        return None
    from raftkv.protocol.tls import BadTls, Tls

    try:
        return Tls.load(*files, clients_optional=clients_optional)
    except BadTls as error:
        raise UsageError(str(error)) from None


def _all_or_none(cert: str | None, key: str | None, ca: str | None) -> tuple[str, str, str] | None:
    """Return the three paths, or None if none is given. Raises UsageError if only some are."""
    if cert and key and ca:
        return cert, key, ca
    missing = [name for name, path in zip(TLS_OPTIONS, (cert, key, ca), strict=True) if not path]
    if len(missing) == len(TLS_OPTIONS):
        return None
    raise UsageError(f"{' and '.join(missing)} missing: --tls-cert, --tls-key and --tls-ca must be given together")
