"""The lifecycle of a local cluster: starts missing processes, waits for readiness, stops them, reports status.

The data directory identifies the cluster. A process is signalled only after a check that it belongs to this cluster,
and only files that `up` created are removed.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftkv import __version__
from raftkv.cli import interrupts
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.output.results import count
from raftkv.cli.tools.local import notes as local_notes
from raftkv.cli.tools.local import security
from raftkv.cli.tools.local import state as local_state
from raftkv.cli.tools.local import traces as local_traces
from raftkv.cli.tools.local.ready import (
    ADMISSION_S_MIN,
    LOG_DIRECTORY,
    STATUS_TIMEOUT_S,
    NotOurs,
    log_path,
    refuse_outdated,
    wait_until_served,
)
from raftkv.cli.tools.local.state import LOCK_FILE as LOCK_FILE
from raftkv.cli.tools.local.state import LocalProcess, LocalState, is_paused, is_running
from raftkv.cli.tools.local.wiping import wipe_cluster
from raftkv.client import settings
from raftkv.client.admin.status import UNFORMED, Poller

if TYPE_CHECKING:
    from raftkv.client.admin.controllers import Controllers
    from raftkv.protocol.replies.status import StatusReply

STOP_TIMEOUT_S = 15.0
PRIVATE = 0o700
"""The mode of a folder that only its owner can use."""
_POLL_S = 0.05
_NOT_INHERITED = (
    *("RAFTKV_ADVERTISE", "RAFTKV_METRICS_LISTEN", "RAFTKV_REDIS_LISTEN"),  # can't be the same for several daemons
    "RAFTKV_ZONE",  # Status would warn that this zone has every replica
    *("RAFTKV_TLS_", "RAFTKV_AUTH", "RAFTKV_CLUSTER_KEY", "RAFTKV_USER", "RAFTKV_PASSWORD"),  # meant for other clusters
)
"""The prefixes of the environment variables that are not passed on to the daemons."""

Say = Callable[[str], None]


@contextlib.contextmanager
def locked(data_dir: Path, timeout_s: float) -> Iterator[None]:
    """Let only one `up` or `down` at a time work on a directory. The next one waits.

    Raises LocalFailure if it would have to wait longer than `timeout_s`.
    """
    deadline = time.monotonic() + timeout_s
    with (data_dir / LOCK_FILE).open("w") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise LocalFailure(
                        f"another `raftkv local` command is running on {data_dir}; wait for it to finish"
                    ) from None
            time.sleep(_POLL_S)
        yield


@contextlib.contextmanager
def claimed(base_port: int) -> Iterator[None]:
    """Let only one `up` at a time start processes on a block of ports, whatever its directory. Raises LocalFailure.

    As a sign for others, it binds a port of the block that no daemon uses. Unlike a lock file, the kernel frees it in
    any case.
    """
    port = base_port + local_state.CLAIM_PORT
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as claim:
        try:
            claim.bind((local_state.HOST, port))
        except OSError:
            raise LocalFailure(
                f"port {port} is in use: another `raftkv local up` is starting a cluster on ports {base_port} to "
                f"{base_port + local_state.PORTS - 1}, or another program is using it; choose other ports with "
                "--base-port"
            ) from None
        yield


def load_state(data_dir: Path) -> LocalState | None:
    """Read the state file in `data_dir`; None if there is no cluster. Raises LocalFailure, which says what to do."""
    try:
        return local_state.load(data_dir)
    except OSError as error:
        raise _cant_read(data_dir, error) from None
    except ValueError as error:
        raise LocalFailure(f"{error}; {_way_on(data_dir, error)}") from None


def require_state(data_dir: Path) -> LocalState:
    """Like `load_state`, but also raises LocalFailure if there is no cluster."""
    state = load_state(data_dir)
    if state is None:
        raise LocalFailure(f"there is no cluster in {data_dir}; `raftkv local up` starts one")
    return state


def _cant_read(data_dir: Path, error: OSError) -> LocalFailure:
    return LocalFailure(f"can't read {data_dir / local_state.STATE_FILE}: {error.strerror}")


def _way_on(data_dir: Path, error: ValueError) -> str:
    """Return what the user can do about a state file that can't be used."""
    if isinstance(error, local_state.OtherRelease):
        return "use the release that wrote it"
    option = f"--data-dir {shlex.quote(str(data_dir))}"
    processes = local_traces.find_processes(data_dir)
    has_running = any(process.pid is not None for process in processes)
    stop = f"stop the cluster with `raftkv local down {option}`, " if has_running else ""
    result = "restarts the cluster with its data" if processes else "starts a new cluster"
    return f"{stop}remove the file, and `raftkv local up {option}` {result}"


