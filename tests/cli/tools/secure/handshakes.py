"""TLS handshakes in memory between the folders of `raftkv secure`, with strict verification on both sides."""

from __future__ import annotations

import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftkv.protocol.tls import client_context, server_context


def handshake(client: Path, server: Path, host: str) -> dict[str, Any]:
    """Return the client's certificate as the server sees it. Raise ssl.SSLError."""
    dialling, accepting = (
        make(*(str(folder / name) for name in ("tls.pem", "tls.key", "ca.pem")))
        for make, folder in ((client_context, client), (server_context, server))
    )
    for context in (dialling, accepting):
        context.verify_flags = ssl.VERIFY_X509_STRICT
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = dialling.wrap_bio(back, there, server_hostname=host), accepting.wrap_bio(there, back, server_side=True)
    for end in ends * 2:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    certificate = ends[1].getpeercert()
    assert certificate
    return certificate


def settings_in(text: str) -> dict[str, str]:
    """Return the variables of an environment file."""
    return dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))
