"""Drill: one customer's hash tag has outgrown a group, and `shards --sizes` names it."""

from __future__ import annotations

import pytest

from tests.cli.sharded import sharded


@pytest.mark.long
def test_shards_names_an_oversized_hash_tag() -> None:
    with sharded() as cluster:
        cluster.fill({b"order:%d:{customer%d}" % (number, number % 300): bytes(100) for number in range(900)})
        cluster.fill({b"order:%d:{acme}" % number: bytes(1000) for number in range(200)})
        assert cluster.ok("shards --sizes").splitlines()[-1] == (
            "hash tag {acme} has 203.1 kB, 98% of shard 22 and more than a group's fair share of 78.3 kB; "
            "no move can divide it, so use more specific tags"
        )
