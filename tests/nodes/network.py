"""A private network: one namespace per machine, each connected to a bridge in the test's own namespace.

The namespaces have no names and no route out, so the host's network doesn't change, and they end with their processes.
They need Linux, root and iproute2.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

import pytest

CLONE_NEWNET = 0x4000_0000
SUBNET = "10.69.0"
SUBNET6 = "fd69::"
_SWITCH = f"""\
link set lo up
link add name main up type bridge
link add name island up type bridge
link set main address 02:00:00:00:00:fe
address add {SUBNET}.254/24 dev main
"""
"""Without an address of its own, a bridge takes that of one of its ports, and changes it when that port leaves."""


class Network:
    """The calling thread is on the main bridge, and so are the threads and processes that it starts."""

    def __init__(self, stack: ExitStack, machines: int) -> None:
        self.hosts = [f"{SUBNET}.{number}" for number in range(1, machines + 1)]
        self._namespaces = {host: _new_namespace(stack) for host in self.hosts}
        stack.enter_context(_entered(_new_namespace(stack)))
        _ip(_SWITCH)
        for host, namespace in self._namespaces.items():
            _ip(f"link add name {_port(host)} up type veth peer name eth0 netns /proc/{os.getpid()}/fd/{namespace}")
            with self.on(host):
                _ip(f"link set lo up\nlink set eth0 up\naddress add {host}/24 dev eth0")
        self.connect(self.hosts)

    def add_ipv6(self) -> None:
        """Give each machine the address `ipv6_of(host)`, too."""
        _ip(f"address add {SUBNET6}254/64 dev main nodad")
        for host in self.hosts:
            with self.on(host):
                _ip(f"address add {ipv6_of(host)}/64 dev eth0 nodad")

    def on(self, host: str):
        """Return a context in which the calling thread starts its processes on this machine."""
        return _entered(self._namespaces[host])

    def connect(self, hosts: Sequence[str]) -> None:
        self._plug(hosts, "master main")

    def partition(self, hosts: Sequence[str]) -> None:
        """Let these machines reach only each other."""
        self._plug(hosts, "master island")

    def disconnect(self, hosts: Sequence[str]) -> None:
        self._plug(hosts, "nomaster")

    def _plug(self, hosts: Sequence[str], setting: str) -> None:
        _ip("\n".join(f"link set {_port(host)} {setting}" for host in hosts))


@contextmanager
def private_network(machines: int) -> Iterator[Network]:
    """Skip the test where network namespaces are not permitted, or fail it with RAFTKV_NAMESPACES=required."""
    probe = ["unshare", "--net", "ip", "link", "add", "name", "probe", "type", "veth"]
    if sys.platform != "linux" or not shutil.which("unshare") or subprocess.run(probe, capture_output=True).returncode:
        is_required = os.environ.get("RAFTKV_NAMESPACES") == "required"
        (pytest.fail if is_required else pytest.skip)("network namespaces need Linux, root and iproute2")
    with ExitStack() as stack:
        yield Network(stack, machines)


def ipv6_of(host: str) -> str:
    return SUBNET6 + host.rpartition(".")[2]


def _port(host: str) -> str:
    return f"port{host.rpartition('.')[2]}"


def _ip(commands: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=commands + "\n", text=True, check=True)


def _libc(function: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


def _current_namespace() -> int:
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def _new_namespace(stack: ExitStack) -> int:
    with _returning():
        _libc("unshare", CLONE_NEWNET)
        namespace = _current_namespace()
    stack.callback(os.close, namespace)
    return namespace


@contextmanager
def _entered(namespace: int) -> Iterator[None]:
    with _returning():
        _libc("setns", namespace, CLONE_NEWNET)
        yield


@contextmanager
def _returning() -> Iterator[None]:
    before = _current_namespace()
    try:
        yield
    finally:
        _libc("setns", before, CLONE_NEWNET)
        os.close(before)
