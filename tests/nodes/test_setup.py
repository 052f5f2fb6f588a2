"""A new user follows nodes.md and certificates.md word for word, on machines in namespaces."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.cli.clusters import until_it_works
from tests.manual import agrees, blocks, script_with, steps
from tests.nodes.machines import machines
from tests.nodes.network import SUBNET
from tests.waiting import HANG_S

pytestmark = pytest.mark.cluster

NODES, CERTIFICATES = "docs/operating/nodes.md", "docs/operating/certificates.md"
SETUP = "ssh root@10.0.0.1 /opt/raftkv/bin/raftkv setup -"


class Shell(NamedTuple):
    """The administrator's terminal."""

    folder: Path
    environment: dict[str, str]

    def _script(self, text: str) -> str:
        return f"set -e; cd {self.folder}\n{text}".replace("10.0.0.", f"{SUBNET}.")

    def once(self, text: str, code: int = 0) -> str:
        command = ["bash", "-c", f"exec 2>&1; {self._script(text)}"]
        done = subprocess.run(command, env=self.environment, stdout=subprocess.PIPE, text=True, timeout=3 * HANG_S)
        assert done.returncode == code, f"{text}: {done.stdout}"
        return done.stdout.replace(f"{SUBNET}.", "10.0.0.")

    def until_it_works(self, text: str) -> None:
        until_it_works(self._script(text), self.environment)


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    with machines(tmp_path, 4) as environment:
        yield Shell(tmp_path, environment)


def create_cluster(shell: Shell) -> None:
    (session,) = blocks(NODES, "console", "Set up")
    (export, _), *commands = steps(session)
    shell.environment.update([export.removeprefix("export ").split("=")])
    for command, shown in commands:
        printed = shell.once(command)
        assert command == "raftkv-ctl nodes" or agrees(shown, printed), printed


def wait_for_nodes(shell: Shell, count: int) -> None:
    shell.until_it_works(f"raftkv-ctl nodes | grep -c ' up ' | grep -x {count}; raftkv-ctl status")


def set_up_four_nodes(shell: Shell) -> None:
    first = script_with("raftkv secure", NODES, "Set up") + script_with("ssh root@", NODES, "Set up")
    later = script_with("raftkv secure", NODES, "Add and remove machines")
    for script, hosts in ((first, ["1", "2", "3"]), (later, ["4"])):
        administrator, *per_machine = script.splitlines()
        assert administrator.startswith("raftkv secure ")
        assert [re.findall(r"^ssh root@10\.0\.0\.(\d) [^;&|]+$", line) for line in per_machine] == [[n] for n in hosts]
    assert shell.once(first).count("has started") == 3
    create_cluster(shell)
    shell.once(later)
    wait_for_nodes(shell, 4)


@pytest.mark.long
def test_three_secure_nodes_and_a_fourth_take_one_command_each(shell: Shell) -> None:
    set_up_four_nodes(shell)
    shell.once(script_with("raftkv-ctl secret app", NODES, "Set up"))
    client = "RAFTKV_CONFIG= raftkv-kv --controllers 10.0.0.4:7000 --tls-ca pki/ca.pem"
    assert shell.once(f"{client} --user app --password-file app.secret put app/a 1") == "OK\n"
    assert "hello" not in shell.once(f"{client} get greeting", code=1)
    modes = shell.once("ssh root@10.0.0.4 'cd /etc/raftkv; stat -c %a:%U:%G . secure secure/*.key; ls /run/enabled'")
    assert modes.split() == ["755:root:root", "750:root:raftkv", *["640:root:raftkv"] * 2, "/run/enabled"]

    process = "ssh root@10.0.0.1 systemctl show"
    before = shell.once(process)
    assert shell.once(f"{SETUP} < pki/10.0.0.1.setup").endswith("node 10.0.0.1:7000 is running\n")
    for option in ("--redis-listen 10.0.0.1:6379", ""):
        assert "still runs with its former settings" in shell.once(f"{SETUP} {option} < pki/10.0.0.1.setup")
    assert shell.once(process) == before


