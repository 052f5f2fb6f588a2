"""Failure domains: the hosts and zones whose loss would cost a Raft group its quorum.

A host is taken from a replica's address. Names are never resolved, so two names of one machine count as two hosts.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence

LOCAL_HOST = "127.0.0.1"
_LOCAL_ALIASES = ("localhost", "::1", "0.0.0.0", "::")


def host_of(address: str) -> str:
    """Return the host of HOST:PORT in a canonical spelling.

    `localhost` and `::1` are 127.0.0.1. Other loopback addresses are hosts of their own, so that one machine can stand
    in for several.
    """
    host = (address.rpartition(":")[0] or address).strip("[]").lower().removesuffix(".")
    try:
        parsed = ipaddress.ip_address(host)
    except ValueError:
        pass
    else:
        mapped = parsed.ipv4_mapped if isinstance(parsed, ipaddress.IPv6Address) else None
        host = str(mapped or parsed)
    return LOCAL_HOST if host in _LOCAL_ALIASES else host


def canonical(address: str) -> str:
    """Return a text that is equal for all spellings of one HOST:PORT. It is for comparisons, not for dialling."""
    return f"{host_of(address)}:{address.rpartition(':')[2].lstrip('0')}"


def canonical_zone(zone: str) -> str:
    """Return a text that is equal for all spellings of a zone, such as eu-a, EU-A and eu_a."""
    return zone.lower().replace("_", "-").replace(".", "-")


def zone_names(zones: Iterable[str | None]) -> dict[str | None, str]:
    """Map each spelling of a zone to the first one, for output."""
    first: dict[str, str] = {}
    return {zone: first.setdefault(canonical_zone(zone), zone) for zone in zones if zone}


def is_local(addresses: Iterable[str]) -> bool:
    """Return whether all addresses have the same loopback host, as those of a development cluster do."""
    hosts = {host_of(address) for address in addresses}
    try:
        return len(hosts) == 1 and ipaddress.ip_address(hosts.pop()).is_loopback
    except ValueError:
        return False


def failures_tolerated(voters: int) -> int:
    """Return how many of a group's voters may fail without costing it its quorum."""
    return (voters - 1) // 2


def critical_domains(domains: Sequence[str | None]) -> list[str]:
    """Return, sorted, the domains whose loss leaves a group without a quorum.

    `domains` has the host, or the zone, of each voter. A voter whose domain is None is assumed to fail independently.
    """
    tolerated = failures_tolerated(len(domains))
    return sorted({domain for domain in domains if domain is not None and domains.count(domain) > tolerated})
