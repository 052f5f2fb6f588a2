"""Machines for root to set up: each has its own network address, processes, /etc, /opt, /run, /var/lib and /var/log.

Nothing that they write to those directories reaches this machine. `ssh root@HOST` enters one, and `systemctl` there is
a stand-in that starts the installed unit's command, with its account and its environment file.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.cli.clusters import BIN, clean_environment
from tests.nodes.network import private_network
from tests.waiting import HANG_S

_BOOT = """
for top in etc opt var/lib; do
    mkdir -p $1/$top/upper $1/$top/work
    mount -t overlay overlay -o lowerdir=/$top,upperdir=$1/$top/upper,workdir=$1/$top/work /$top
done
for top in run var/log; do mount -t tmpfs -o mode=755 tmpfs /$top; done
mkdir -p /run/systemd/system /etc/systemd/system /opt/raftkv/bin
ln -sf $2/raftkv /opt/raftkv/bin
setpriv --reuid 65534 --regid 65534 --clear-groups /opt/raftkv/bin/raftkv --version
read -r never
"""
_SSH = """#!/bin/sh
at=/proc/$(cat "$(dirname "$0")/${1#root@}.pid")/ns; shift
exec nsenter --mount=$at/mnt --net=$at/net --pid=$at/pid_for_children env -i PATH="$PATH" sh -c "umask 077; $*"
"""
_SYSTEMCTL = """#!/bin/sh -e
unit() { sed -n "s/^$1=//p" /etc/systemd/system/raftkv-node.service; }
pid=$(cat /run/node.pid 2> /dev/null || echo 0)
[ -e /proc/$pid/cwd ] || pid=0
case $1 in
daemon-reload) ;;
enable) touch /run/enabled ;;
show) echo $pid ;;
restart)
    [ $pid = 0 ] || kill $pid
    while [ -e /proc/$pid/cwd ]; do sleep 0.1; done
    user=$(unit User)
    install -d -m $(unit StateDirectoryMode) -o $user -g $user /var/lib/$(unit StateDirectory)
    set -a; eval $(unit Environment | sed s,%S,/var/lib,); . $(unit EnvironmentFile)
    rm -f /run/ready; mkfifo /run/ready
    setpriv --reuid $user --regid $user --init-groups $(unit ExecStart) > /run/ready 2>> /var/lib/node.log &
    echo $! > /run/node.pid
    read -r ready < /run/ready ;;
*) exit 1 ;;
esac
"""


@contextmanager
def machines(folder: Path, count: int) -> Iterator[dict[str, str]]:
    """Yield the environment of the administrator's shell. Skip the test where such machines are not permitted."""
    tools = folder / "tools"
    tools.mkdir()
    for name, script in {"ssh": _SSH, "systemctl": _SYSTEMCTL}.items():
        (tools / name).write_text(script)
        (tools / name).chmod(0o755)
    unshare = ["unshare", "--mount", "--propagation", "private", "--pid", "--kill-child", "--mount-proc"]
    with private_network(count) as network, ExitStack() as stack:
        for host in network.hosts:
            with network.on(host):
                command = [*unshare, "bash", "-ec", _BOOT, "boot", str(folder / host), str(BIN)]
                init = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            assert init.stdout is not None
            if not init.stdout.readline():
                pytest.skip("these machines need overlayfs, and an installation that other accounts can run")
            (tools / f"{host}.pid").write_text(str(init.pid))
        path = os.pathsep.join([str(tools), str(BIN), os.environ["PATH"]])
        yield clean_environment(PATH=path, XDG_CONFIG_HOME=str(folder / "config"), RAFTKV_TIMEOUT=str(HANG_S))