def up(
    data_dir: Path,
    *,
    groups: int | None,
    replicas: int | None,
    shards: int | None,
    coordinators: int | None = None,
    metrics: bool = False,
    redis: bool = False,
    secure: bool = False,
    base_port: int | None,
    timeout_s: float,
    say: Say,
) -> LocalState:
    """Start the cluster in `data_dir`, or those of its processes that don't run, and return when it serves.

    An option that is None leaves an existing cluster as it is, and has its default for a new one. Raises LocalFailure,
    and UsageError if an option doesn't fit the cluster.
    """
    if (data_dir / "wal").exists():
        raise LocalFailure(
            f"{data_dir} is the data directory of a single daemon; specify a cluster's directory, or a new one"
        )
    try:
        data_dir.mkdir(mode=PRIVATE, parents=True, exist_ok=True)
        (data_dir / LOG_DIRECTORY).mkdir(mode=PRIVATE, exist_ok=True)
    except OSError as error:
        raise LocalFailure(
            f"can't create the data directory {data_dir}: {error.strerror}; choose another with --data-dir"
        ) from None
    with locked(data_dir, timeout_s):
        state = load_state(data_dir)
        is_new = False
        if state is None:
            left = _left_behind(data_dir)
            is_new = left is None
            usual = left or local_traces.Shape()
            shape = (groups or usual.groups, replicas or usual.replicas, shards or 10, base_port or usual.base_port)
            if coordinators is None:
                coordinators = usual.coordinators
            state = _new_cluster(data_dir, *shape, coordinators, metrics, redis)
        else:
            if secure and not security.is_secure(data_dir) and _has_running(data_dir, state):
                raise UsageError(
                    f"local up: the cluster in {data_dir} runs without --secure; restart it, which keeps its data: "
                    f"{security.restart_command(data_dir)}"
                )
            if groups is not None and groups > state.groups:
                _add_groups(data_dir, state, groups, say)
            _check_shape(
                data_dir,
                state,
                groups=groups,
                replicas=replicas,
                shards=shards,
                coordinators=coordinators,
                base_port=base_port,
            )
            if metrics and not state.has_metrics:
                _turn_metrics_on(data_dir, state)
            if redis and not state.has_redis:
                _turn_redis_on(data_dir, state)
        _keep_private(data_dir, state)
        with claimed(state.base_port):
            if secure or security.is_secure(data_dir):
                security.create_files(data_dir, is_new)
            start_dead_and_wait(data_dir, state, is_new, timeout_s, say, secure=secure)
    return state


def _left_behind(data_dir: Path) -> local_traces.Shape | None:
    """Return the shape (groups, replicas, …) of a cluster that has left data here, but no state file.

    None if there is no data in `data_dir`. Raises LocalFailure if processes of such a cluster run.
    """
    processes = local_traces.find_processes(data_dir)
    if any(process.pid is not None for process in processes):
        raise LocalFailure(
            f"{data_dir / local_state.STATE_FILE} is missing, but its cluster is running; stop it with `raftkv local "
            f"down --data-dir {shlex.quote(str(data_dir))}`, then start it again"
        )
    return local_traces.shape_of(processes) if processes else None


