"""Waits until a local cluster is ready: every process is alive and every shard can be read.

A response counts only if it comes from the process recorded in the state file, since another cluster may be using the
address. This module never starts or stops a process.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from raftkv.cli.ctl.shards.migration_wait import wait_for_cluster_version
from raftkv.cli.ctl.status.command import coordinators_of
from raftkv.cli.exit_codes import ExitCode, LocalFailure
from raftkv.cli.output.printers import note
from raftkv.cli.tools.local.admission import admit, can_admit, replica_name_of
from raftkv.cli.tools.local.security import Access
from raftkv.cli.tools.local.state import LocalProcess, LocalState
from raftkv.client.admin.status import UNFORMED, Poller, leader_of, poll_status
from raftkv.protocol.transport.channel import OutdatedServer

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.status import StatusReply

STATUS_TIMEOUT_S = 2.0
LOG_DIRECTORY = "logs"
ADMISSION_S_MIN = 10.0
"""How long a group may make no progress with taking in a replica, even if `up` has used up its own time."""
_POLL_S = 0.05

Children = Mapping[str, subprocess.Popen[bytes]]


class NotOurs(LocalFailure):
    """The cluster can't come up, or another cluster has its ports.

    `up` then stops the processes that it has started.
    """


class Unadmitted(Exception):
    """A process has no data, although its group exists: it waits to be admitted."""


def log_path(data_dir: Path, process: LocalProcess) -> Path:
    """Return the path of the log to which a daemon's output goes."""
    return data_dir / LOG_DIRECTORY / f"{process.name}.log"


async def wait_until_served(
    data_dir: Path,
    state: LocalState,
    access: Access,
    started: Children,
    is_new: bool,
    timeout_s: float,
    joining: Sequence[int] = (),
) -> None:
    """Wait for every process, join the groups of a new cluster, and wait for every shard. Raises LocalFailure.

    The groups `joining` are joined to a cluster that exists.

    A replica whose data was lost, or that is one more, is admitted to its group. If a replica can't start the others of
    its group can still serve, and the error is raised at the end. A new cluster needs all of its replicas, because
    together they form their group.
    """
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.errors import RaftKVError

    deadline = time.monotonic() + timeout_s
    failures: dict[str, LocalFailure] = {}
    unadmitted: list[LocalProcess] = []
    async with Controllers(state.controllers, timeout_s=STATUS_TIMEOUT_S, **access) as controllers:
        for process in state.processes:
            try:
                await wait_for_process(data_dir, state, process, started, controllers, deadline)
            except NotOurs:
                raise
            except Unadmitted:
                unadmitted.append(process)
            except LocalFailure as failure:
                failures[process.name] = failure
                group = [peer for peer in state.processes if (peer.role, peer.gid) == (process.role, process.gid)]
                if is_new and failure.exit_code is ExitCode.REFUSED:
                    raise NotOurs(str(failure)) from None
                if is_new or 2 * sum(peer.name in failures for peer in group) >= len(group):
                    raise
        for process in unadmitted:
            if not await can_admit(controllers, state, process):
                raise LocalFailure(
                    f"{process.title} ({process.addr}) has lost its data, and too few other replicas of its group "
                    "still have theirs: restore its data directory, or start over after `raftkv local down --wipe`"
                )
        try:
            await _join_and_read(state, access, joining, max(2.0, deadline - time.monotonic()))
            await _wait_for_coordinators(state, controllers, deadline)
        except RaftKVError as error:
            failures |= _ended(data_dir, state, started)
            why = "; ".join([*map(str, failures.values()), str(error)])
            raise LocalFailure(
                f"the cluster is not ready after {timeout_s:g} s: {why}; logs: {data_dir / LOG_DIRECTORY}",
                ExitCode.UNAVAILABLE,
            ) from None
        if is_new or joining:
            addresses = [process.addr for process in state.processes]
            if behind := await wait_for_cluster_version(controllers, state.controllers, addresses, timeout_s):
                note(f"raftkv: {behind}")
        for process in unadmitted:
            try:
                await admit(state, access, process, max(ADMISSION_S_MIN, deadline - time.monotonic()))
            except (LocalFailure, RaftKVError) as error:
                failures[process.name] = LocalFailure(f"{process.title} ({process.addr}) has no data yet: {error}")
        children = {each.addr: started[each.name] for each in state.processes if each.name in started}
        await _wait_for_catch_up(children, controllers, deadline)
        failures |= await _look_again(data_dir, state, started, controllers)
    if failures:
        raise LocalFailure(f"the cluster is serving, but {'; '.join(map(str, failures.values()))}")


