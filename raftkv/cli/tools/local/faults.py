"""`raftkv local kill`, `pause`, `resume` and `start`: crash or freeze replicas, and bring them back.

None of them changes a group's membership or any data.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raftkv.cli import interrupts
from raftkv.cli.exit_codes import ExitCode, LocalFailure, UsageError
from raftkv.cli.interpreter.words import show_word
from raftkv.cli.tools.local import cluster
from raftkv.cli.tools.local.admission import replica_name_of
from raftkv.cli.tools.local.cluster import Say
from raftkv.cli.tools.local.ready import STATUS_TIMEOUT_S, Children, Unadmitted, wait_for_process
from raftkv.cli.tools.local.state import LocalProcess, LocalState, is_paused, is_running
from raftkv.client.admin.status import leader_address, poll_status

LEADER = "leader"
_POLL_S = 0.1


class Faults:
    """One command on the cluster in `data_dir`. `say` gets a line about each replica."""

    def __init__(self, data_dir: Path, timeout_s: float, say: Say) -> None:
        self._data_dir = data_dir
        self._timeout_s = timeout_s
        self._deadline_s = time.monotonic() + timeout_s
        self._say = say
        self._state: LocalState = cluster.require_state(data_dir)

    def kill(self, names: Sequence[str]) -> None:
        with self._select("kill", names) as processes:
            alive = [process for process in processes if not self._is_down(process)]
            cluster.kill_processes(self._data_dir, alive)
            self._report(processes, alive, "killed", "is not running")

    def pause(self, names: Sequence[str]) -> None:
        with self._select("pause", names) as processes:
            self._require_alive(processes)
            cluster.send_signal(self._data_dir, processes, signal.SIGSTOP)
            while any(map(self._is_active, processes)) and time.monotonic() < self._deadline_s:
                time.sleep(_POLL_S / 10)  # a process stops only when it is next scheduled
            self._report(processes, processes, "paused", "")

    def resume(self, names: Sequence[str]) -> None:
        with self._select("resume", names, self._is_paused) as processes:
            self._require_alive(processes)
            paused = list(filter(self._is_paused, processes))
            cluster.send_signal(self._data_dir, processes, signal.SIGCONT)
            self._report(processes, paused, "resumed", "is not paused")

    def start(self, names: Sequence[str]) -> None:
        with self._select("start", names, self._is_down) as processes:
            for replica_name in (replica_name_of(process) for process in processes if self._is_paused(process)):
                raise LocalFailure(f"{replica_name} is paused; `raftkv local resume {replica_name}` continues it")
            dead = list(filter(self._is_down, processes))
            with cluster.starting(self._data_dir, self._state, dead, False, lambda line: None) as started:
                interrupts.run(self._wait_for(dead, started))
            self._report(processes, dead, "started", "is already running")

    async def _wait_for(self, processes: Sequence[LocalProcess], started: Children) -> None:
        async with cluster.client_of(self._data_dir, self._state, STATUS_TIMEOUT_S) as client:
            for process in processes:
                try:
                    await wait_for_process(self._data_dir, self._state, process, started, client, self._deadline_s)
                except Unadmitted:
                    advice = "`raftkv local up` admits it to its group"
                    raise LocalFailure(f"{replica_name_of(process)} has started without its data; {advice}") from None

    def _is_down(self, process: LocalProcess) -> bool:
        return not is_running(self._data_dir, process)

    def _is_paused(self, process: LocalProcess) -> bool:
        return is_paused(self._data_dir, process)

    def _is_active(self, process: LocalProcess) -> bool:
        return not self._is_down(process) and not self._is_paused(process)

    def _require_alive(self, processes: Sequence[LocalProcess]) -> None:
        for replica_name in (replica_name_of(process) for process in processes if self._is_down(process)):
            raise LocalFailure(f"{replica_name} is not running; `raftkv local start {replica_name}` starts it")

    def _report(self, named: Sequence[LocalProcess], changed: Sequence[LocalProcess], done: str, why_not: str) -> None:
        for process in named:
            replica_name = replica_name_of(process)
            self._say(f"{done} {replica_name} at {process.addr}" if process in changed else f"{replica_name} {why_not}")

    # ---- names

    @contextmanager
    def _select(
        self, command: str, names: Sequence[str], is_stopped: Callable[[LocalProcess], bool] | None = None
    ) -> Iterator[list[LocalProcess]]:
        """Lock the cluster, and provide the processes that `names` mean.

        A current leader needs no `resume` or `start`. For those, GROUP/leader is the only replica that `is_stopped`.
        """
        with cluster.locked(self._data_dir, self._timeout_s):
            self._state = cluster.require_state(self._data_dir)
            found = [self.find(f"local {command}", name, is_stopped) for name in names]
            yield list({process.name: process for process in found}.values())

    def find(self, command: str, name: str, is_stopped: Callable[[LocalProcess], bool] | None) -> LocalProcess:
        label, _, which = name.lower().partition("/")
        label = label.removesuffix("-1") if label.startswith("coordinator") else label
        group = [process for process in self._state.processes if replica_name_of(process).group == label]
        named = [process for process in group if which in (LEADER, str(process.id))]
        if not named:
            raise UsageError(
                f"{command}: there is no replica {show_word(os.fsencode(name))}; name one as 1/0, controller/2 or "
                f"1/{LEADER}; `raftkv local status` lists them"
            )
        if which == LEADER:
            named = list(filter(is_stopped, group)) if is_stopped else []
        if len(named) > 1:
            replicas = " ".join(str(replica_name_of(process)) for process in named)
            raise UsageError(f"{command}: {name} is ambiguous, because several replicas are stopped: name {replicas}")
        return named[0] if named else interrupts.run(self._leader(name, group))

    async def _leader(self, name: str, group: Sequence[LocalProcess]) -> LocalProcess:
        """Wait for the group to have a leader, which may take an election."""
        active = {process.addr: process for process in group if self._is_active(process)}
        async with cluster.client_of(self._data_dir, self._state, STATUS_TIMEOUT_S) as client:
            while (address := leader_address(await poll_status(client, active, STATUS_TIMEOUT_S))) is None:
                if 2 * len(active) <= len(group) or time.monotonic() > self._deadline_s:
                    problem = f"the group has no leader, and {len(active)} of its {len(group)} replicas are running"
                    raise LocalFailure(f"{name}: {problem}; name a replica by its ID", ExitCode.UNAVAILABLE)
                await asyncio.sleep(_POLL_S)
        return active[address]
