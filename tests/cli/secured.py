"""Runs commands with credentials in this process, and a simulated cluster with a cluster key to run them against."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import redirect_stderr, suppress
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from raftkv.cli.interpreter.oneshot import run_one
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.session import SdkConnector, Session, Settings
from raftkv.cli.interpreter.words import split_words
from raftkv.cli.output.printers import Printer
from raftkv.client.kv import RaftKV
from raftkv.daemons.options import DaemonOptions
from raftkv.protocol.credentials import ClusterKey
from raftkv.sim.process import DaemonProcess
from tests.sim.support import SmallWorld

T = TypeVar("T")

KEY = b"k" * 32
Login = dict[str, Any]
WITH_KEY: Login = {"cluster_key": ClusterKey([KEY])}
CONTROLLERS = ("c0:7000",)


@dataclass
class Ran:
    code: int
    out: str
    err: str


async def command(
    line: str, login: Login, controllers: Sequence[str] = CONTROLLERS, program: str = "ctl", ctrl_c_s: float = 600
) -> Ran:
    """Run a one-shot command, and interrupt it after `ctrl_c_s`."""
    table, out = command_table(f"raftkv-{program}"), io.BytesIO()
    settings = Settings(table.program, tuple(controllers), insecure=login.get("insecure"))
    session = Session(settings, SdkConnector(**login))
    call = parse(table, split_words(line.encode()), environment={}).call()
    with redirect_stderr(io.StringIO()) as err:
        task = asyncio.ensure_future(run_one(session, Printer("plain", out), call))
        timer, code = asyncio.get_running_loop().call_later(ctrl_c_s, session.interrupt, task), 130
        with suppress(asyncio.CancelledError):
            code = await task
        timer.cancel()
    return Ran(code, out.getvalue().decode(), err.getvalue())


class Simulated:
    """One controller, one coordinator, group 1 with three replicas, and group 2 with one. Hosts are named like g1r0."""

    def __init__(self) -> None:
        self.world = SmallWorld()
        self.daemons: dict[str, DaemonProcess] = {}
        common = DaemonOptions(
            "controller", 0, "c0:7000", {0: "c0:7000"}, "data", shards=4, wal_segment_bytes=1 << 16, **WITH_KEY
        )
        self.start(common)
        for role, gid, hosts in (("coordinator", 1, "t0"), ("shardkv", 1, "g1r0 g1r1 g1r2"), ("shardkv", 2, "g2r0")):
            peers = {number: f"{host}:7000" for number, host in enumerate(hosts.split())}
            options = replace(common, role=role, gid=gid, peers=peers, controllers=CONTROLLERS)
            for number, address in peers.items():
                self.start(replace(options, replica=number, listen=address))
        self.world.run(1)
        self.ok("join 1:g1r0:7000,g1r1:7000,g1r2:7000 2:g2r0:7000")

    def start(self, options: DaemonOptions) -> None:
        host = options.listen.partition(":")[0]
        process = DaemonProcess(
            self.world.world, host, options, lambda _, __, error: self.world.errors.append(error), lambda *_: None
        )
        self.daemons[host] = process
        process.start()

    def close(self) -> None:
        for process in [*self.daemons.values(), *self.world.processes.values()]:
            process.dispose()
        assert not self.world.errors

    def run(self, main: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a client on the host `client` to its end."""
        results: list[T] = []

        async def client() -> None:
            try:
                results.append(await main())
            finally:
                self.world.scheduler.stop()

        process = self.world.launch("client", client)
        self.world.run(700)
        process.kill()
        assert results, self.world.errors
        return results[0]

    def ctl(self, line: str, login: Login = WITH_KEY, **options: Any) -> Ran:
        return self.run(lambda: command(line, login, **options))

    def kv(self, line: str, login: Login = WITH_KEY) -> Ran:
        return self.ctl(line, login, program="kv")

    def ok(self, line: str, login: Login = WITH_KEY) -> str:
        ran = self.ctl(line, login)
        assert ran.code == 0, ran
        return ran.out

    def user(self, name: str, *grants: str) -> Login:
        login = {"user": name, "password": self.ok(f"secret {name}").removesuffix("\n")}
        for grant in grants:
            self.ok(f"allow {name} {grant}")
        return login

    def isolate(self, *hosts: str) -> None:
        """Cut these daemons off from all others, but not from the client."""
        for host in hosts:
            for other in self.daemons.keys() - set(hosts):
                self.world.network.cut(host, other)
                self.world.network.cut(other, host)

    def follower(self) -> str:
        return next(
            host
            for host, process in self.daemons.items()
            if host.startswith("g1") and not process.daemon.replica.is_leader  # type: ignore[union-attr]
        )

    @property
    def refusals(self) -> int:
        """How many requests and logins the daemons have refused."""
        logins = [process.daemon.logins for process in self.daemons.values() if process.daemon is not None]
        return sum(each.refusals + each.failed_logins for each in logins)

    def leader(self, group: str = "g1") -> DaemonProcess:
        running = (each for host, each in self.daemons.items() if host.startswith(group) and each.running)
        return next(each for each in running if each.replica.is_leader)

    def beside(self, line: str, *workers: Callable[[RaftKV], Awaitable[Any]], login: Login = WITH_KEY) -> Ran:
        """Run a command of raftkv-ctl while each of the `workers` is called in a loop, with a client of its own."""

        async def repeat(worker: Callable[[RaftKV], Awaitable[Any]]) -> None:
            async with RaftKV(CONTROLLERS, **WITH_KEY) as kv:
                while True:
                    await worker(kv)

        async def main() -> Ran:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(repeat(worker)) for worker in workers]
                await asyncio.sleep(0.1)
                ran = await command(line, login)
                for task in tasks:
                    task.cancel()
            return ran

        return self.run(main)