async def _wait_for_catch_up(children: Children, controllers: Controllers, deadline: float) -> None:
    """Wait until each of the `children`, by address, has caught up with its leader or has exited.

    A daemon that is exiting stops answering before it has an exit status, so silence means neither.
    """
    addresses = list(children)
    while addresses:
        answers = await poll_status(controllers, addresses, STATUS_TIMEOUT_S)
        addresses = [
            address
            for address, answer in answers.items()
            if children[address].poll() is None
            and (answer is None or {"leader", "caught_up"} & dict(answer["not_ready"]).keys())
        ]
        if addresses and time.monotonic() > deadline:
            note(f"raftkv: still catching up: {', '.join(addresses)}; `raftkv-ctl status` shows their progress")
            return
        await asyncio.sleep(_POLL_S if addresses else 0)


async def _look_again(
    data_dir: Path, state: LocalState, started: Children, controllers: Controllers
) -> dict[str, LocalFailure]:
    """Check the processes once more, now that the cluster serves. Returns a failure for each that has ended.

    Raises NotOurs if a process of another cluster answers at one of the addresses.
    """
    answers = await poll_status(controllers, [process.addr for process in state.processes], STATUS_TIMEOUT_S)
    for process in state.processes:
        _check_identity(process, answers[process.addr])
    return _ended(data_dir, state, started)


def _ended(data_dir: Path, state: LocalState, started: Children) -> dict[str, LocalFailure]:
    """Return a failure for each of the `started` processes that has ended."""
    return {
        process.name: _end_of(data_dir, process, started[process.name], "after")
        for process in state.processes
        if process.name in started and started[process.name].poll() is not None
    }


async def _join_and_read(state: LocalState, access: Access, joining: Sequence[int], timeout_s: float) -> None:
    """Wait until every shard is served: read a key in each. Groups that are new are joined first.

    Once there is a configuration, the map is up to the user: a group that has left isn't joined again, and shards
    without an owner aren't read.
    """
    from raftkv.client.admin.controllers import Controllers
    from raftkv.client.kv import RaftKV
    from raftkv.machines.shard_map import NO_GROUP
    from raftkv.machines.slots import shard_of
    from raftkv.protocol.errors import GroupExists

    async with Controllers(state.controllers, timeout_s=timeout_s, **access) as controllers:
        shard_map = await controllers.query()
        if shard_map.num == 0:
            with contextlib.suppress(GroupExists):  # an earlier attempt of this very Join
                await controllers.join({gid: state.addresses_of(gid) for gid in range(1, state.groups + 1)})
            shard_map = await controllers.query()
        elif new := [gid for gid in joining if gid not in shard_map.groups]:
            await controllers.join({gid: state.addresses_of(gid) for gid in new})
            shard_map = await controllers.query()
    waiting = {shard for shard, gid in enumerate(shard_map.owners) if gid != NO_GROUP}
    number = 0
    async with RaftKV(state.controllers, timeout_s=timeout_s, **access) as client:
        while waiting:
            key = b"raftkv-local-%d" % number
            number += 1
            if (shard := shard_of(key, shard_map.shards)) in waiting:
                await client.get(key)
                waiting.remove(shard)


