"""Fixtures that start `raftkv-kv` processes which hold locks in the shared cluster."""

import os
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

import raftkv
from tests.cli.clusters import BIN, clean_environment
from tests.waiting import HANG_S

LONG = ("--ttl", "1h")


@pytest.fixture
def environment(shared_cluster):
    path = f"{BIN}{os.pathsep}{os.environ['PATH']}"
    return clean_environment(RAFTKV_CONTROLLERS=shared_cluster.addresses, RAFTKV_TIMEOUT=str(HANG_S), PATH=path)


@pytest.fixture
def kv(shared_cluster):
    with raftkv.connect(shared_cluster.addresses, timeout_s=HANG_S) as client:
        yield client


@pytest.fixture
def start(environment):
    def started(*arguments, under=()):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [*under, "raftkv-kv", *arguments]
        process = subprocess.Popen(command, env=environment, text=True, process_group=0, **pipes)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield started


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False
