"""`raftkv local add` and `remove`: add or remove one replica, including its process, ports and data."""

from __future__ import annotations

import shlex
from pathlib import Path

from raftkv.cli import interrupts
from raftkv.cli.ctl.members import ReplicaName
from raftkv.cli.exit_codes import LocalFailure, UsageError, describe, exit_code_of
from raftkv.cli.tools.local import cluster
from raftkv.cli.tools.local import state as local_state
from raftkv.cli.tools.local.admission import dismiss, has_controller, replica_name_of
from raftkv.cli.tools.local.cluster import Say
from raftkv.cli.tools.local.security import access_to
from raftkv.cli.tools.local.state import LocalProcess, LocalState
from raftkv.cli.tools.local.wiping import wipe_daemons
from raftkv.protocol.errors import RaftKVError

CHANGE_TIMEOUT_S = 10.0
"""How long a group may make no progress with the change that it was asked for."""


def add(data_dir: Path, replica_name: ReplicaName, timeout_s: float, say: Say) -> None:
    """Start one more replica of a group, with what is dead of the cluster, and return when it has the data.

    If the cluster has that replica already, this does what `up` does. Raises LocalFailure and UsageError.
    """
    with cluster.locked(data_dir, timeout_s):
        state = _changeable(data_dir)
        if _process_at(state, replica_name) is None:
            process = new_process(state, replica_name)
            say(f"starting {process.title} at {process.addr}")
        with cluster.claimed(state.base_port):
            cluster.start_dead_and_wait(data_dir, state, False, timeout_s, say)


def remove(data_dir: Path, replica_name: ReplicaName, timeout_s: float, say: Say) -> None:
    """Let a replica leave its group, then stop its process and remove its data. Raises LocalFailure and UsageError."""
    with cluster.locked(data_dir, timeout_s):
        state = _changeable(data_dir)
        process = _process_at(state, replica_name)
        if process is None:
            raise UsageError(f"local remove: there is no {replica_name}; `raftkv local status` lists the replicas")
        try:
            interrupts.run(dismiss(state, access_to(data_dir), process, CHANGE_TIMEOUT_S))
        except RaftKVError as error:
            raise LocalFailure(describe(error, controllers=state.controllers), exit_code_of(error)) from None
        cluster.stop_processes(data_dir, [process], timeout_s, lambda line: None)  # it ends by itself, if it was told
        state.processes.remove(process)
        local_state.save(data_dir, state)
        wipe_daemons(data_dir, [process])
        say(f"{process.title} has left its group, and its data was deleted")


def new_process(state: LocalState, replica_name: ReplicaName) -> LocalProcess:
    """Add a process for one more replica of a group to `state`, on ports that no other has. Raises UsageError."""
    group = [process for process in state.processes if replica_name_of(process).group == replica_name.group]
    if not group:
        raise UsageError(f"local add: there is no group {replica_name.group}; `raftkv local up --groups N` adds groups")
    try:
        return local_state.add_process(state, group[-1], group[-1].gid, replica_name.id)
    except ValueError as error:
        raise UsageError(f"local add: {error}") from None


def _process_at(state: LocalState, replica_name: ReplicaName) -> LocalProcess | None:
    return next((process for process in state.processes if replica_name_of(process) == replica_name), None)


def _changeable(data_dir: Path) -> LocalState:
    """Return the state of a running cluster whose members can be changed. Raises LocalFailure."""
    state = cluster.require_state(data_dir)
    if not interrupts.run(has_controller(state, access_to(data_dir), CHANGE_TIMEOUT_S)):
        raise LocalFailure(
            f"no controller responds: start the cluster with `raftkv local up --data-dir {shlex.quote(str(data_dir))}`"
        )
    return state