def _keep_private(data_dir: Path, state: LocalState) -> None:
    """Make the folders of logs and daemons private, which earlier releases left open to others.

    `data_dir` itself stays as it is, because it may be a directory that others use, too.
    """
    for name in (LOG_DIRECTORY, *(process.name for process in state.processes)):
        with contextlib.suppress(OSError):  # not made yet, or somebody else's
            (data_dir / name).chmod(PRIVATE)


def start_dead_and_wait(
    data_dir: Path, state: LocalState, is_new: bool, timeout_s: float, say: Say, *, secure: bool = False
) -> None:
    """Start or resume the processes that don't run, and wait until the cluster serves. Raises LocalFailure.

    With `secure`, it also restores the admin user and the authentication mode if the user has changed them.
    """
    access = security.access_to(data_dir)
    dead = [process for process in state.processes if not is_running(data_dir, process)]
    if paused := [process for process in state.processes if is_paused(data_dir, process)]:
        say(f"resuming {', '.join(process.title for process in paused)}")
        send_signal(data_dir, paused, signal.SIGCONT)
    with starting(data_dir, state, dead, is_new, say) as started:
        with _notes(data_dir) as notes:
            # An `up` that was refused may have noted groups that were never made.
            joining = [gid for gid in notes.get(local_notes.JOINING, []) if state.addresses_of(gid)]
        interrupts.run(wait_until_served(data_dir, state, access, started, is_new, timeout_s, joining))
        if joining:
            with _notes(data_dir) as notes:
                del notes[local_notes.JOINING]
        if access:
            interrupts.run(security.settle_admin(data_dir, state, max(timeout_s, ADMISSION_S_MIN), say, repairs=secure))


@contextlib.contextmanager
def starting(
    data_dir: Path, state: LocalState, dead: list[LocalProcess], is_new: bool, say: Say
) -> Iterator[Mapping[str, subprocess.Popen[bytes]]]:
    """Start the `dead` processes, and provide them by name to the block that waits for them. Raises LocalFailure."""
    _check_ports(dead)
    local_state.save(data_dir, state)
    if dead:
        _note_release(data_dir, is_new, say)
        say(f"starting {len(dead)} of {count(len(state.processes), 'process')} in {data_dir}")
    started: dict[str, subprocess.Popen[bytes]] = {}
    try:
        for process in dead:
            with interrupts.Held():  # a process that isn't noted would go on forever
                started[process.name] = _start(data_dir, state, process)
                process.pid = started[process.name].pid
                local_state.save(data_dir, state)
        yield started
    except NotOurs:
        _end_children(started)
        raise
    except KeyboardInterrupt:
        raise LocalFailure(
            f"interrupted; {count(len(started), 'process')} started and left running: `raftkv local down --data-dir "
            f"{shlex.quote(str(data_dir))}` stops the cluster",
            ExitCode.INTERRUPTED,
        ) from None
    finally:
        for child in started.values():
            child.returncode = 0  # the daemon goes on: Popen must not warn that it still runs


def _note_release(data_dir: Path, is_new: bool, say: Say) -> None:
    """Remember which release starts the cluster, and warn if a later release was the last to start it.

    Raises LocalFailure.
    """
    with _notes(data_dir) as notes:
        if is_new:
            notes.clear()  # those of an earlier cluster there don't count
        last = notes.get(local_notes.RELEASE)
        if local_notes.is_older(__version__, last):
            say(
                f"this is raftkv {__version__}, and {last} last started this cluster; "
                f"if a process refuses its data, go back to {last}"
            )
        notes[local_notes.RELEASE] = __version__


def _end_children(started: Mapping[str, subprocess.Popen[bytes]]) -> None:
    """Stop the processes that this very `up` has started, because their cluster can't come up."""
    for child in started.values():
        child.terminate()
    deadline = time.monotonic() + STOP_TIMEOUT_S
    for child in started.values():
        try:
            child.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()


