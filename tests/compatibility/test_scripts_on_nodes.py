"""Scripts and programs for the baseline get the same output from every mix of its and today's clients and daemons.

Each combination has a new cluster of one node, so that the versions of keys are the same.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftkv
from tests.cli.clusters import clean_environment
from tests.compatibility.nodes import MixedNodes, initialized
from tests.compatibility.old_release import ROOT, VERSION, old_source
from tests.compatibility.procedure import DAY_S, NEW, release, version_number
from tests.compatibility.transcripts import CLIENTS, COLLECTIONS, in_all_forms, is_same
from tests.http.gateway import Gateway
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

VARYING = re.compile(r"\b[0-9a-f]{32}\b|\b127[.\d]+:\d+|\d{4}-\d\d-\d\dT[\d:.]+Z")
"""Transaction IDs, addresses and times."""
ONE_SHOTS = {
    "raftkv-kv import - --format csv --key id --record --prefix i:": 0,
    "raftkv-kv scan i: --null": 0,
    "raftkv-kv delete i:1 --if-version 999": 1,
    "raftkv-kv get absent --snapshot": 4,
    "raftkv-kv changes old/ --limit 4": 0,
    "raftkv-kv undo absent": 1,
    "raftkv-kv diff i: c: --keys": 9,
    "raftkv-ctl init": 1,
    "raftkv-ctl decommission {node}": 1,
}
"""Commands and their exit codes."""
CSV = b"id,name\n1,a\n2,b\n"
HOT = "hot --duration 0.2"
EVENTS = "events"
BACKUPS = (
    "backup {folder}/backup",
    "restore {folder}/backup --check",
    "backups {folder}/backup",
    "restore {folder}/backup --check --at 2200-01-01T00:00:00Z",
)
"""A client can back up only the cluster versions that it supports."""
REPORTS = {
    "raftkv-kv": ["locks"],
    "raftkv-ctl": [
        "nodes",
        "status --strict",
        "shards --sizes --duration 0.2",
        HOT,
        "slow --limit 3",
        "clients",
        "verify",
        "retain",
        "plan balance --by size",
        "balance --by size",
        "decommission {node} --cancel",
        "upgrade --dry-run",
        "lead 1/0",
        *BACKUPS,
        "query -1",
        "version",
        EVENTS,  # the last, because it prints several lines
    ],
}
"""Their values vary, so only the members and types of their JSON are compared, and the headings of their tables."""
REQUESTS = [
    ("PUT", "kv/h/1?ttl=1h", b"v", {}),
    ("PUT", "kv/h/1?keep_ttl", b"w", {"If-Match": "*"}),
    ("PUT", "kv/h/1", b"x", {"If-None-Match": "*"}),
    ("PUT", "kv?key=h/a/%FF", b"\xff", {}),
    ("POST", "append/h/1", b"!", {}),
    ("POST", "incr/h/n?by=2&max_ttl=1h", None, {}),
    ("POST", "incr/h/1", None, {}),
    ("POST", "txn", {"conditions": [{"key": "h/n", "value": "2"}], "operations": [{"op": "incr", "key": "h/n"}]}, {}),
    ("POST", "txn", {"conditions": [{"key": "h/n", "exists": False}], "operations": []}, {}),
    ("GET", "kv/h/1", None, {}),
    ("GET", "kv/absent", None, {}),
    ("GET", "keys?prefix=h/&reverse", None, {}),
    ("GET", "ls?prefix=h/", None, {}),
    ("GET", "count?prefix=h/", None, {}),
    ("GET", "snapshot?prefix=h/&keys_only", None, {}),
    ("GET", "keys?unknown", None, {}),
    ("HEAD", "watch", None, {}),
    ("DELETE", "kv/h/1", None, {}),
]
"""For the HTTP gateway of the client's release: the method, the target, the body and the headers."""


class Transcript(NamedTuple):
    lines: list[str]
    reports: dict[str, Any]
    headings: list[list[str]]


@contextmanager
def activity(cluster: MixedNodes) -> Iterator[None]:
    """Give the reports something to show: a hot key, a lock, and both kinds of clients."""
    done = threading.Event()

    def read() -> None:
        while not done.wait(0.02):
            kv.get("{tag}hot")

    with raftkv.connect(cluster.join, timeout_s=HANG_S) as kv, cluster.redis() as redis, ThreadPoolExecutor(1) as pool:
        assert redis.ask("SET", "{tag}hot", "v") == b"OK"
        with kv.lock("job", ttl_s=DAY_S):
            reading = pool.submit(read)
            try:
                yield
            finally:
                done.set()
            reading.result()


