"""Parses the hosts and user names that certificates are issued for. Each also names a folder."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence

from raftkv.protocol.users import name_problem

Host = tuple[str, ...]
"""The DNS names and IP addresses of one host, in canonical form. The first one names its folder."""

DNS_NAME_BYTES_MAX = 253
DNS_LABEL_BYTES_MAX = 63
"""RFC 1035, 2.3.4."""


def folder_of(host: Host) -> str:
    """A colon would confuse scp and `docker --volume`, and an asterisk the shell."""
    return re.sub(r"[:*]", "_", host[0])


def parse_hosts(text: str) -> list[Host]:
    """Parse `HOST,HOST,…`, where a host with several names is `NAME+NAME+…`. Raise ValueError."""
    hosts = [tuple(_host_name(name.strip()) for name in part.split("+")) for part in text.split(",")]
    for names in (*hosts, [folder_of(host) for host in hosts]):
        _check_distinct(names)
    return hosts


def parse_users(text: str) -> list[str]:
    """Parse `NAME,NAME,…`. Raise ValueError."""
    users = [name.strip() for name in text.split(",")]
    for user in users:
        if problem := name_problem(user):
            raise ValueError(problem)
        if "/" in user or user.startswith("."):
            raise ValueError(f"{user!r} can't name a folder; use a name without a slash or a leading dot")
    _check_distinct(users)
    return users


def _check_distinct(names: Iterable[str]) -> None:
    seen = set()
    for name in names:
        if name in seen:
            raise ValueError(f"{name!r} is listed twice")
        seen.add(name)


def _host_name(name: str) -> str:
    if not name:
        raise ValueError("a host is empty; remove the extra comma or plus sign")
    try:
        address = ipaddress.ip_address(name[1:-1] if name[0] + name[-1] == "[]" else name)
    except ValueError:
        if problem := _dns_problem(name):
            raise ValueError(f"{name!r} {problem}") from None
        return name.lower()
    if address.is_unspecified:
        raise ValueError(f"{name!r} is a listen address; specify the address that clients and daemons connect to")
    if "%" in name:
        raise ValueError(f"{name!r} has a zone, which a certificate can't contain; omit it")
    return str(address)


def _dns_problem(name: str) -> str | None:
    if any(char.isspace() for char in name):
        return "contains a space; separate hosts with commas"
    if "/" in name or "\\" in name:
        return "contains a slash; specify a host name or an IP address, not a path, URL or network"
    if with_port := re.fullmatch(r"(\[.+\]|[^:]+):\d*", name):
        return f"has a port; a certificate is valid for all ports, so specify only {with_port[1]}"
    if not name.isascii():
        return f"is not ASCII; specify {_ascii_form(name)}"
    labels = name.split(".")
    if ":" in name or labels[-1].isdigit():
        return "is not a valid IP address"
    if len(name) > DNS_NAME_BYTES_MAX or max(map(len, labels)) > DNS_LABEL_BYTES_MAX:
        return f"is too long: the limit is {DNS_NAME_BYTES_MAX} bytes, and {DNS_LABEL_BYTES_MAX} between dots"
    if "*" in name:
        return None if _is_wildcard(labels) else "is not a valid wildcard; use the form *.NAME.DOMAIN"
    if not all(re.fullmatch(r"(?!-)[\w-]+(?<!-)", label) for label in labels):
        return "is not a host name: expected letters, digits and inner hyphens, separated by single dots"
    return None


def _is_wildcard(labels: Sequence[str]) -> bool:
    """OpenSSL matches a wildcard only if at least two labels follow it, and none has an underscore."""
    is_plain = all(re.fullmatch(r"(?!-)[A-Za-z0-9-]+(?<!-)", label) for label in labels[1:])
    return labels[0] == "*" and len(labels) > 2 and is_plain


def _ascii_form(name: str) -> str:
    try:
        return f"its IDNA form, {name.encode('idna').decode()}"
    except UnicodeError:
        return "its IDNA form"
