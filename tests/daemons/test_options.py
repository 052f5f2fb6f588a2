"""Options that can't be right are refused with a line that names them."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.daemons.options import BadOptions, DaemonOptions

GOOD: dict[str, Any] = {
    "role": "shardkv",
    "gid": 1,
    "replica": 0,
    "listen": "127.0.0.1:7000",
    "peers": {0: "127.0.0.1:7000", 1: "127.0.0.1:7001"},
    "controllers": ("127.0.0.1:6000",),
    "data_dir": "d",
}


def test_good_options() -> None:
    options = DaemonOptions(**GOOD)
    assert options.address == "127.0.0.1:7000"
    assert options.name == "replica 0 of group 1"
    assert DaemonOptions(**{**GOOD, "advertise": "host:1"}).address == "host:1"
    assert options.redis_address is None
    assert DaemonOptions(**{**GOOD, "redis_listen": "127.0.0.9:6379"}).redis_address == "127.0.0.9:6379"
    for anywhere in ("0.0.0.0:6379", "[::]:6379"):
        assert DaemonOptions(**{**GOOD, "redis_listen": anywhere, "advertise": "host:1"}).redis_address == "host:6379"
    assert DaemonOptions(**{**GOOD, "role": "controller", "gid": 0}).name == "controller 0"
    assert DaemonOptions(**{**GOOD, "role": "coordinator"}).name == "coordinator 0"


@pytest.mark.parametrize(("timeout_ms", "heartbeat_ms"), [(100, 20), (500, 100), (5000, 100)])
def test_the_default_heartbeat_fits_any_election_timeout(timeout_ms, heartbeat_ms):
    assert DaemonOptions(**GOOD, election_timeout_ms=timeout_ms).heartbeat_ms == heartbeat_ms


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"replica": 3}, "--id 3"),
        ({"replica": -1}, "--id"),
        ({"gid": 0}, "--gid"),
        ({"listen": "nowhere"}, "--listen"),
        ({"listen": "h:0"}, "--listen"),
        ({"peers": {0: "a:1", 1: "a:1"}}, "--peers"),
        ({"peers": {0: "a:1", 1: "b"}}, "--peers"),
        ({"controllers": ()}, "--controllers"),
        ({"controllers": ("x",)}, "--controllers"),
        ({"advertise": "x"}, "--advertise"),
        ({"zone": "rack 1"}, "--zone"),
        ({"zone": "a\n"}, "--zone"),
        ({"zone": "z" * 64}, "--zone"),
        ({"metrics_listen": "x"}, "--metrics-listen"),
        ({"metrics_listen": "127.0.0.1:7000"}, "--metrics-listen is the same address as --listen"),
        ({"redis_listen": "x"}, "--redis-listen"),
        ({"redis_listen": "127.0.0.1:7000"}, "--redis-listen is the same address"),
        ({"redis_listen": "127.0.0.1:1", "metrics_listen": "127.0.0.1:1"}, "--redis-listen is the same address"),
        ({"redis_mode": "sentinel"}, "--redis-mode"),
        ({"redis_timeout_s": 3.5}, "--redis-timeout must be from 4s to 30s, not 3.5s"),
        ({"redis_timeout_s": 31}, "--redis-timeout must be from 4s to 30s, not 31s"),
        ({"redis_errors": "none"}, "--redis-errors"),
        ({"notify_keyspace_events": "kea"}, "--notify-keyspace-events takes the flags"),
        ({"shards": 0}, "--shards"),
        ({"shards": 16_385}, "--shards"),
        ({"snapshot_bytes": 0}, "--snapshot-bytes"),
        ({"snapshot_bytes_per_s": 1 << 19}, "--snapshot-bytes-per-s"),
        ({"reads": "dirty"}, "--reads"),
        ({"election_timeout_ms": 99}, "--election-timeout must be from 100ms to 5000ms, not 99ms"),
        ({"election_timeout_ms": 1_000_000}, "not 1000000ms; a number without a unit means seconds"),
        ({"heartbeat_interval_ms": 9}, "--heartbeat-interval must be from 10ms to 250ms"),
        ({"heartbeat_interval_ms": 101}, "--election-timeout (500ms) must be at least 5 times --heartbeat-interval"),
        ({"reads": "lease", "election_timeout_ms": 499}, "--reads lease needs an --election-timeout of at least 500ms"),
        ({"reads": "lease", "election_timeout_ms": 2000, "heartbeat_interval_ms": 375}, "to 250ms, not 375ms"),
        ({"data_dir": ""}, "--data-dir"),
        ({"role": "king"}, "king"),
        ({"role": "coordinator", "gid": 0}, "--gid"),
        ({"role": "coordinator", "controllers": ()}, "a coordinator needs --controllers"),
    ],
)
def test_bad_options(changes: dict[str, Any], named: str) -> None:
    with pytest.raises(BadOptions) as refusal:
        DaemonOptions(**{**GOOD, **changes})
    assert named in str(refusal.value) and "\n" not in str(refusal.value)
