"""Reads from a socket's options how soon it detects a dead peer."""

from __future__ import annotations

import socket


def noticed_after_s(sock: socket.socket) -> int:
    """How long a connection lasts whose other end has vanished; 0 if it never times out."""
    idle_s, probe_s, probes = (
        sock.getsockopt(socket.IPPROTO_TCP, option)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    )
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) and idle_s + probe_s * probes
