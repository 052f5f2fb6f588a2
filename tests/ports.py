"""Ports for the daemons of tests. Each test process has a share of its own, so none takes those of another's daemon
while that is down. All are below the ports that `raftkv local` and the system choose."""

import itertools
import socket
from functools import cache

SHARES = 8
SINGLE_PORTS = 400
BLOCKS = 4
BLOCK_PORTS = 200
"""As many as `raftkv local` takes. Not imported, because programs of the old release use this module too."""

_singles = itertools.count()
_blocks = itertools.count()
_claim = socket.socket()


@cache
def _first() -> int:
    """Claim a share by binding its first port until this process ends."""
    for share in range(SHARES):
        first = 10_000 + share * (SINGLE_PORTS + BLOCKS * BLOCK_PORTS)
        try:
            _claim.bind(("127.0.0.1", first))
        except OSError:
            continue
        return first
    return first  # with more processes than shares, some share one


def free_port() -> int:
    """A port that nobody listens on, and that hasn't been given out lately."""
    for number in itertools.islice(_singles, SINGLE_PORTS):
        if _is_free(port := _first() + number % SINGLE_PORTS):
            return port
    raise AssertionError(f"all ports from {_first()} on are in use: stop the daemons that earlier tests have left")


def free_base_port() -> int:
    """The first of a block of such ports, for `raftkv local up --base-port`."""
    blocks = _first() + SINGLE_PORTS
    for number in itertools.islice(_blocks, BLOCKS):
        base = blocks + number % BLOCKS * BLOCK_PORTS
        if all(map(_is_free, range(base, base + BLOCK_PORTS))):
            return base
    raise AssertionError(f"all blocks from {blocks} on are in use: stop the clusters of earlier tests")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
