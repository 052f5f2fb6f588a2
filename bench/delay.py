"""Give loopback a round-trip time, so that an unchanged `Cluster` runs as if every process had a host of its own.

The calling process moves to a new network namespace, whose loopback packets are routed through a TUN device. A child
process holds each packet for half the round-trip time. Unlike a TCP proxy, this also delays handshakes and
acknowledgements, and unlike netem it needs no kernel module. There is no loss, jitter or bandwidth limit.
It needs Linux, root and iproute2. Nothing outside the namespace changes, and the namespace ends with its processes.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

CLONE_NEWNET = 0x4000_0000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x4004_54CA, 0x0001, 0x1000
DEVICE = "delay"
MTU_BYTES = 32_768
"""Large packets keep the CPU cost of the delay line low. They also shorten TCP's slow start."""
ROUTING = f"""\
link set lo up
link set {DEVICE} mtu {MTU_BYTES} txqueuelen 10000 up
route add 127.0.0.1 dev {DEVICE} src 127.0.0.1 table 100
rule add priority 1 iif lo to 127.0.0.1 lookup 100
rule add priority 2 lookup local
rule del priority 0
"""
"""Packets that a process sends (`iif lo`) go to the device. Only those that return from it are delivered."""


class Held(NamedTuple):
    due_s: float
    packet: bytes


@contextmanager
def delayed_loopback(round_trip_s: float) -> Iterator[None]:
    """Delay traffic to 127.0.0.1 during the block; not at all for 0. Exit with a message if that is impossible.

    Call it before starting threads, because only the calling thread and its descendants enter the namespace.
    """
    if not round_trip_s:
        yield
        return
    try:
        device = _route_through_device()
    except (OSError, AttributeError, subprocess.CalledProcessError) as error:
        sys.exit(f"can't delay loopback ({error}): this needs Linux, root and iproute2; use a round-trip time of 0")
    command = [sys.executable, __file__, str(device), str(round_trip_s / 2)]
    # Its own session protects the delay line from Ctrl-C, so that clients can still close their connections.
    with subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[device], start_new_session=True):
        os.close(device)
        yield


def _route_through_device() -> int:
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    for setting in ("route_localnet", "accept_local"):
        Path("/proc/sys/net/ipv4/conf", DEVICE, setting).write_text("1")
    subprocess.run(["ip", "-batch", "-"], input=ROUTING, text=True, check=True)
    return device


def _reflect(device: int, delay_s: float) -> None:
    """Write every packet back to the device after the delay, until standard input is closed."""
    with suppress(PermissionError):
        os.nice(-20)  # busy daemons must not lengthen the delay
    held: deque[Held] = deque()
    while True:
        wait_s = max(0.0, held[0].due_s - time.monotonic()) if held else None
        readable, _, _ = select.select([device, sys.stdin], [], [], wait_s)
        if sys.stdin in readable:
            return
        now_s = time.monotonic()
        if readable:
            held.append(Held(now_s + delay_s, os.read(device, MTU_BYTES)))
        while held and held[0].due_s <= now_s:
            os.write(device, held.popleft().packet)


if __name__ == "__main__":
    _reflect(int(sys.argv[1]), float(sys.argv[2]))
