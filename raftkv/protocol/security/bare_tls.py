"""TLS for one-shot commands, directly on the C module `_ssl`. Importing `ssl` takes as long as starting Python.

`ssl` adds enums and Python wrappers, but no checks: OpenSSL verifies the certificate and the host name. This module has
the few wrappers that `client/rpc/direct.py` needs. It must set no policy; `tls_policy` does.
"""

from __future__ import annotations

import _socket

from raftkv.protocol.security.tls_policy import new_client_context

TYPE_CHECKING = False
if TYPE_CHECKING:
    import ssl
    from typing import Any

    _ssl: Any  # its private members have no stubs
else:
    import _ssl


def bare_client_context(cert: str | None, key: str | None, ca: str) -> ssl.SSLContext:
    """Like `tls.client_context`, but the result has only `wrap_socket` until it is passed to `complete`."""
    return new_client_context(_Context, cert, key, ca)


def complete(context: ssl.SSLContext) -> None:
    """Turn a bare context into an `ssl.SSLContext`. It keeps its settings, so no file is read again."""
    import ssl

    context.__class__ = ssl.SSLContext


class _Context(_ssl._SSLContext):  # type: ignore[misc]
    @property
    def hostname_checks_common_name(self) -> bool:
        return not self._host_flags & _ssl.HOSTFLAG_NEVER_CHECK_SUBJECT

    @hostname_checks_common_name.setter
    def hostname_checks_common_name(self, checks: bool) -> None:
        flag = _ssl.HOSTFLAG_NEVER_CHECK_SUBJECT
        self._host_flags: int = self._host_flags & ~flag if checks else self._host_flags | flag

    def wrap_socket(self, sock: _socket.socket, server_hostname: str) -> _Socket:
        """Take over a connected socket, and complete the handshake. Raise OSError or ValueError."""
        timeout_s = sock.gettimeout()
        secure = _Socket(sock.family, sock.type, sock.proto, sock.detach())
        try:
            secure.settimeout(timeout_s)
            secure.tls = self._wrap_socket(secure, False, server_hostname)
            secure.tls.do_handshake()
        except BaseException:
            secure.close()
            raise
        return secure


class _Socket(_socket.socket):
    """Only `recv`, `send` and `sendall` use TLS."""

    tls: Any

    def recv(self, size: int) -> Any:  # type: ignore[override]
        try:
            return self.tls.read(size)
        except _ssl.SSLEOFError:  # daemons close without close_notify
            return b""

    def send(self, data: bytes | memoryview) -> Any:  # type: ignore[override]
        return self.tls.write(data)

    def sendall(self, data: bytes) -> None:  # type: ignore[override]
        unsent = memoryview(data)
        while unsent:
            unsent = unsent[self.send(unsent) :]
