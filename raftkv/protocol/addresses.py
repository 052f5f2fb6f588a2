"""Parsing and formatting of network addresses: HOST:PORT and [IPV6]:PORT.

This module never resolves host names (`lookup` does). One-shot commands import it, so it avoids slow imports.
"""

from __future__ import annotations

import _socket

from raftkv.protocol.runtime.signal_errors import Suppress

TYPE_CHECKING = False  # importing typing takes milliseconds
if TYPE_CHECKING:
    from collections.abc import Iterable


def parse_address(text: str) -> tuple[str, int]:
    """Return (host, port) from `text`. Raise BadRequest if it isn't HOST:PORT with a port of 1 … 65535."""
    try:
        return split_address(text)
    except ValueError as error:
        from raftkv.protocol.errors import BadRequest

        raise BadRequest(str(error)) from None


def split_address(text: str) -> tuple[str, int]:
    """Like `parse_address`, but raise ValueError."""
    if "@" in text:  # not quoted: it may contain a password
        raise ValueError("an address must be HOST:PORT, without a user or password")
    scheme, slashes, rest = text.partition("://")
    if slashes:
        raise ValueError(f"{text!r}: write it without {scheme}://, as in {rest.rstrip('/') or 'HOST:PORT'}")
    host, colon, port_text = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(f"address {text!r}: write an IPv6 host in brackets, as in [::1]:7000")
    if not colon or not host or any(character.isspace() for character in host):
        raise ValueError(f"address {text!r} is not HOST:PORT")
    if not (port_text.isascii() and port_text.isdigit() and len(port_text) < 20 and 0 < int(port_text) < 65_536):
        raise ValueError(f"address {text!r}: the port must be a number from 1 to 65535")
    return host, int(port_text)


def is_ip_address(host: str) -> bool:
    for family in (_socket.AF_INET, _socket.AF_INET6):
        with Suppress(OSError, ValueError):
            _socket.inet_pton(family, host)
            return True
    return False


def is_loopback(ip_address: str) -> bool:
    """Whether a socket's address is one that only this machine can reach. A host name is not: resolve it first."""
    with Suppress(OSError, ValueError):
        return _socket.inet_pton(_socket.AF_INET, ip_address.removeprefix("::ffff:"))[0] == 127
    with Suppress(OSError, ValueError):
        return _socket.inet_pton(_socket.AF_INET6, ip_address) == bytes(15) + b"\x01"
    return False


def is_any_host(host: str) -> bool:
    """Whether a listener's host stands for all addresses of its machine.

    0.0.0.0 stands for those of IPv4, `::` for those of IPv4 and IPv6.
    """
    try:
        return host == "0.0.0.0" or _socket.inet_pton(_socket.AF_INET6, host) == bytes(16)
    except (OSError, ValueError):
        return False


def listening_hosts(host: str) -> str | list[str]:
    """Return what to pass as host to a loop's `create_server`, so that it listens at `host`.

    `create_server` takes `::` for IPv6 alone, but here it means all addresses. So 0.0.0.0 is added to it.
    """
    return ["0.0.0.0", host] if ":" in host and is_any_host(host) else host


def format_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_addresses(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the addresses in their order, each only once. Raise BadRequest if one is bad.

    A single string is taken for a comma-separated list.
    """
    if isinstance(texts, str):
        texts = texts.replace(",", " ").split()
    addresses = tuple(dict.fromkeys(text.strip() for text in texts))
    for address in addresses:
        parse_address(address)
    return addresses
