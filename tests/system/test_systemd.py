"""deploy/systemd: systemd takes the unit, and daemons that are started as the unit says make a cluster.

There is no systemd that runs services where tests run, so `Service` plays its part: variables, words, NOTIFY_SOCKET.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from raftkv.cli.exit_codes import ExitCode
from raftkv.cli.tools.secure.directory import INSTALLED, daemon_settings
from raftkv.cli.tools.secure.service import PROGRAM
from raftkv.daemons.process.main import STOP_S_MAX
from raftkv.node.children import KILL_AFTER_S
from raftkv.protocol.transport.descriptors import WANTED
from tests.cli.clusters import BIN, clean_environment, until_it_works
from tests.cli.tools.secure.handshakes import settings_in
from tests.manual import ROOT, script_with
from tests.waiting import HANG_S

pytestmark = pytest.mark.cluster

FOLDER = ROOT / "deploy" / "systemd"
UNIT = FOLDER / "raftkv@.service"
NODE_UNIT = FOLDER / "raftkv-node.service"
FOLLOWER_UNIT = FOLDER / "raftkv-follower.service"
DROP_IN = FOLDER / "secure.conf"
PAGE = "docs/operating/hand-started.md"
NETWORK = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}."
"""Stands for 10.0.0.: other tests have other addresses of the loopback network."""
ShellFor = Callable[[str], tuple[str, dict[str, str]]]


def settings(name: str, file: Path = UNIT) -> list[str]:
    """The values that the unit gives to a setting, in their order."""
    return re.findall(rf"^{name}=(.*)$", file.read_text(encoding="utf-8"), re.MULTILINE)


def verify(path: Path, text: str) -> str:
    """What systemd has to say against a unit."""
    path.write_text(text.replace(PROGRAM, sys.executable), encoding="utf-8")
    done = subprocess.run(["systemd-analyze", "verify", "--man=no", path], capture_output=True, text=True, check=False)
    return done.stderr + (f"exit status {done.returncode}" if done.returncode else "")


@pytest.mark.parametrize("unit", [UNIT, NODE_UNIT, FOLLOWER_UNIT], ids=["daemon", "node", "follower"])
def test_systemd_takes_the_unit(tmp_path: Path, unit: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        reason = "systemd-analyze isn't installed: on Debian and Ubuntu it is in the package systemd"
        (pytest.fail if os.environ.get("RAFTKV_SYSTEMD") == "required" else pytest.skip)(reason)
    path, text = tmp_path / unit.name, unit.read_text(encoding="utf-8")
    assert verify(path, text) == ""
    assert "UMasks" in verify(path, text.replace("UMask", "UMasks"))
    drop_in = tmp_path / f"{unit.name}.d" / DROP_IN.name
    drop_in.parent.mkdir()
    shutil.copy(DROP_IN, drop_in)
    assert verify(path, text) == ""
    drop_in.write_text(DROP_IN.read_text(encoding="utf-8").replace("LoadCredential", "LoadSecret"), encoding="utf-8")
    assert "LoadSecret" in verify(path, text)


def test_the_drop_in_passes_the_files_of_raftkv_secure_as_credentials() -> None:
    wanted = daemon_settings(Path("%d"))
    assert settings_in("\n".join(settings("Environment", DROP_IN))) == wanted
    names = [Path(value).name for value in wanted.values() if value.startswith("%d")]
    assert settings("LoadCredential", DROP_IN) == [f"{name}:{INSTALLED / name}" for name in names]


def test_the_reloading_drop_in_names_the_installed_files() -> None:
    drop_in = FOLDER / "secure-reload.conf"
    assert settings_in("\n".join(settings("Environment", drop_in))) == daemon_settings(INSTALLED)


def test_its_numbers_are_those_of_the_daemon() -> None:
    assert [int(text) for text in settings("TimeoutStopSec")] == [STOP_S_MAX + 8]
    assert [int(text) for text in settings("LimitNOFILE")] == [WANTED]
    assert settings("RestartPreventExitStatus") == [f"{ExitCode.USAGE:d} {os.EX_CONFIG}"]


def test_script_workers_are_left_to_the_daemon() -> None:
    assert (settings("KillMode"), settings("OOMPolicy")) == (["mixed"], ["continue"])


@pytest.mark.parametrize("unit", [UNIT, NODE_UNIT], ids=["daemon", "node"])
def test_home_directories_appear_empty_instead_of_unreadable(unit: Path) -> None:
    """A missing settings file is fine, but an unreadable one is an error, so nothing starts with ProtectHome=yes."""
    assert settings("ProtectHome", unit) == ["tmpfs"]


def test_node_unit_differs_only_in_its_command_files_and_timeouts() -> None:
    daemon, node = (
        {line for line in unit.read_text(encoding="utf-8").splitlines() if not line.startswith("#")}
        for unit in (UNIT, NODE_UNIT)
    )
    assert {line.partition("=")[0] for line in daemon ^ node} == {
        *("Description", "ExecStart", "Environment", "EnvironmentFile", "RequiresMountsFor", "StateDirectory"),
        *("TimeoutStartSec", "TimeoutStopSec", "WatchdogSec"),
    }
    (timeout_s,) = settings("TimeoutStopSec", NODE_UNIT)
    assert int(timeout_s) > KILL_AFTER_S


def test_follower_has_the_nodes_sandbox_but_not_its_account() -> None:
    follower, node = (unit.read_text("utf-8").split("CapabilityBoundingSet=")[1] for unit in (FOLLOWER_UNIT, NODE_UNIT))
    assert follower == node
    assert settings("User", FOLLOWER_UNIT) == ["raftkv-follower"]
    assert settings("Restart", FOLLOWER_UNIT) == ["always"]


class Service:
    """`systemctl start raftkv@NAME`, or raftkv-NAME for "node" and "follower", on 10.0.0.MACHINE, with disk `folder`.

    With `credentials`, the host's folder from `raftkv secure`, the unit has the drop-in; the follower's folder has its
    own files. `enabled` are the variables that the operator has uncommented in NAME.env.
    """

    def __init__(
        self,
        folder: Path,
        machine: int,
        name: str,
        credentials: Path | None = None,
        enabled: tuple[str, ...] = (),
    ) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        address = f"raftkv-test-{NETWORK}{machine}-{name}"
        self._socket.bind(f"\0{address}")
        self._socket.settimeout(HANG_S)
        variables = {"NOTIFY_SOCKET": f"@{address}"}
        unit = {"node": NODE_UNIT, "follower": FOLLOWER_UNIT}.get(name, UNIT)
        for seconds in settings("WatchdogSec", unit):
            variables["WATCHDOG_USEC"] = f"{seconds}000000"
        assigned = settings("Environment", unit)
        if credentials is not None and unit != FOLLOWER_UNIT:
            assigned += settings("Environment", DROP_IN)
        for path in settings("EnvironmentFile", unit):
            text = (FOLDER / Path(path.replace("%i", name)).name).read_text(encoding="utf-8")
            text = re.sub(r"(?m)^(RAFTKV_ID=|#?(?:HOST|\w+_LISTEN)=10\.0\.0\.)1", rf"\g<1>{machine}", text)
            assigned += [line[1:] if line[1:].partition("=")[0] in enabled else line for line in text.splitlines()]
        for line in assigned:
            if line and not line.startswith("#"):
                variable, _, value = line.partition("=")
                value = value.replace("%d", str(credentials)).replace("/var/lib", "%S")
                variables[variable] = value.replace("%S", str(folder)).replace("%i", name).replace("10.0.0.", NETWORK)
        (command,) = settings("ExecStart", unit)
        words = [re.sub(r"\$\{?(\w+)\}?", lambda found: variables[found[1]], word) for word in command.split()]
        assert words[0] == PROGRAM
        self.folder = folder
        folder.mkdir(exist_ok=True)
        with (folder / f"{name}.log").open("ab") as log:
            self.process = subprocess.Popen(
                [BIN / "raftkv", *words[1:]], env=clean_environment(**variables), stdout=log, stderr=log
            )

    def hear(self) -> dict[str, str]:
        """The next message that the daemon sends."""
        return dict(line.split("=", 1) for line in self._socket.recv(4096).decode().splitlines())

    def stop(self) -> int:
        self.process.send_signal(signal.SIGTERM)
        status = self.process.wait(HANG_S)
        self._socket.close()
        return status


def need_loopback() -> None:
    if not Path("/proc/sys/net/ipv4").exists():
        pytest.skip("only Linux has all of 127.0.0.0/8")


def test_a_daemon_alone_says_what_it_waits_for(tmp_path: Path) -> None:
    need_loopback()
    service = Service(tmp_path, 1, "controller")
    try:
        ready = service.hear()
        assert ready["READY"] == "1"
        assert f"waits for 2 at {NETWORK}2:7000, 3 at {NETWORK}3:7000" in ready["STATUS"]
    finally:
        assert service.stop() == 0


def test_daemon_file_overrides_the_machines_replica_id(tmp_path: Path) -> None:
    need_loopback()
    service = Service(tmp_path, 4, "controller", enabled=("RAFTKV_ID",))
    try:
        assert f"waits for 1 at {NETWORK}1:7000, 3 at {NETWORK}3:7000" in service.hear()["STATUS"]
    finally:
        assert service.stop() == 0


def test_node_starts_with_all_example_settings(tmp_path: Path) -> None:
    need_loopback()
    service = Service(tmp_path, 5, "node", enabled=("RAFTKV_ZONE", "RAFTKV_METRICS_LISTEN", "RAFTKV_REDIS_LISTEN"))
    try:
        ready = service.hear()
        assert ready["READY"] == "1"
        assert "controllers" in ready["STATUS"]
        assert [service.hear()["WATCHDOG"] for _ in range(2)] == ["1", "1"]
        assert (tmp_path / "raftkv" / "node").exists()
    finally:
        assert service.stop() == 0


@pytest.fixture(scope="module")
def shell_for(tmp_path_factory: pytest.TempPathFactory) -> ShellFor:
    """Installs the credentials as the page does, on machines whose /etc/raftkv is the folder ./HOST.

    Returns a function that gives a script the page's context, and an environment on the administrator's machine.
    """
    need_loopback()
    home = tmp_path_factory.mktemp("administrator")
    environment = clean_environment(PATH=f"{BIN}{os.pathsep}{os.environ['PATH']}", XDG_CONFIG_HOME=str(home))
    ssh = 'ssh() { raftkv "${@:3}" --dir "${1#root@}"; }\n'
    install = (ssh + script_with("raftkv secure", PAGE, "Install")).replace("10.0.0.", NETWORK)
    subprocess.run(["bash", "-ec", install], env=environment, cwd=home, check=True, timeout=HANG_S)
    export = script_with("raftkv-ctl join", PAGE, "With systemd").splitlines()[0]
    assert export.startswith("export ")
    return lambda script: (f"cd {home}; {export}\n{script}".replace("10.0.0.", NETWORK), environment)


def credentials_of(machine: int, shell_for: ShellFor) -> Path:
    return Path(shell_for("")[1]["XDG_CONFIG_HOME"], f"{NETWORK}{machine}", INSTALLED.name)


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory, shell_for: ShellFor) -> Iterator[dict[tuple[int, str], Service]]:
    """The services that the page starts on three machines, by machine and name."""
    need_loopback()
    install = script_with("enable --now", PAGE, "With systemd")
    names = re.findall(r"raftkv@(\w+)", install.split("enable --now")[1])
    assert sorted(names) == ["controller", "coordinator", "group1"]
    started: dict[tuple[int, str], Service] = {}
    try:
        for machine in (1, 2, 3):
            folder = tmp_path_factory.mktemp(f"machine{machine}")
            for name in names:
                started[machine, name] = Service(folder, machine, name, credentials_of(machine, shell_for))
        yield started
    finally:
        ended = [service.stop() for service in started.values()]
    assert ended == [0] * 9


def type_in(script: str, shell_for: ShellFor) -> str:
    """What a command prints at last, as the administrator would type it."""
    return until_it_works(*shell_for(script)).splitlines()[-1]


@pytest.mark.long
def test_three_machines_as_the_page_sets_them_up(services: dict[tuple[int, str], Service], shell_for: ShellFor) -> None:
    for service in services.values():
        assert service.hear()["READY"] == "1"
    _, *commands = script_with("raftkv-ctl join", PAGE, "With systemd").splitlines()
    assert [type_in(command, shell_for) for command in commands] == ["OK", "healthy", "OK"]
    anonymous = "raftkv-kv --controllers 10.0.0.1:7000 --tls-ca pki/ca.pem get greeting"
    assert type_in(f"RAFTKV_CONFIG= {anonymous}; echo $?", shell_for) == "1"
    host = "unset RAFTKV_CONTEXT; set -a; . 10.0.0.1/secure/daemon.env"
    assert "replica 1 of group 1" in until_it_works(*shell_for(f"{host}; raftkv health --listen 10.0.0.1:7100"))


@pytest.mark.long
def test_follower_runs_as_the_page_sets_it_up(
    services: dict[tuple[int, str], Service], shell_for: ShellFor, tmp_path: Path
) -> None:
    stubs = f'ssh() {{ :; }}; scp() {{ cp "$1" "$2" {tmp_path}; }}\n'
    type_in(stubs + script_with("secret follower", "docs/operating/nodes.md", "Continuous backup"), shell_for)
    loaded = [line.split(":") for line in settings("LoadCredential", FOLLOWER_UNIT)]
    assert sorted(loaded) == sorted([path.name, f"/etc/raftkv-follower/{path.name}"] for path in tmp_path.iterdir())
    (state,) = settings("StateDirectory", FOLLOWER_UNIT)
    (tmp_path / state).mkdir()
    follower = Service(tmp_path, 9, "follower", tmp_path)
    try:
        type_in("raftkv-ctl status | grep 'the continuous backup can restore'", shell_for)
    finally:
        assert follower.stop() == 0, (tmp_path / "follower.log").read_text()
    assert (tmp_path / state / "kv" / "backup-000001.json").exists()
    assert type_in("raftkv-ctl backup --unfollow", shell_for) == "OK"


@pytest.mark.long
def test_a_lost_disk(services: dict[tuple[int, str], Service], shell_for: ShellFor) -> None:
    lost = services[2, "group1"]
    assert lost.stop() == 0
    shutil.rmtree(lost.folder / "raftkv" / "group1")
    services[2, "group1"] = again = Service(lost.folder, 2, "group1", credentials_of(2, shell_for))
    while "`raftkv-ctl replace 1/2" not in again.hear()["STATUS"]:
        pass
    assert type_in("raftkv-ctl replace 1/2", shell_for) == "OK"
    assert type_in("raftkv-ctl status", shell_for) == "healthy"
    while again.hear()["STATUS"] != "ready":
        pass


@pytest.mark.release
def test_a_rolling_upgrade_of_one_machine(services: dict[tuple[int, str], Service], shell_for: ShellFor) -> None:
    systemctl = 'systemctl() { echo "systemctl $*"; read -r; }\n'
    upgrade = script_with("systemctl stop", PAGE, "With systemd")
    upgrade = upgrade.replace("/opt/raftkv/bin/pip", "echo pip")
    script, environment = shell_for(systemctl + upgrade)
    restarted, previous = [], ""
    with subprocess.Popen(
        ["bash", "-ec", script], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as shell:
        assert shell.stdin is not None
        assert shell.stdout is not None
        try:
            for line in shell.stdout:
                names = re.findall(r"raftkv@(\w+)", line)
                if line.startswith("systemctl stop"):
                    assert previous == "healthy\n"
                    assert {services[3, name].stop() for name in names} == {0}
                elif line.startswith("pip install"):
                    assert all(each.process.poll() == 0 for (machine, _), each in services.items() if machine == 3)
                elif line.startswith("systemctl start"):
                    assert previous.startswith("pip install")
                    for name in names:
                        services[3, name] = Service(services[3, name].folder, 3, name, credentials_of(3, shell_for))
                        assert services[3, name].hear()["READY"] == "1"
                    restarted += names
                if line.startswith("systemctl"):
                    print(file=shell.stdin, flush=True)
                previous = line
        finally:
            shell.kill()
    assert (sorted(restarted), previous) == (sorted(name for machine, name in services if machine == 3), "healthy\n")
