"""Scripts and programs for a release since 0.4.0 get the same output from its commands and daemons as from today's.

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
from raftkv.protocol.levels import PRESENT
from tests.cli.clusters import clean_environment
from tests.compatibility.nodes import MixedNodes, initialized
from tests.compatibility.old_release import LEVELS, ROOT, VERSION, old_source
from tests.compatibility.procedure import DAY_S, NEW, release
from tests.compatibility.releases import releases_since
from tests.compatibility.transcripts import CLIENTS, COLLECTIONS, in_all_forms, is_same
from tests.waiting import HANG_S, wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1200)]

SCRIPTS = ("0.3.0", "0.4.0", "0.5.0")
"""The releases whose new features have scripts in clients/. Each release also runs those of the earlier ones."""
VARYING = re.compile(r"\b[0-9a-f]{32}\b|\b127[.\d]+:\d+")
"""Transaction IDs and addresses."""
ONE_SHOTS = {
    "raftkv-kv import - --format csv --key id --record --prefix i:": 0,
    "raftkv-kv scan i: --null": 0,
    "raftkv-kv delete i:1 --if-version 999": 1,
    "raftkv-kv get absent --snapshot": 4,
    "raftkv-ctl init": 1,
    "raftkv-ctl decommission {node}": 1,
}
"""Commands and their exit codes."""
CSV = b"id,name\n1,a\n2,b\n"
HOT = "hot --duration 0.2"
EVENTS = "events"
CATALOG = ("backups {folder}/backup", "restore {folder}/backup --check --at 2200-01-01T00:00:00Z")
BACKUPS = ("backup {folder}/backup", "restore {folder}/backup --check", *CATALOG)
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
SINCE_0_5_0 = (*CATALOG, EVENTS)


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


def transcript(folder: Path, version: str, *, daemons: str, client: str) -> Transcript:
    """Run what was written for `version`."""
    scripts = SCRIPTS[: SCRIPTS.index(version) + 1]
    omitted = () if "0.5.0" in scripts else SINCE_0_5_0
    if (daemons, client) == (NEW, version) and LEVELS[version] < PRESENT.highest:
        omitted += BACKUPS
    with initialized(folder, daemons, "--slow-threshold", "0.001ms") as cluster:
        with cluster.redis() as redis:
            for command in COLLECTIONS:
                assert not isinstance(redis.ask(*command.split()), Exception)
        output = ""
        for program in ("kv", "ctl"):
            script = b"".join(in_all_forms(f"{program}-{each}.txt") for each in scripts)
            output += cluster.type(client, f"raftkv-{program}", script)
        for command, code in ONE_SHOTS.items():
            ran = cluster.attempt(client, command.format(node=cluster.join[0]), CSV)
            assert ran.code == code, (command, ran)
            output += ran.out.decode() + "\n"
        output += cluster.type(client, "raftkv-kv scan i:")
        for each in scripts[1:]:  # test_cluster_version_2.py runs the program for 0.3.0, which logs in
            program = [sys.executable, str(CLIENTS / f"program_{each.replace('.', '_')}.py"), cluster.addresses]
            package = subprocess.check_output(program, env=clean_environment(**release(client)), text=True)
            assert Path(package).parent == (ROOT if client == NEW else old_source(client))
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


@releases_since("0.4.0")
def test_scripts_and_programs_work_with_either_client_and_either_daemons(version: str, tmp_path: Path) -> None:
    """Today's client meets old daemons only during an upgrade, so the next test covers that for older releases."""
    during_upgrade = [(version, NEW)] if version == VERSION else []
    check_transcripts(tmp_path, version, [(NEW, NEW), (NEW, version), *during_upgrade])


@pytest.mark.release
@pytest.mark.parametrize("version", [each for each in SCRIPTS[1:] if each != VERSION])
def test_scripts_and_programs_work_with_this_client_and_older_daemons(version: str, tmp_path: Path) -> None:
    check_transcripts(tmp_path, version, [(version, NEW)])


def check_transcripts(tmp_path: Path, version: str, combinations: Sequence[tuple[str, str]]) -> None:
    """Compare each combination of daemons and client with those of `version`."""
    expected = transcript(tmp_path / "expected", version, daemons=version, client=version)
    assert len(expected.lines) > 200 and {"NAME", "NODE", "AGO", "ADDRESS"} <= {each[0] for each in expected.headings}
    for daemons, client in combinations:
        found = transcript(tmp_path / f"{daemons}-{client}", version, daemons=daemons, client=client)
        which = f"daemons: {daemons}, client: {client}"
        assert [pair for pair in zip(expected.lines, found.lines, strict=True) if not is_same(*pair)] == [], which
        for command, report in found.reports.items():
            assert list(differences(expected.reports[command], report)) == [], (which, command)
        assert found.headings == expected.headings, which
