"""The hosts and users that `raftkv secure` accepts, and what it says about the others."""

from __future__ import annotations

import re

import pytest

from raftkv.cli.tools.secure.names import folder_of, parse_hosts, parse_users


def test_hosts_are_canonical_and_name_their_folders() -> None:
    hosts = parse_hosts("DB1.Example.com+lb, 10.0.0.1+lb,[2001:DB8:0::1],*.a.svc,my_host")
    assert hosts == [("db1.example.com", "lb"), ("10.0.0.1", "lb"), ("2001:db8::1",), ("*.a.svc",), ("my_host",)]
    assert [folder_of(host) for host in hosts] == ["db1.example.com", "10.0.0.1", "2001_db8__1", "_.a.svc", "my_host"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "a host is empty"),
        ("a,,b", "a host is empty"),
        ("a+", "a host is empty"),
        ("db:7000", "has a port; a certificate is valid for all ports, so specify only db"),
        ("10.0.0.1:7000", "specify only 10.0.0.1"),
        ("[::1]:7000", "specify only [::1]"),
        ("a b", "separate hosts with commas"),
        ("a\nb", "'a\\nb' contains a space"),
        ("a,A", "'a' is listed twice"),
        ("::1,0::1", "listed twice"),
        ("a+b+a", "'a' is listed twice"),
        ("../etc", "contains a slash"),
        ("10.0.0.0/24", "contains a slash"),
        ("https://db", "contains a slash"),
        ("..", "is not a host name"),
        ("db.", "is not a host name"),
        ("-db", "is not a host name"),
        ("root@db", "is not a host name"),
        ("bücher.example", "its IDNA form, xn--bcher-kva.example"),
        ("\udcff", "is not ASCII"),
        ("10.0.0.256", "is not a valid IP address"),
        ("010.0.0.1", "is not a valid IP address"),
        ("1:2:3", "is not a valid IP address"),
        ("0.0.0.0", "is a listen address"),
        ("fe80::1%eth0", "has a zone"),
        ("a" * 64, "is too long"),
        ("a." * 127 + "a", "is too long"),
        ("*", "is not a valid wildcard"),
        ("*.svc", "is not a valid wildcard"),
        ("db-*.a.svc", "is not a valid wildcard"),
        ("*.*.a.svc", "is not a valid wildcard"),
    ],
)
def test_a_bad_host(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=re.escape(message)):
        parse_hosts(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a,", "non-empty"),
        ("é" * 33, "limited to 64 bytes"),
        ("a/b", "can't name a folder"),
        ("..", "can't name a folder"),
        ("a\x07", "control characters"),
        ("a,a", "listed twice"),
    ],
)
def test_a_bad_user(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_users(text)
