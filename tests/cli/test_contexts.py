"""Named clusters: every client selects the same cluster, and none takes another cluster's secrets there."""

import os

import click
import pytest

from raftkv.cli import quick
from raftkv.cli.exit_codes import UsageError
from raftkv.cli.interpreter import programs
from raftkv.cli.main import _root
from raftkv.cli.settings.credentials import click_target, context_session
from raftkv.cli.tools.top.screen import top
from raftkv.client.connecting import _arguments
from raftkv.protocol.errors import BadRequest

SETTINGS = """
controllers = "top:1"
timeout = 7
user = "top"
password_file = "top.secret"

[contexts.open]
controllers = "open:1"

[contexts.prod]
controllers = ["prod:1", "prod:2"]
timeout = 3
user = "app"
password_file = "app.secret"
"""


@pytest.fixture(autouse=True)
def settings(tmp_path, monkeypatch):
    for name in ("top", "app"):
        (tmp_path / f"{name}.secret").write_text(f"secret-of-{name}")
    (tmp_path / "config.toml").write_text(SETTINGS)
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("RAFTKV_CONTEXT", "")  # so that a value that the program sets is undone
    monkeypatch.delenv("RAFTKV_CONTEXT")


def general_path(arguments, monkeypatch):
    sessions = []
    monkeypatch.setattr(programs, "_script", lambda session, *_: sessions.append(session))
    programs._run("raftkv-ctl", arguments, os.environ)
    (session,) = sessions
    login = session._connector._arguments
    assert login["ssl"] is None and "cluster_key" not in login
    return session.settings.controllers, session.settings.timeout_s, login.get("user"), login.get("password")


def fast_path(arguments, monkeypatch):
    *_, found = quick._parse([*arguments, "get", "k"])
    user, secret = found["login"] or (None, b"")
    assert found["ssl"] is None
    return found["controllers"], found["timeout"], user, secret.decode() or None


def click_command(arguments, monkeypatch):
    monkeypatch.setattr(top, "callback", lambda **_: click_target())
    target = _root().main(["top", *arguments], standalone_mode=False)
    assert target.arguments["ssl"] is None and "cluster_key" not in target.arguments
    return target.controllers, target.timeout_s, target.arguments.get("user"), target.arguments.get("password")


def sdk(arguments, monkeypatch):
    if arguments:
        pytest.skip("the SDK has no options")
    found = _arguments(None, None, None, None)
    assert found["ssl"] is None and found["cluster_key"] is None
    return found["controllers"], found["timeout_s"], found["user"], found["password"]


each_client = pytest.mark.parametrize("client", [general_path, fast_path, click_command, sdk])
FOREIGN = {"CONTROLLERS": "env:1", "USER": "env", "PASSWORD": "x", "TLS_CA": "/no/ca", "CLUSTER_KEY": "/no/key"}
PROD = ("prod:1", "prod:2"), 3, "app", "secret-of-app"


@each_client
@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        ("", {}, (("top:1",), 7, "top", "secret-of-top")),
        ("--context prod", {**FOREIGN, "CONTEXT": "open"}, PROD),
        ("", {**FOREIGN, "CONTEXT": "prod"}, PROD),
        ("", {**FOREIGN, "CONTEXT": "open"}, (("open:1",), 7, None, None)),
        ("", {"CONTEXT": "prod", "TIMEOUT": "9"}, (PROD[0], 9, *PROD[2:])),
        ("--context=prod --controllers prod:2", {}, (("prod:2",), *PROD[1:])),
        ("--controllers other:1", {"CONTEXT": "prod"}, (("other:1",), 7, None, None)),
        ("--controllers top:1", {"CONTEXT": "prod"}, (("top:1",), 7, "top", "secret-of-top")),
        ("--context=prod --controllers other:1", {}, (("other:1",), 3, None, None)),
    ],
)
def test_precedence(client, arguments, variables, expected, monkeypatch):
    for name, text in variables.items():
        monkeypatch.setenv(f"RAFTKV_{name}", text)
    assert client(arguments.split(), monkeypatch) == expected


@each_client
def test_an_unknown_context_is_refused_with_the_known_ones(client, monkeypatch):
    monkeypatch.setenv("RAFTKV_CONTEXT", "prdo")
    with pytest.raises((UsageError, ValueError, BadRequest), match=r"unknown context 'prdo' in .*; it has open, prod"):
        client([], monkeypatch)
    assert programs.main("raftkv-kv", ["get", "k"]) == 2


@pytest.mark.parametrize("client", [general_path, click_command])
@pytest.mark.parametrize(("arguments", "variable"), [(["--context="], "prod"), (["--context", ""], "prod"), ([], "")])
def test_empty_context_is_refused(client, arguments, variable, monkeypatch):
    monkeypatch.setenv("RAFTKV_CONTEXT", variable)
    with pytest.raises(ValueError, match="is empty"):
        fast_path(arguments, monkeypatch)
    with pytest.raises(UsageError, match=r"(--context|RAFTKV_CONTEXT) is empty"):
        client(arguments, monkeypatch)


@each_client
def test_every_client_accepts_a_protected_context(client, monkeypatch, tmp_path):
    (tmp_path / "config.toml").write_text(f"{SETTINGS}protected = true")
    monkeypatch.setenv("RAFTKV_CONTEXT", "prod")
    assert client([], monkeypatch) == PROD


def test_programs_that_a_command_runs_inherit_its_context(monkeypatch):
    monkeypatch.setenv("RAFTKV_CONTROLLERS", "not an address")
    general_path(["--context", "prod"], monkeypatch)
    assert general_path([], monkeypatch) == PROD


def test_daemons_and_the_local_cluster_ignore_the_context(monkeypatch):
    monkeypatch.setenv("RAFTKV_CONTEXT", "unknown")
    command = _root().get_command(click.Context(_root()), "coordinator")
    monkeypatch.setattr(command, "callback", lambda **options: options["controllers"])
    arguments = ["--id", "0", "--listen", "h:1", "--peers", "0=h:1", "--data-dir", "d", "--controllers", "c:1"]
    assert _root().main(["coordinator", *arguments], standalone_mode=False) == ("c:1",)


def session_of(arguments, monkeypatch):
    sessions = []
    monkeypatch.setattr(programs, "_script", lambda session, *_: sessions.append(session))
    programs._run("raftkv-kv", arguments, os.environ)
    return sessions[0]


@pytest.mark.parametrize("name", ["open", "prod"])
@pytest.mark.parametrize("shared", [[], ["--timeout", "2"]])
@pytest.mark.parametrize("first", [[], ["--controllers", "x:1", "--user", "env"], ["--context", "prod"]])
def test_session_in_context_equals_the_option_and_inherits_no_credentials(first, shared, name, monkeypatch):
    monkeypatch.setenv("RAFTKV_USER", "env")
    monkeypatch.setenv("RAFTKV_PASSWORD", "secret-of-env")
    session = session_of([*first, *shared], monkeypatch)
    for variable, text in FOREIGN.items():
        monkeypatch.setenv(f"RAFTKV_{variable}", text)
    other, expected = context_session(session, name), session_of(["--context", name, *shared], monkeypatch)
    assert other.settings == expected.settings
    assert other._connector._arguments == expected._connector._arguments


@pytest.mark.parametrize("name", ["", "nope"])
def test_session_in_unknown_context_lists_the_contexts(name, monkeypatch):
    with pytest.raises(UsageError, match="has open, prod"):
        context_session(session_of([], monkeypatch), name)
