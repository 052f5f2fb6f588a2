"""HOST:PORT, and what isn't."""

from __future__ import annotations

import pytest

from raftkv.protocol.addresses import (
    format_address,
    is_any_host,
    is_loopback,
    listening_hosts,
    parse_address,
    parse_addresses,
)
from raftkv.protocol.errors import BadRequest


def test_good_addresses() -> None:
    assert parse_address("localhost:7000") == ("localhost", 7000)
    assert parse_address("[::1]:1") == ("::1", 1)
    assert format_address(*parse_address("[::1]:65535")) == "[::1]:65535"
    assert parse_addresses(["a:1", " b:2 ", "a:1"]) == ("a:1", "b:2")


def test_only_loopback_ip_addresses_count_as_loopback() -> None:
    assert all(map(is_loopback, ["127.0.0.1", "127.9.8.7", "::1", "0:0::1", "::ffff:127.0.0.1"]))
    others = ["0.0.0.0", "::", "10.0.0.1", "::ffff:10.0.0.1", "fe80::1%eth0", "localhost", "127.example.com", ""]
    assert not any(map(is_loopback, others))


def test_where_a_listener_is() -> None:
    for host in ("0.0.0.0", "::", "0::0", "0:0:0:0:0:0:0:0"):
        assert is_any_host(host)
    for host in ("::1", "127.0.0.1", "localhost", "::%eth0", "x\0"):
        assert not is_any_host(host)
        assert listening_hosts(host) == host
    assert listening_hosts("0.0.0.0") == "0.0.0.0"
    assert listening_hosts("::") == ["0.0.0.0", "::"]


@pytest.mark.parametrize(
    "text",
    ["", ":", "host", "host:", ":7000", "host:0", "host:65536", "host:-1", "host:x", "host:7000000000",
     "host:٣", "::1:7000", "a b:1", "host:1\n", "host: 1", "[]:1", "host:0000080000"],
)  # fmt: skip
def test_bad_addresses(text: str) -> None:
    with pytest.raises(BadRequest) as caught:
        parse_address(text)
    assert str(caught.value).isprintable()