@pytest.mark.long
def test_setup_that_fails_to_start_the_node_is_finished_by_a_second_run(shell: Shell) -> None:
    shell.once(script_with("raftkv secure", NODES, "Set up"))
    assert "not an address of this machine" in shell.once(f"{SETUP} < pki/10.0.0.2.setup", code=1)
    shell.once("ssh root@10.0.0.1 '! id raftkv && ! test -e /etc/raftkv'")
    failed = shell.once(f"{SETUP} --metrics-listen 10.0.0.2:9000 < pki/10.0.0.1.setup", code=1)
    assert "see `journalctl -u raftkv-node`" in failed
    assert "has started" in shell.once(f"{SETUP} --metrics-listen 10.0.0.1:9000 < pki/10.0.0.1.setup")
    assert "has started" in shell.once(f"{SETUP} --zone eu-a < pki/10.0.0.1.setup")  # it is in no cluster yet
    shell.once("ssh root@10.0.0.1 rmdir /run/systemd/system")
    assert "add --dir DIR" in shell.once(f"{SETUP} < pki/10.0.0.1.setup", code=1)


@pytest.mark.release
def test_only_the_nodes_own_drop_in_keeps_the_credentials_from_its_account(shell: Shell) -> None:
    shell.once(script_with("raftkv secure", NODES, "Set up"))
    for host, unit, mode in (("10.0.0.1", "raftkv@", "750"), ("10.0.0.2", "raftkv-node", "700")):
        folder = f"/etc/systemd/system/{unit}.service.d"
        shell.once(f"ssh root@{host} 'mkdir {folder}; raftkv manual systemd/secure.conf > {folder}/secure.conf'")
        setup = f"{SETUP} < pki/10.0.0.1.setup".replace("10.0.0.1", host)
        shell.once(f"{setup} || true")  # the stand-in for systemd reads no drop-ins
        assert shell.once(f"ssh root@{host} stat -c %a /etc/raftkv/secure") == f"{mode}\n"


@pytest.mark.release
def test_nodes_without_systemd_or_root_take_two_commands_each(shell: Shell) -> None:
    shell.once(script_with("raftkv secure", NODES, "Set up"))
    setup, run = script_with("--dir", NODES, "Set up").splitlines()
    for host in ("10.0.0.1", "10.0.0.2", "10.0.0.3"):
        home = "rmdir /run/systemd/system; install -d -o nobody /opt/home; cd /opt/home"
        shell.once(f"ssh root@{host} '{home}; cat > {host}.setup; chown nobody *' < pki/{host}.setup")
        nobody = f"ssh root@{host} cd /opt/home '&&' setpriv --reuid nobody --regid 65534 --clear-groups"
        shell.once(f"{nobody} {setup.replace('10.0.0.1', host)}; {nobody} {run} &> {host}.log &")
    shell.until_it_works("test $(cat 10.0.0.?.log | grep -c 'is ready') = 3")
    create_cluster(shell)


@pytest.mark.release
def test_machine_is_replaced_and_certificates_are_renewed(shell: Shell) -> None:
    set_up_four_nodes(shell)
    sessions = [step for block in blocks(NODES, "console", "Replace a machine") for step in steps(block)]
    for command, shown in sessions:
        printed = shell.once(command)
        assert not command.startswith("raftkv secure") or agrees(shown, printed), printed
    shell.once(script_with("--join", NODES, "Replace a machine"))
    wait_for_nodes(shell, 3)

    ((renew, _),) = steps(blocks(CERTIFICATES, "console", "Renewal and rotation")[0])
    shell.once(renew)
    shell.once(script_with("ssh root@", CERTIFICATES, "Renewal and rotation").replace("10.0.0.2", "10.0.0.4"))
    shell.once("rm -r pki")
    for host in ("10.0.0.1", "10.0.0.3", "10.0.0.4"):
        shell.until_it_works(f"ssh root@{host} grep reloaded.the.TLS.files /var/lib/node.log")
    assert shell.once("raftkv-kv get greeting") == "hello\n"
