"""Reports the daemon's status to its service manager, using systemd's sd_notify(3) protocol.

The manager specifies a datagram socket in the environment variable NOTIFY_SOCKET. A failed send never blocks or
terminates the daemon: the message is resent a second later.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable

log = logging.getLogger("raftkv.daemons.service_manager")

INTERVAL_S = 1.0
"""How often the daemon's status is looked at."""
STATUS_BYTES_MAX = 1_024
"""systemd drops a message of more than 4,096 bytes, including its READY=1 or WATCHDOG=1."""


class ServiceManager:
    """The manager whose socket is at `address`, the value of NOTIFY_SOCKET. If that is empty, nobody is told.

    `status` says in one line how the daemon fares. `systemctl status` shows it. If the unit has a watchdog, the
    daemon `is_watched`, and sends a keep-alive every INTERVAL_S for as long as its event loop runs.
    """

    def __init__(self, address: str, status: Callable[[], str], *, is_watched: bool = False) -> None:
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        self._status = status
        self._is_watched = is_watched
        self._state = ""
        self._told = ""
        """The last message that the socket took."""
        self._has_complained = False
        self._timer: asyncio.TimerHandle | None = None

    def tell(self, state: str) -> None:
        """Tell `state`, which is READY=1 or STOPPING=1, and from then on every change of the status."""
        self._state = state
        if self._timer is not None:
            self._timer.cancel()
        if self._address:
            self._look()

    def _look(self) -> None:
        message = f"{self._state}\nSTATUS={_one_line(self._status())}"
        if self._is_watched:
            self._send(f"{message}\nWATCHDOG=1")
        elif message != self._told:
            self._send(message)
        self._timer = asyncio.get_running_loop().call_later(INTERVAL_S, self._look)

    def _send(self, message: str) -> None:
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
                sender.setblocking(False)
                sender.sendto(message.encode(), self._address)
        except OSError as error:
            if not self._has_complained:
                log.warning("can't send to NOTIFY_SOCKET: %s; continuing anyway", error.strerror or error)
            self._has_complained = True
        else:
            self._told = message


def _one_line(status: str) -> str:
    """Shorten a status, and remove control characters: a newline begins an assignment, and NUL voids the message."""
    line = "".join(each if each.isprintable() else " " for each in status[: STATUS_BYTES_MAX + 1]).encode()
    return line.decode() if len(line) <= STATUS_BYTES_MAX else f"{line[:STATUS_BYTES_MAX].decode(errors='ignore')}..."