def _new_cluster(
    data_dir: Path,
    groups: int,
    replicas: int,
    shards: int,
    base_port: int | None,
    coordinators: int = local_state.COORDINATORS,
    metrics: bool = False,
    redis: bool = False,
) -> LocalState:
    """Choose the processes and ports of a new cluster. Nothing is started yet.

    Without `base_port`, it takes ports that are free now.
    """
    if groups * replicas > local_state.GROUP_PORTS:
        raise UsageError(f"local up: at most {local_state.GROUP_PORTS} replicas in all groups together")
    for base in local_state.base_ports(data_dir) if base_port is None else [base_port]:
        state = local_state.new_state(groups, replicas, shards, base, coordinators)
        if metrics:
            _add_metrics(state)
        if redis:
            local_state.add_redis(state)
        if base_port is not None:
            return state
        claim = f"{local_state.HOST}:{base + local_state.CLAIM_PORT}"
        if not any(map(port_in_use, (claim, *_addresses(state.processes)))):
            return state
    raise LocalFailure("no free block of ports was found; choose one with --base-port")


def _add_metrics(state: LocalState) -> None:
    if len(state.processes) > local_state.METRICS_PORTS:
        raise UsageError(
            f"local up: with --metrics at most {local_state.METRICS_PORTS} processes, not {len(state.processes)}"
        )
    local_state.add_metrics(state)


def _turn_metrics_on(data_dir: Path, state: LocalState) -> None:
    _check_stopped(data_dir, state, "--metrics")
    _add_metrics(state)


def _turn_redis_on(data_dir: Path, state: LocalState) -> None:
    _check_stopped(data_dir, state, "--redis")
    local_state.add_redis(state)


def _has_running(data_dir: Path, state: LocalState) -> bool:
    return any(is_running(data_dir, process) for process in state.processes)


def _check_stopped(data_dir: Path, state: LocalState, option: str) -> None:
    """Raise UsageError while some of the cluster runs: `option` only has effect on daemons that are started with it."""
    if _has_running(data_dir, state):
        raise UsageError(
            f"local up: the cluster in {data_dir} runs without {option}; stop it first: "
            f"`raftkv local down --data-dir {shlex.quote(str(data_dir))}`"
        )


def _add_groups(data_dir: Path, state: LocalState, groups: int, say: Say) -> None:
    """Add groups to a cluster, which join it once they serve. Raises UsageError, LocalFailure."""
    try:
        added = local_state.add_groups(state, groups)
    except ValueError as error:
        raise UsageError(f"local up: {error}") from None
    say(f"adding {count(len(added), 'group')} and rebalancing the shards")
    with _notes(data_dir) as notes:
        notes[local_notes.JOINING] = [*notes.get(local_notes.JOINING, []), *added]


@contextlib.contextmanager
def _notes(data_dir: Path) -> Iterator[dict[str, Any]]:
    """Read the notes, and save them after the block. Raises LocalFailure."""
    try:
        notes = local_notes.load(data_dir)
        yield notes
        local_notes.save(data_dir, notes)
    except (OSError, ValueError) as error:
        raise LocalFailure(str(error)) from None


def _addresses(processes: Iterable[LocalProcess]) -> list[str]:
    """Return all addresses on which the processes listen."""
    listened = (address for process in processes for address in (process.addr, process.metrics, process.redis))
    return [address for address in listened if address is not None]


def _check_shape(data_dir: Path, state: LocalState, **given: int | None) -> None:
    """Raise UsageError if an option asks for another cluster than the existing one.

    That is another number of groups, say, or other ports.
    """
    for name, wanted in given.items():
        present = getattr(state, name)
        if wanted is not None and wanted != present:
            option = "--" + name.replace("_", "-")
            raise UsageError(
                f"local up: the cluster in {data_dir} has {option} {present}, not {wanted}; omit the option, or start "
                "over after `raftkv local down --wipe`"
            )


