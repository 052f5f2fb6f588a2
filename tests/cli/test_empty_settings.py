"""An empty option or variable of `raftkv` never selects another cluster, or turns off protection."""

import pytest

from raftkv.cli import interrupts, main

ADDRESS = "127.0.0.1:1"
"""No daemon starts, so nothing listens here or connects."""
NODE = f"node --listen {ADDRESS} --join {ADDRESS} --data-dir d"
CONTROLLER = f"controller --id 0 --listen {ADDRESS} --peers 0={ADDRESS} --data-dir d"
PROTECTIONS = ("--auth", "--cluster-key", "--tls-cert", "--tls-key", "--tls-ca")


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Run `raftkv` up to the point where it would act, and return its exit code and its message."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "config.toml").write_text(f'[daemon]\ndata_dir = "other"\njoin = "{ADDRESS}"')
    monkeypatch.setenv("RAFTKV_CONFIG", "config.toml")
    for name in ("raise_once", "ignore"):  # leave pytest's signal handlers alone
        monkeypatch.setattr(interrupts, name, lambda: None)
    for name in ("cli.tools.node.run_node", "daemons.process.main.run_daemon", "cli.tools.local.cluster.down"):
        monkeypatch.setattr(f"raftkv.{name}", lambda *_, **__: 0)
    return lambda line, *more: (main._run_click([*line.split(), *more]), capsys.readouterr().err)


@pytest.mark.parametrize(
    ("line", "option"),
    [
        *((daemon, option) for daemon in (NODE, CONTROLLER) for option in PROTECTIONS),
        (f"node --listen {ADDRESS}", "--data-dir"),
        (f"node --listen {ADDRESS}", "--join"),
        ("local down --wipe", "--data-dir"),
        ("http", "--https-cert"),
        ("http", "--https-key"),
    ],
)
def test_empty_option_and_variable_are_refused(run, monkeypatch, line, option):
    code, message = run(line, option, "")
    assert code == 2 and f"{option} is empty" in message
    variable = "RAFTKV_" + option[2:].upper().replace("-", "_")
    monkeypatch.setenv(variable, "")
    code, message = run(line)
    assert code == 2 and f"{variable} is empty" in message and "unset it" in message


@pytest.mark.parametrize("variable", ["RAFTKV_DATA_DIR", "RAFTKV_ZONE", "RAFTKV_REDIS_LISTEN", "RAFTKV_LOG_FORMAT"])
def test_empty_variable_that_is_overridden_or_harmless_is_ignored(run, monkeypatch, variable):
    monkeypatch.setenv(variable, "")
    assert run(NODE) == (0, "")


@pytest.mark.parametrize("line", ["secure --hosts a", f"{NODE} --audit-log", "bench --chart"])
def test_empty_path_is_not_the_current_directory(run, line):
    code, message = run(line, "")
    assert code == 2 and "the path is empty" in message
