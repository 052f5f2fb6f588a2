"""Measures `raftkv http`: its rates against etcd's JSON gateway, and its memory with idle watchers.

Each store is one group of three replicas. `h2load --h1` writes or reads one key with a value of 100 bytes, at etcd's
leader and at one gateway. Rounds alternate between the stores, and a ratio is the median of the rounds' ratios. This
needs `etcd`, `etcdctl` and `h2load`. Set RAFTKV_TEST_COMPILED to the folder with the compiled package.
"""

from __future__ import annotations

import json
import re
import statistics
import subprocess
import tempfile
import time
from base64 import b64encode
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.common import memory_of, parser_of, temporary_cluster
from bench.compare.measurements import cpu_s
from bench.compare.systems import Etcd
from raftkv.protocol.transport.descriptors import raise_limit
from tests.http.gateway import Gateway

VALUE = b"x" * 100


class Load(NamedTuple):
    method: str
    url: str
    body: bytes = b""

    def run(self, folder: Path, connections: int, seconds: float) -> float:
        """Return the requests per second. All must succeed, and a read must return the value."""
        (folder / "body").write_bytes(self.body)
        options = ["-H", f":method: {self.method}", *(["-d", str(folder / "body")] if self.body else [])]
        command = ["h2load", "--h1", "-c", str(connections), "-D", f"{int(seconds * 1000)}ms", *options, self.url]
        printed = subprocess.check_output(command, text=True)
        done, data_bytes = (int(re.findall(pattern, printed)[0]) for pattern in (r"(\d+) succeeded", r"\((\d+)\) data"))
        assert " 0 failed, 0 errored" in printed and " 0 3xx, 0 4xx, 0 5xx" in printed, printed
        assert len(self.body) >= len(VALUE) or data_bytes >= done * len(VALUE), printed
        return done / seconds


def rates(folder: Path, gateway: Gateway, connections: int, seconds: float, rounds: int) -> None:
    Etcd.check()
    etcd = Etcd(folder, 1)
    try:
        etcd.start()
        base, key, ours = f"http://{etcd.settle()}/v3/kv", {"key": b64encode(b"k").decode()}, f"{gateway.url}/v1/kv/k"
        pair = json.dumps({**key, "value": b64encode(VALUE).decode()}).encode()
        print(subprocess.check_output(["etcd", "--version"], text=True).splitlines()[0])
        for name, loads in {
            "put": (Load("PUT", ours, VALUE), Load("POST", f"{base}/put", pair)),
            "get": (Load("GET", ours), Load("POST", f"{base}/range", json.dumps(key).encode())),
        }.items():
            for load in loads:
                load.run(folder, connections, seconds / 2)
            before_s = cpu_s([gateway.popen.pid])
            measured = [[load.run(folder, connections, seconds) for load in loads] for _ in range(rounds)]
            cpu_us = 1e6 * (cpu_s([gateway.popen.pid]) - before_s) / sum(each * seconds for each, _ in measured)
            ratios = sorted(raftkv / other for raftkv, other in measured)
            raftkv, other = map(statistics.median, zip(*measured, strict=True))
            print(
                f"{name}: {raftkv:,.0f}/s, etcd {other:,.0f}/s, ratio {statistics.median(ratios):.2f} "
                f"({ratios[0]:.2f} to {ratios[-1]:.2f}), gateway CPU {cpu_us:.0f} µs"
            )
    finally:
        etcd.stop()


def watchers(gateway: Gateway, count: int, seconds: float) -> None:
    """Each watcher has a prefix of its own, so the SDK can't share their polls."""
    raise_limit()
    with ExitStack() as stack:
        streams = [stack.enter_context(gateway.watch(f"prefix=w/{number}/")) for number in range(count)]
        before_s = cpu_s([gateway.popen.pid])
        time.sleep(seconds)
        share = (cpu_s([gateway.popen.pid]) - before_s) / seconds
        print(f"{count} idle watchers: {memory_of(gateway.popen).peak_mb:.0f} MB, {share:.0%} of a core")
        for number, events in enumerate(streams):
            assert gateway.ask("PUT", f"/v1/kv/w/{number}/k", b"v").status == 200
            assert "changes" in next(each for each in events if each["event"] not in ("started", "progress"))


def main() -> None:
    parser = parser_of(__doc__)
    parser.add_argument("--only", choices=["rates", "watchers"])
    parser.add_argument("--connections", type=int, default=64)
    parser.add_argument("--seconds", type=float, default=4.0)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--watchers", type=int, default=1_000)
    options = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(dir=options.data_dir) as folder,
        temporary_cluster(folder) as cluster,
        Gateway(Path(folder), "--controllers", cluster.addresses) as gateway,
    ):
        if options.only != "watchers":
            rates(Path(folder), gateway, options.connections, options.seconds, options.rounds)
        if options.only != "rates":
            watchers(gateway, options.watchers, 3 * options.seconds)


if __name__ == "__main__":
    main()