def reports(cluster: MixedNodes, client: str, omitted: Sequence[str]) -> tuple[dict[str, Any], list[list[str]]] | None:
    """Return the JSON and the headings, or None if a sample has missed the activity."""
    found, headings = {}, []
    for program, listed in REPORTS.items():
        commands = [command for command in listed if command not in omitted]
        script = "".join(f"{command} -o {form}\n" for form in ("json", "plain") for command in commands)
        script = script.format(node=cluster.join[0], folder=cluster.folder)
        lines = cluster.type(client, program, script.encode()).splitlines()
        found |= {command: json.loads(line) for command, line in zip(commands, lines, strict=False)}
        headings += [line.split() for line in lines[len(commands) :] if re.fullmatch(r"[A-Z/% ]+  [A-Z/% ]+", line)]
    is_sampled = found[HOT]["keys"] and any("CONFLICTS/S" in heading for heading in headings)
    return (found, headings) if is_sampled else None


def http_replies(cluster: MixedNodes, client: str) -> Iterator[str]:
    with Gateway(cluster.folder, "--controllers", cluster.addresses, environment=release(client)) as gateway:
        assert gateway.get("/v1/openapi.json").json["info"]["version"] == version_number(client)
        for method, target, body, headers in REQUESTS:
            reply = gateway.ask(method, f"/v1/{target}", body, headers)
            yield f"{method} {target}: {reply.status} {reply.headers['content-type']} {reply.headers['etag']}"
            yield re.sub(r'"ttl(_s)?":[\d.]+', r'"ttl\1":1', reply.body.decode())


def transcript(folder: Path, *, daemons: str, client: str) -> Transcript:
    omitted = BACKUPS if (daemons, client) == (NEW, VERSION) else ()
    with initialized(folder, daemons, "--slow-threshold", "0.001ms") as cluster:
        with cluster.redis() as redis:
            for command in COLLECTIONS:
                assert not isinstance(redis.ask(*command.split()), Exception)
        output = "".join(
            cluster.type(client, f"raftkv-{program}", in_all_forms(f"{program}.txt")) for program in ("ctl", "kv")
        )
        for command, code in ONE_SHOTS.items():
            ran = cluster.attempt(client, command.format(node=cluster.join[0]), CSV)
            assert ran.code == code, (command, ran)
            output += ran.out.decode() + "\n"
        output += cluster.type(client, "raftkv-kv scan i:")
        output += "\n".join(http_replies(cluster, client))
        secret = cluster.type(client, "raftkv-ctl", b"secret app\nallow app write app/\n").split()[0]
        program = [sys.executable, str(CLIENTS / "features.py"), cluster.addresses, secret]
        package = subprocess.check_output(program, env=clean_environment(**release(client)), text=True)
        assert Path(package).parent == (ROOT if client == NEW else old_source())
        with activity(cluster):
            shown = wait_until(lambda: reports(cluster, client, omitted))
    return Transcript(VARYING.sub("…", output).splitlines(), *shown)


def differences(expected: Any, found: Any, path: str = "") -> Iterator[str]:
    """Yield the paths of missing members and changed types. Null fits any type, and lists are compared by one item."""
    if isinstance(expected, dict) and isinstance(found, dict):
        for name, value in expected.items():
            yield from differences(value, found[name], f"{path}/{name}") if name in found else [f"{path}/{name}"]
    elif isinstance(expected, list) and isinstance(found, list):
        if expected and found:
            yield from differences(expected[0], found[0], path)
    elif len(types := {type(expected), type(found)} - {type(None)}) > 1 and types != {int, float}:
        yield path


def test_scripts_and_programs_work_with_either_client_and_either_daemons(tmp_path: Path) -> None:
    expected = transcript(tmp_path / "expected", daemons=VERSION, client=VERSION)
    assert len(expected.lines) > 200 and {"NAME", "NODE", "AGO", "ADDRESS"} <= {each[0] for each in expected.headings}
    for daemons, client in [(NEW, NEW), (NEW, VERSION), (VERSION, NEW)]:
        found = transcript(tmp_path / f"{daemons}-{client}", daemons=daemons, client=client)
        which = f"daemons: {daemons}, client: {client}"
        assert [pair for pair in zip(expected.lines, found.lines, strict=True) if not is_same(*pair)] == [], which
        for command, report in found.reports.items():
            assert list(differences(expected.reports[command], report)) == [], (which, command)
        assert found.headings == expected.headings, which