def port_in_use(address: str) -> bool:
    """Return whether another program has the port in `address`, a HOST:PORT of this machine."""
    host, _, port = address.rpartition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, int(port)))
        except OSError:
            return True
    return False


def _check_ports(dead: list[LocalProcess]) -> None:
    """Raise LocalFailure if another program uses a port of a process that is to be started."""
    for process in dead:
        for address in _addresses([process]):
            if port_in_use(address):
                raise LocalFailure(
                    f"the port of {process.title}, {address}, is in use by another program; stop that program, or "
                    "choose other ports for a new cluster with --base-port"
                )


def daemon_arguments(data_dir: Path, state: LocalState, process: LocalProcess) -> list[str]:
    """Return the command line that starts one daemon."""
    peers = [peer for peer in state.processes if (peer.role, peer.gid) == (process.role, process.gid)]
    # -P: what lies in the directory of whoever says `up` must not be imported in place of what is installed.
    arguments = [sys.executable, "-P", "-m", "raftkv", process.role]
    arguments += ["--id", str(process.id), "--listen", process.addr]
    arguments += ["--peers", ",".join(f"{peer.id}={peer.addr}" for peer in peers)]
    arguments += ["--data-dir", str(data_dir / process.name)]
    if process.role == "controller":
        arguments += ["--shards", str(state.shards)]
    else:
        arguments += ["--controllers", ",".join(state.controllers)]
    if process.gid is not None:
        arguments += ["--gid", str(process.gid)]
    if process.metrics is not None:
        arguments += ["--metrics-listen", process.metrics]
    if process.redis is not None:
        arguments += ["--redis-listen", process.redis]
    return arguments


