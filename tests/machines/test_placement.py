"""Hosts, and the failure domains on which a quorum depends."""

from __future__ import annotations

import pytest

from raftkv.machines.placement import critical_domains, host_of, is_local


@pytest.mark.parametrize(
    ("address", "host"),
    [
        ("DB1.Example.com.:7000", "db1.example.com"),
        ("[2001:DB8:0::1]:7000", "2001:db8::1"),
        ("[::ffff:10.0.0.1]:7000", "10.0.0.1"),
        ("LocalHost:1", "127.0.0.1"),
        ("[0::1]:1", "127.0.0.1"),
        ("127.0.0.2:1", "127.0.0.2"),
        ("raftkv-group-1-0.raftkv-group-1.raftkv.svc:8000", "raftkv-group-1-0.raftkv-group-1.raftkv.svc"),
    ],
)
def test_a_host_has_one_spelling(address: str, host: str) -> None:
    assert host_of(address) == host


def test_only_a_single_loopback_host_is_local() -> None:
    assert is_local(["127.0.0.1:1", "localhost:2", "[::1]:3"]) and is_local(["127.0.0.2:1"])
    assert not any(map(is_local, (["127.0.0.1:1", "127.0.0.2:1"], ["10.0.0.1:1"], ["db1:1"], [])))


@pytest.mark.parametrize(
    ("domains", "critical"),
    [("a", "a"), ("ab", "ab"), ("abc", ""), ("aba", "a"), ("aabc", "a"), ("aabb", "ab"), ("aabbc", ""), ("a??", "")],
)
def test_a_domain_is_critical_if_the_other_voters_are_no_majority(domains: str, critical: str) -> None:
    assert critical_domains([None if each == "?" else each for each in domains]) == list(critical)