async def _wait_for_coordinators(state: LocalState, controllers: Controllers, deadline: float) -> None:
    """Wait until the controllers know the coordinators, and one of these leads. Raises Unavailable."""
    from raftkv.protocol.errors import Unavailable

    wanted = state.coordinator_addresses
    while wanted:
        answers = await poll_status(controllers, [*state.controllers, *wanted], STATUS_TIMEOUT_S)
        registered = coordinators_of({address: answers[address] for address in state.controllers}).values()
        is_registered = any(set(wanted).intersection(addresses) for addresses in registered)
        if is_registered and leader_of({address: answers[address] for address in wanted}) is not None:
            return
        if time.monotonic() > deadline:
            raise Unavailable("the coordinators have not registered with the controllers, or have no leader")
        await asyncio.sleep(_POLL_S)


async def wait_for_process(
    data_dir: Path,
    state: LocalState,
    process: LocalProcess,
    started: Children,
    controllers: Controllers,
    deadline: float,
) -> None:
    """Wait until a process is a member of its group. Raises LocalFailure if it has ended, or at the `deadline`, and
    Unadmitted.

    A process that answers and isn't a member yet may still end, if the others of its group don't take it back. In a new
    group it waits for all others, so LocalFailure is also raised if one of those has ended.
    """
    child = started.get(process.name)
    others = [
        peer for peer in state.processes if (peer.role, peer.gid) == (process.role, process.gid) and peer is not process
    ]
    poller = Poller(controllers.status_of, STATUS_TIMEOUT_S)
    while True:
        answer = await poller.poll_one(process.addr)
        refuse_outdated(poller, data_dir, process)
        if child is not None and child.poll() is not None:
            raise _end_of(data_dir, process, child, "at")
        _check_identity(process, answer)
        if answer is not None and answer["state"] != UNFORMED:
            return
        if answer is not None and answer.get("admission"):
            raise Unadmitted
        for other in others if answer is not None else ():
            if other.name in started and started[other.name].poll() is not None:
                raise _end_of(data_dir, other, started[other.name], "at")
        if time.monotonic() > deadline:
            what = "is not responding" if answer is None else "is waiting for the other replicas"
            raise _failure(data_dir, process, what, ExitCode.UNAVAILABLE)
        await asyncio.sleep(_POLL_S)


def _check_identity(process: LocalProcess, answer: StatusReply | None) -> None:
    """Raise NotOurs if another process than `process` has given the `answer` from its address."""
    if answer is not None and answer["pid"] != process.pid:
        raise NotOurs(
            f"the address of {process.title}, {process.addr}, is in use by process {answer['pid']} of another "
            "cluster; choose other ports for a new cluster with --base-port"
        )


def _end_of(data_dir: Path, process: LocalProcess, child: subprocess.Popen[bytes], when: str) -> LocalFailure:
    """Return the failure for a process that has ended `at` or `after` its start."""
    failure = _failure(data_dir, process, f"exited {when} startup", ExitCode.REFUSED)
    if child.returncode != ExitCode.REFUSED_FOR_GOOD:
        return failure
    # As after a `raftkv-ctl remove`.
    replica_name = replica_name_of(process)
    return LocalFailure(
        f"{failure}; if it is no longer needed, `raftkv local remove {replica_name}` removes it and its data"
    )


def _failure(data_dir: Path, process: LocalProcess, what: str, exit_code: ExitCode) -> LocalFailure:
    log = log_path(data_dir, process)
    return LocalFailure(f"{process.title} ({process.addr}) {what}: {last_line(log)} (log: {log})", exit_code)


def last_line(path: Path) -> str:
    """Return the last line of a log that isn't blank, or a text that says that the log is empty."""
    try:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - 4096))
            lines = [line for line in file.read().decode("utf-8", "replace").splitlines() if line.strip()]
    except OSError:
        lines = []
    return lines[-1].strip() if lines else "its log is empty"


def refuse_outdated(poller: Poller, data_dir: Path, process: LocalProcess) -> None:
    """Raise LocalFailure if the poller has found that the daemon's release is too old."""
    if isinstance(error := poller.handshake_errors.get(process.addr), OutdatedServer):
        raise LocalFailure(
            f"{process.title} ({process.addr}) runs release {error.release}, which is too old; stop the cluster "
            f"with `raftkv local down --data-dir {shlex.quote(str(data_dir))}`, then start it again"
        )