def _start(data_dir: Path, state: LocalState, process: LocalProcess) -> subprocess.Popen[bytes]:
    """Start one daemon, detached from this terminal, its output appended to its log."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(_NOT_INHERITED)}
    environment |= security.daemon_settings(data_dir)
    environment[settings.VARIABLE] = ""  # the configuration file may ask for TLS, too
    with log_path(data_dir, process).open("ab") as log:
        return subprocess.Popen(
            daemon_arguments(data_dir, state, process),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env=environment,
        )


def down(data_dir: Path, *, wipe: bool, say: Say, timeout_s: float = STOP_TIMEOUT_S) -> None:
    """Stop the cluster in `data_dir`, and remove its data if `wipe` is true. Raises LocalFailure.

    If there is no cluster, it only says so.
    """
    if not local_traces.is_directory(data_dir):
        say(f"there is no cluster in {data_dir}")
        return
    with locked(data_dir, 2 * max(timeout_s, STOP_TIMEOUT_S)):
        processes, problem = _find_cluster(data_dir)
        if processes is None:
            say(f"there is no cluster in {data_dir}")
        else:
            stop_processes(data_dir, processes, timeout_s, say)
            if wipe:
                wipe_cluster(data_dir, processes)
                say(f"removed the data in {data_dir}")
            elif problem is not None:
                say(f"{problem}; {_way_on(data_dir, problem)}")
    if wipe and processes is not None:
        with contextlib.suppress(OSError):
            (data_dir / LOCK_FILE).unlink()
            data_dir.rmdir()  # only if nothing of anybody else is in it


def _find_cluster(data_dir: Path) -> tuple[list[LocalProcess] | None, ValueError | None]:
    """Return the processes of the cluster in `data_dir`, and the error of its state file if that can't be used.

    The processes are None if there is no cluster. If the state file can't be used, or is gone while the cluster runs,
    the processes are found by their logs (`traces`). Raises LocalFailure if the system refuses to read the file.
    """
    try:
        state = local_state.load(data_dir)
    except OSError as error:
        raise _cant_read(data_dir, error) from None
    except ValueError as problem:
        return local_traces.find_processes(data_dir), problem
    if state is not None:
        return state.processes, None
    processes = local_traces.find_processes(data_dir)
    return (processes if any(process.pid is not None for process in processes) else None), None


def stop_processes(data_dir: Path, processes: list[LocalProcess], timeout_s: float, say: Say) -> None:
    """Send SIGTERM to all processes, and SIGKILL to those that still run after `timeout_s`."""
    running = [process for process in processes if is_running(data_dir, process)]
    if not running:
        say(f"nothing is running in {data_dir}")
        return
    send_signal(data_dir, running, signal.SIGTERM)
    send_signal(data_dir, [process for process in running if is_paused(data_dir, process)], signal.SIGCONT)
    left = _wait_for_end(data_dir, running, timeout_s)
    if left:
        say(f"{', '.join(process.title for process in left)} didn't exit within {timeout_s:g} s: killed")
        kill_processes(data_dir, left)
    say(f"stopped {count(len(running), 'process')}")


def kill_processes(data_dir: Path, processes: list[LocalProcess]) -> None:
    """Send SIGKILL, and wait for the processes to end. Raises LocalFailure."""
    send_signal(data_dir, processes, signal.SIGKILL)
    left = _wait_for_end(data_dir, processes, STOP_TIMEOUT_S)
    if left:
        raise LocalFailure(f"{left[0].title} (pid {left[0].pid}) can't be killed; inspect it with ps")


def send_signal(data_dir: Path, processes: list[LocalProcess], number: signal.Signals) -> None:
    for process in processes:
        if is_running(data_dir, process) and process.pid is not None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process.pid, number)


def _wait_for_end(data_dir: Path, processes: list[LocalProcess], timeout_s: float) -> list[LocalProcess]:
    """Wait for the processes to end, and return those that still run after `timeout_s`."""
    deadline = time.monotonic() + timeout_s
    left = processes
    while left and time.monotonic() < deadline:
        time.sleep(_POLL_S)
        left = [process for process in left if is_running(data_dir, process)]
    return left


def status(data_dir: Path, timeout_s: float = STATUS_TIMEOUT_S) -> dict[str, Any]:
    """Return the object that `raftkv local status -o json` prints. Raises LocalFailure if there is no cluster."""
    state = require_state(data_dir)
    return {
        "data_dir": str(data_dir),
        "controllers": list(state.controllers),
        "coordinators": list(state.coordinator_addresses),
        "processes": interrupts.run(_process_states(data_dir, state, timeout_s)),
    }


def client_of(data_dir: Path, state: LocalState, timeout_s: float) -> Controllers:
    """Return a client that may ask the cluster's daemons for their status."""
    from raftkv.client.admin.controllers import Controllers

    return Controllers(state.controllers, timeout_s=timeout_s, **security.access_to(data_dir))


async def _process_states(data_dir: Path, state: LocalState, timeout_s: float) -> list[dict[str, Any]]:
    running = {process.addr: process.pid for process in state.processes if is_running(data_dir, process)}
    async with client_of(data_dir, state, timeout_s) as controllers:
        poller = Poller(controllers.status_of, timeout_s)
        answers = await poller.poll(running)
    poller.raise_refusal()
    for process in state.processes:
        refuse_outdated(poller, data_dir, process)
    return [
        {
            "role": process.role,
            "gid": process.gid,
            "id": process.id,
            "addr": process.addr,
            "redis": process.redis,
            "metrics": process.metrics,
            "pid": running.get(process.addr),  # the pid of a dead process may belong to another by now
            "state": _state_name(answers.get(process.addr)),
        }
        for process in state.processes
    ]


def _state_name(answer: StatusReply | None) -> str:
    """Return the state of a daemon by its `answer`: leader, follower (also for candidates) or down.

    Down is a daemon that is dead, doesn't answer, or isn't a member of its group yet.
    """
    if answer is None or answer["state"] == UNFORMED:
        return "down"
    return "leader" if answer["state"] == "leader" else "follower"
