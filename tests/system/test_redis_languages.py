"""node-redis, go-redis and redis-rb each log in, scan, and run a MULTI and a script.

A missing library is skipped, unless RAFTKV_REDIS_CLIENTS=required. The Debian packages are node-redis, ruby-redis, and
golang-github-redis-go-redis-dev with golang-go 1.21 or later.

Debian 12 and 13 lack go-redis 9. Download it from unstable, with golang-github-cespare-xxhash-v2-dev and
golang-github-dgryski-go-rendezvous-dev. Unpack them with `dpkg -x FILE DIR`, and set GOPATH=DIR/usr/share/gocode. On
Debian 12, also put /usr/lib/go-1.23/bin of the backport golang-1.23-go first on PATH.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from raftkv.protocol.users import SCRIPT, WRITE
from tests.system.secured import Secured, secured  # noqa: F401 - a fixture

pytestmark = [pytest.mark.release, pytest.mark.cluster]

SESSIONS = Path(__file__).with_name("redis_languages")
TIMEOUT_S = 600
"""Go compiles the library first."""
ENVIRONMENT = {
    "NODE_PATH": "/usr/share/nodejs",
    "GOPATH": "/usr/share/gocode",
    **os.environ,
    "GO111MODULE": "off",
    "CGO_ENABLED": "0",
}


class Library(NamedTuple):
    """`probe` succeeds if the library is installed."""

    packages: str
    probe: list[str]
    session: list[str]


LIBRARIES = {
    "node": Library("node-redis", ["node", "-e", "require('redis')"], ["node", "session.js"]),
    "go": Library(
        "golang-go 1.21 or later and golang-github-redis-go-redis-dev",
        ["go", "list", "-deps", "github.com/redis/go-redis"],
        ["go", "run", "session.go"],
    ),
    "ruby": Library("ruby-redis", ["ruby", "-e", "require 'redis'"], ["ruby", "session.rb"]),
}


def run(command: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, cwd=SESSIONS, env=ENVIRONMENT, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )


@pytest.mark.parametrize("language", LIBRARIES)
def test_a_session(secured: Secured, language: str) -> None:  # noqa: F811
    library = LIBRARIES[language]
    if shutil.which(library.probe[0]) is None or run(library.probe).returncode:
        reason = f"the library isn't installed: on Debian, install {library.packages}"
        (pytest.fail if os.environ.get("RAFTKV_REDIS_CLIENTS") == "required" else pytest.skip)(reason)
    secured.add_users({language: {f"{language}/".encode(): WRITE, b"": SCRIPT}})
    session = run([*library.session, str(secured.ports[0]), language, secured.secrets[language]])
    assert session.returncode == 0, session.stderr
    seen = json.loads(session.stdout)
    print(language, seen.pop("version"), "pages:", seen["pages"])
    assert seen.pop("refusal").startswith("NOAUTH")
    assert sorted(seen.pop("keys")) == sorted(f"{language}/{number}" for number in range(300))
    assert seen.pop("pages") >= 30
    assert seen == {"user": language, "name": "session", "multi": [11, 12], "script": 16}
