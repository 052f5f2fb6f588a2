"""Each program sends a secret only where it may. The programs are told that no address is on loopback."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

REMOTE = """
import sys, raftkv.protocol.addresses
raftkv.protocol.addresses.is_loopback = lambda ip_address: False
import raftkv.cli.main
sys.argv.pop(0)
exec(sys.argv[0]) if "(" in sys.argv[0] else getattr(raftkv.cli.main, sys.argv[0].replace("-", "_"))()
"""
BENCH = ["raftkv", "bench", "--duration", "0.2", "--warmup", "0", "--keys", "2", "--clients", "1", "--scenario", "get"]
PROGRAMS = {
    "one-shot read": ["raftkv-kv", "get", "k"],
    "one-shot write": ["raftkv-kv", "put", "k", "value"],
    "script": ["raftkv-kv"],
    "status": ["raftkv-ctl", "status"],
    "top": ["raftkv", "top"],
    "bench": BENCH,
    "blocking SDK": ["raftkv.connect().get('k')"],
    "asyncio SDK": ["import asyncio; asyncio.run(raftkv.connect_async().get('k'))"],
}
REFUSAL = "refusing to transfer the user's secret without TLS"
programs = pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)


def run(*arguments, **variables):
    environment = {**os.environ, **{f"RAFTKV_{name.upper()}": text for name, text in variables.items()}}
    command = [sys.executable, "-c", REMOTE, *arguments]
    return subprocess.run(command, env=environment, input="get k\n", capture_output=True, text=True, check=False)


@pytest.fixture
def settings(secured, tmp_path):
    """Return a function that writes a settings file, in which OWN stands for the cluster's address and login."""
    (tmp_path / "secret").write_text(secured.secret)

    def write(text):
        own = f"controllers = '{secured.controllers[0]}'\nuser = 'app'\npassword_file = 'secret'"
        (tmp_path / "config.toml").write_text(text.replace("OWN", own))
        return str(tmp_path / "config.toml")

    return write


@programs
def test_a_secret_needs_the_switch(settings, program):
    refused = run(*program, config=settings("OWN"), timeout="1h")  # a retry would outlast the test
    assert refused.returncode == 1 and REFUSAL in refused.stderr and "--insecure" in refused.stderr
    allowed = run(*program, config=settings("OWN\ninsecure = true"))
    assert allowed.returncode in (0, 5), allowed.stderr


@programs
def test_other_controllers_get_no_credentials_and_the_error_says_why(secured, settings, program):
    other = secured.controllers[0].replace("127.0.0.1", "localhost")
    ran = run(*program, config=settings("OWN\ninsecure = true"), controllers=other)
    assert ran.returncode == 1 and "not authenticated" in ran.stderr
    assert f"(user, password_file, insecure) were not used, because {other} is not among" in ran.stderr


GET = ["raftkv-kv", "get", "k"]
DIFF = ["raftkv-kv", "diff", "k", "k", "--other-context", "b"]


@pytest.mark.parametrize(
    ("arguments", "variables", "file", "is_allowed"),
    [
        ([*GET, "--insecure"], {}, "OWN", True),
        (GET, {"insecure": "1"}, "OWN", True),
        (GET, {"insecure": "0"}, "insecure = true\nOWN", False),
        ([*GET, "--insecure=no"], {"insecure": "1"}, "insecure = true\nOWN", False),
        (GET, {"context": "b"}, "[contexts.b]\nOWN\ninsecure = true", True),
        (GET, {"context": "b", "insecure": "1"}, "[contexts.b]\nOWN", True),
        (GET, {"context": "b"}, "insecure = true\n[contexts.b]\nOWN", False),
        (["raftkv", "top"], {"context": "b"}, "insecure = true\n[contexts.b]\nOWN", False),
        (DIFF, {}, "insecure = true\nOWN\n[contexts.b]\nOWN", False),
        ([*DIFF, "--insecure"], {}, "OWN\n[contexts.b]\nOWN", True),
        (["raftkv.connect(insecure=True).get('k')"], {}, "OWN", True),
        (["raftkv.connect(insecure=False).get('k')"], {"insecure": "1"}, "OWN", False),
    ],
)
def test_precedence_of_the_switch(settings, arguments, variables, file, is_allowed):
    ran = run(*arguments, config=settings(file), **variables)
    assert (ran.returncode, REFUSAL in ran.stderr) == ((0, False) if is_allowed else (1, True)), ran.stderr
