"""A packet capture on the interfaces of a private network's machines."""

from __future__ import annotations

import socket
import struct
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress

from tests.nodes.network import Network

ETH_P_ALL, ETH_P_IP, ETH_P_IPV6 = 0x0003, 0x0800, 0x86DD
SOL_PACKET, PACKET_STATISTICS, SO_RCVBUFFORCE = 263, 6, 33
BUFFER_BYTES = 1 << 29
"""The kernel holds the packets until they are read."""


class Capture:
    """Records all that enters or leaves each machine, from now until `stack` closes."""

    def __init__(self, stack: ExitStack, network: Network) -> None:
        self._streams: dict[tuple[socket.socket, bytes], bytearray] = defaultdict(bytearray)
        self._taps = []
        for host in network.hosts:
            with network.on(host):
                tap = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
                tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
                tap.bind(("eth0", ETH_P_ALL))
            self._taps.append(tap)

    def find(self, **texts: bytes) -> set[str]:
        """Return the names of the texts that were captured so far, even if they span several TCP segments."""
        for tap in self._taps:
            for packet, protocol in _packets(tap):
                connection, payload = _split(packet, protocol)
                self._streams[tap, connection] += payload
            _, dropped = struct.unpack("II", tap.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
            assert not dropped, f"the capture has missed {dropped} packets"
        return {name for name, text in texts.items() if any(text in stream for stream in self._streams.values())}


def _packets(tap: socket.socket) -> Iterator[tuple[bytes, int]]:
    with suppress(BlockingIOError):
        while True:
            packet, (_, protocol, *_) = tap.recvfrom(1 << 18, socket.MSG_DONTWAIT)
            yield packet, protocol


def _split(packet: bytes, protocol: int) -> tuple[bytes, bytes]:
    """Return the addresses and ports of a TCP segment, and its data. Any other packet counts as data as a whole."""
    if protocol == ETH_P_IP and packet[9] == socket.IPPROTO_TCP:
        addresses, segment = packet[12:20], packet[(packet[0] & 0x0F) * 4 :]
    elif protocol == ETH_P_IPV6 and packet[6] == socket.IPPROTO_TCP:
        addresses, segment = packet[8:40], packet[40:]
    else:
        return b"", packet
    return addresses + segment[:4], segment[(segment[12] >> 4) * 4 :]
