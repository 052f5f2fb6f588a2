"""The configuration file: below the environment, below the command line; what is wrong with it names file and key."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import click
import pytest

from raftkv.cli.exit_codes import UsageError
from raftkv.cli.main import _root
from raftkv.cli.settings.config_file import by_parameter, click_defaults, load
from raftkv.cli.tools.daemons import coordinator
from raftkv.cli.tools.local.cluster import _start
from raftkv.cli.tools.local.state import LocalProcess, LocalState
from raftkv.client.settings import CLIENT_KEYS, DAEMON, DAEMON_KEYS, SettingsFile, path_of
from tests.cli.clusters import run
from tests.manual import blocks
from tests.nobody import NOBODY


def write(directory: Path, text: str | bytes) -> Path:
    """The file where XDG_CONFIG_HOME=directory has it."""
    path = directory / "raftkv" / "config.toml"
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def loaded(directory: Path, text: str | bytes) -> SettingsFile:
    write(directory, text)
    return load({"XDG_CONFIG_HOME": str(directory)})


def test_where_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    assert path_of({}) == path_of({"XDG_CONFIG_HOME": "relative"}) == "/home/me/.config/raftkv/config.toml"
    assert path_of({"XDG_CONFIG_HOME": "/etc/xdg"}) == "/etc/xdg/raftkv/config.toml"
    assert path_of({"XDG_CONFIG_HOME": "/etc/xdg", "RAFTKV_CONFIG": "x.toml"}) == "x.toml"


def test_without_a_file_nothing_is_set(tmp_path: Path) -> None:
    for environment in ({"XDG_CONFIG_HOME": str(tmp_path)}, {"RAFTKV_CONFIG": ""}):
        config = load(environment)
        assert (dict(config.client), dict(config.daemon)) == ({}, {})


def test_all_keys(tmp_path: Path) -> None:
    config = loaded(
        tmp_path,
        """
        controllers = ["h:1", "h:2"]
        timeout = 5
        output = "JSON"
        tls_cert = "/etc/c.crt"
        tls_key = "keys/c.key"
        tls_ca = "~/ca.crt"
        [daemon]
        controllers = "h:1,h:2"
        snapshot_entries = 7
        log_format = "json"
        """,
    )
    assert config.client == {
        "controllers": ("h:1", "h:2"),
        "timeout": 5.0,
        "output": "json",
        "tls_cert": "/etc/c.crt",
        "tls_key": str(tmp_path / "raftkv" / "keys" / "c.key"),
        "tls_ca": str(Path.home() / "ca.crt"),
    }
    assert config.daemon == {"controllers": ("h:1", "h:2"), "snapshot_entries": 7, "log_format": "json"}


@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        ("timeot = 5", "unknown key timeot; valid keys are controllers, timeout, output, tls_cert, tls_key, tls_ca"),
        ("data_dir = '/x'", "unknown key data_dir; valid keys are"),
        ("[daemon]\npeers = 'h:1'", "unknown key daemon.peers; valid keys are controllers, snapshot_entries"),
        ("[daemon]\naccept_log_tail = true", "daemon.accept_log_tail can lose writes at every start"),
        ("[daemon]\nelection_timeout = 'long'", "daemon.election_timeout: 'long' is not a duration"),
        ("contexts = 5", "contexts must be a table: [contexts]"),
        ("[contexts]\na = 1", "contexts.a must be a table: [contexts.a]"),
        ("[contexts.a]\nuser = 'me'", "contexts.a.controllers is missing"),
        ("[contexts.a]\npassword = 'x'", "unknown key contexts.a.password; valid keys are controllers"),
        ("daemon = 5", "daemon must be a table: [daemon]"),
        ("timeout = true", "timeout: True is not a duration; use seconds"),
        ("timeout = 0", "timeout: '0' is out of range: a duration must be more than 0"),
        ("timeout = 'soon'", "timeout: 'soon' is not a duration"),
        ("timeout = [1]", "timeout: [1] is not a duration"),
        ("controllers = 5", "controllers: 5 is not a list of strings"),
        ("controllers = ['h:1', 2]", "controllers: ['h:1', 2] is not a list of strings"),
        ("controllers = []", "controllers: specify at least one HOST:PORT"),
        ("controllers = ['h']", "controllers: address 'h' is not HOST:PORT"),
        ("output = 'yaml'", "output: 'yaml' is not one of plain, json, table"),
        ("output = 1", "output: 1 is not one of"),
        ("tls_ca = 1", "tls_ca: 1 is not a quoted string"),
        ("tls_ca = ''", "tls_ca: '' is not a quoted string"),
        ("[daemon]\ncache_bytes = '1'", "daemon.cache_bytes: '1' is not a whole number"),
        ("[daemon]\ncache_bytes = true", "daemon.cache_bytes: True is not a whole number"),
        ("timeout = ", "config.toml is not TOML: Invalid value (at "),
        (b"output = '\xff'", "config.toml is not UTF-8: 'utf-8' codec can't decode"),
        ("timeout = 5".encode("utf-16"), "config.toml is UTF-16: save it as UTF-8"),
    ],
)
def test_what_is_wrong_names_file_and_key(tmp_path: Path, text: str | bytes, complaint: str) -> None:
    with pytest.raises(UsageError) as caught:
        loaded(tmp_path, text)
    assert str(tmp_path / "raftkv" / "config.toml") in str(caught.value)
    assert complaint in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_file_that_can_not_be_read(tmp_path: Path) -> None:
    path = write(tmp_path, "")
    path.unlink()
    path.mkdir()
    with pytest.raises(UsageError, match=f"can't read the configuration file {path}: Is a directory"):
        load({"XDG_CONFIG_HOME": str(tmp_path)})
    with pytest.raises(UsageError, match=r"/nope: no such file \(specified by RAFTKV_CONFIG\)"):
        load({"RAFTKV_CONFIG": "/nope"})


@pytest.mark.long
def test_flags_win_over_the_environment_and_that_over_the_file(tmp_path: Path) -> None:
    write(tmp_path, f"controllers = '{NOBODY}'\ntimeout = 0.25\n")

    def timeout_of(*arguments: str, variable: str = "") -> str:
        ran = run("raftkv-kv", *arguments, "get", "k", XDG_CONFIG_HOME=str(tmp_path), RAFTKV_TIMEOUT=variable)
        assert ran.code == 3 and NOBODY in ran.err
        return ran.err.split(" within ")[1].split(" s")[0]

    assert timeout_of() == "0.25"
    assert timeout_of(variable="0.5") == "0.5"
    assert timeout_of("--timeout", "0.75", variable="0.5") == "0.75"
    script = run(
        "raftkv-kv", "--timeout", "0.75", stdin=b"get k\n", XDG_CONFIG_HOME=str(tmp_path), RAFTKV_TIMEOUT="0.5"
    )
    assert " within 0.75 s" in script.err  # on a line too


@pytest.mark.long
def test_a_broken_file_is_a_usage_error_but_help_is_there(tmp_path: Path) -> None:
    path = write(tmp_path, "timeout = 'x'\n")
    for arguments in (("raftkv-kv", "get", "k"), ("raftkv-ctl", "status"), ("raftkv", "local", "status")):
        ran = run(*arguments, XDG_CONFIG_HOME=str(tmp_path))
        assert (ran.code, ran.out, ran.err.count("\n")) == (2, b"", 1)
        assert f"{path}: timeout: 'x' is not a duration" in ran.err
    for program in ("raftkv-kv", "raftkv"):
        assert run(program, "--help", XDG_CONFIG_HOME=str(tmp_path)).code == 0


@pytest.mark.cluster
def test_a_daemon_says_what_it_does_not_take(tmp_path: Path) -> None:
    path = write(tmp_path, "[daemon]\nlog_level = 'loud'\n")
    options = ("--id", "0", "--listen", NOBODY, "--peers", f"0={NOBODY}", "--data-dir", str(tmp_path / "d"))
    ran = run("raftkv", "controller", *options, XDG_CONFIG_HOME=str(tmp_path))
    assert ran.code == 2
    assert ran.err.startswith(f"raftkv controller: {path}: daemon.log_level: 'loud' is not one of 'debug'")


def test_the_daemon_table_has_every_lasting_option_of_a_node() -> None:
    options = {param.opts[0][2:].replace("-", "_"): param.name for param in _command("node").params}
    assert options.keys() ^ DAEMON_KEYS.keys() == {"accept_log_tail", "controllers"}
    assert set(options.values()) ^ by_parameter(DAEMON_KEYS).keys() == {"accept_log_tail", "controllers"}
    assert by_parameter(CLIENT_KEYS).keys() <= {param.name for param in _command("bench").params}


def test_a_node_needs_no_option_but_its_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = """[daemon]
    listen = "h:7000"
    join = ["h:7000", "i:7000"]
    data_dir = "data"
    zone = "a"
    election_timeout = 2
    heartbeat_interval = "150ms"
    slow_threshold = 0.25
    redis_listen = "h:6379"
    redis_mode = "cluster"
    redis_timeout = "12s"
    """
    started = []
    monkeypatch.setattr("raftkv.cli.tools.node.run_node", lambda *arguments: started.extend(arguments))
    _command("node").main([], standalone_mode=False, default_map=click_defaults(loaded(tmp_path, text))["node"])
    options, launcher, _ = started
    assert (options.address, options.join) == ("h:7000", ("h:7000", "i:7000"))
    assert options.shared.data_dir == str(tmp_path / "raftkv" / "data")
    assert launcher._shared_arguments["shardkv"] == [
        *("--zone=a", "--election-timeout=2000ms", "--heartbeat-interval=150ms", "--slow-threshold=0.25"),
        *("--redis-mode=cluster", "--redis-timeout=12.0"),
    ]


def test_salvage_takes_only_the_output_format_from_the_file() -> None:
    assert click_defaults(SettingsFile("f", {"output": "json", "timeout": "1"}))["salvage"] == {"output": "json"}


def _command(name: str) -> click.Command:
    command = _root().get_command(click.Context(click.Command("raftkv")), name)
    assert command is not None
    return command


def test_click_takes_the_values(monkeypatch: pytest.MonkeyPatch) -> None:
    seen: dict[str, Any] = {}
    monkeypatch.setattr(coordinator, "callback", lambda **options: seen.update(options))
    config = SettingsFile("f", daemon={"controllers": ("h:1",), "cache_bytes": 5, "log_level": "debug"})
    arguments = ["--id", "0", "--listen", "h:1", "--peers", "0=h:1", "--data-dir", "d", "--log-level", "error"]
    coordinator.main(arguments, standalone_mode=False, default_map=click_defaults(config)["coordinator"])
    assert (seen["controllers"], seen["cache_bytes"], seen["log_level"]) == (("h:1",), 5, "error")


def test_daemons_of_a_local_cluster_read_no_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    started: dict[str, Any] = {}
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **details: started.update(details))
    (tmp_path / "logs").mkdir()
    process = LocalProcess("controller", None, 0, "127.0.0.1:1")
    _start(tmp_path, LocalState(0, 1, 10, 1, [process]), process)
    assert started["env"]["RAFTKV_CONFIG"] == ""


@pytest.mark.long
def test_the_parser_is_imported_only_if_there_is_a_file(tmp_path: Path) -> None:
    code = (
        "import json, sys\n"
        "from raftkv.cli.interpreter.programs import main\n"
        f"main('raftkv-kv', ['--controllers', '{NOBODY}', '--timeout', '0.1', 'get', 'k'])\n"
        "print(json.dumps('tomllib' in sys.modules))\n"
    )

    def imported() -> bool:
        environment = {"XDG_CONFIG_HOME": str(tmp_path), "PATH": "/usr/bin:/bin"}
        done = subprocess.run([sys.executable, "-c", code], capture_output=True, env=environment, check=True)
        return bool(json.loads(done.stdout))

    assert not imported()
    write(tmp_path, "timeout = 5\n")
    assert imported()


def test_the_manual_names_every_key() -> None:
    (example,) = blocks("docs/using/shell.md", "toml")
    for key in (*CLIENT_KEYS, DAEMON):  # the keys of that table are the options of a node
        assert re.search(rf"\b{key}\b", example.text), key


def test_the_manuals_example_is_valid(tmp_path: Path) -> None:
    (example,) = blocks("docs/using/shell.md", "toml")
    assert list(loaded(tmp_path, example.text).contexts) == ["staging"]


def test_a_file_as_windows_saves_it_is_read(tmp_path: Path) -> None:
    text = '# settings\r\ncontrollers = ["h:1"]\r\n\r\n[daemon]\r\nlog_format = "json"'
    config = loaded(tmp_path, text.encode("utf-8-sig"))
    assert (config.client, config.daemon) == ({"controllers": ("h:1",)}, {"log_format": "json"})


def test_the_scrub_interval_may_exceed_a_day(tmp_path: Path) -> None:
    defaults = click_defaults(loaded(tmp_path, '[daemon]\nscrub_interval = "30d"'))["node"]
    (option,) = [param for param in _command("node").params if param.name == "scrub_interval_s"]
    assert defaults["scrub_interval_s"] == option.type("30d") == 30 * 86_400
