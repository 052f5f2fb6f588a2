"""Rules of the Redis gateway, each with a way to switch it off in the real daemons."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from raftkv.client.txn.transaction import Transaction
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Set, WriteRun
from raftkv.machines.results import CODE, LOCKED, Result
from raftkv.machines.shardkv.machine import KvMachine
from raftkv.redis.execution.command import Command as RedisCommand
from raftkv.redis.execution.cursors import Cursors, ScanPosition
from raftkv.redis.execution.jobs import WorkerJob
from raftkv.redis.execution.local import LocalStore
from raftkv.redis.execution.queues import Batch
from raftkv.redis.execution.remote import RemoteStore
from raftkv.redis.execution.router import Route, Runs
from raftkv.redis.execution.scanning import Scanner
from raftkv.redis.execution.view import Write
from raftkv.redis.pubsub.subscriptions import Subscriptions
from raftkv.sim.scenario import load
from raftkv.storage.engine import Overlay
from tests.patching import Patch
from tests.sim.ablations import NOT_LINEARIZABLE, Ablation
from tests.sim.txn_ablations import WRONG


def set_sent_again(patch: pytest.MonkeyPatch) -> None:
    """Now and then a SET is sent to the log once more, though no session knows that it was there before."""
    submit = LocalStore.submit

    def doubtful(self: LocalStore, command: Command, deliver: Any, token: Any) -> None:
        submit(self, command, deliver, token)
        if type(command) is Set and self._rng.random() < 0.1:
            asyncio.get_running_loop().call_later(0.5, submit, self, command, lambda *_: None, None)

    patch.setattr(LocalStore, "submit", doubtful)


def reading_script_not_checked(patch: pytest.MonkeyPatch) -> None:
    """A script that writes nothing is answered at once, though it has read its keys at several instants."""
    run_in = RemoteStore._run_in

    async def trusting(self: RemoteStore, batch: Batch, txn: Transaction, snapshot: Scanner | None = None) -> None:
        await run_in(self, batch, txn, snapshot)
        if isinstance(batch.first, WorkerJob) and not txn.writes:
            txn.forget(txn.keys)

    patch.setattr(RemoteStore, "_run_in", trusting)


def one_key_written_blindly(patch: pytest.MonkeyPatch) -> None:
    """A script on one key writes it whatever has become of it since it was read."""
    write = RemoteStore.write
    patch.setattr(RemoteStore, "write", lambda self, guarded: write(self, Write(guarded.key, guarded.item)))


def subscribers_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Subscriptions, "close", lambda *_: None)


def cursors_are_not_fetched(patch: pytest.MonkeyPatch) -> None:
    """A daemon restarts the SCAN if the cursor is another daemon's."""

    async def resolve(self: Cursors, cursor: int) -> ScanPosition:
        return self._own(cursor) or ScanPosition()

    patch.setattr(Cursors, "resolve", resolve)


def run_is_split(route: Route) -> Patch:
    """The commands of a run with this route all start at once, and each is retried separately."""

    def apply(patch: pytest.MonkeyPatch) -> None:
        start = Runs.start

        def ended(runs: Runs, position: int, _: None, results: list[Any]) -> None:
            runs._result(position, *results)

        def start_all(self: Runs, taken: Route, commands: list[RedisCommand]) -> None:
            if taken is not route or len(commands) == 1:
                return start(self, taken, commands)
            self._expect(len(commands))
            for position, command in enumerate(commands):
                alone = Runs(self._executor, self._timeout, partial(ended, self, position))
                start(alone, taken, [command])

        patch.setattr(Runs, "start", start_all)

    return apply


def locked_step_is_skipped(patch: pytest.MonkeyPatch) -> None:
    """A `WriteRun` applies its other steps although one key is locked, and the gateway retries the run."""
    write_run = KvMachine._write_run

    def skipping(self: KvMachine, view: Overlay, run: WriteRun) -> Result:
        result = write_run(self, view, run)
        for step in run.steps if result[CODE] == LOCKED else ():
            write_run(self, view, WriteRun([step]))
        return result

    patch.setattr(KvMachine, "_write_run", skipping)


def listings_are_not_validated(patch: pytest.MonkeyPatch) -> None:
    """A script's KEYS reads outside of its transaction."""
    patch.setattr(RemoteStore, "_lister", lambda self, batch, txn, scanner: self._scanner.read)


PIPELINES = replace(load("pipelines"), virtual_seconds=8, faults_min=0, operations_min=0)
OUT_OF_ORDER = ("CommandsKeepTheirOrder",)
SCRIPTS = load("scripts")
HOT = replace(
    SCRIPTS,
    virtual_seconds=5,
    faults_min=0,
    transactions=replace(SCRIPTS.transactions, lists=3, think_s=(0.02, 0.04)),
)

REDIS_ABLATIONS = {
    "pipelined SETs are retried separately": Ablation(run_is_split(Route.WRITE), PIPELINES, OUT_OF_ORDER, 20),
    "pipelined INCRs wait in separate queues": Ablation(run_is_split(Route.UPDATE), PIPELINES, OUT_OF_ORDER, 20),
    "pipelined commands are forwarded concurrently": Ablation(run_is_split(Route.FORWARD), PIPELINES, OUT_OF_ORDER, 20),
    "a run continues behind a locked key": Ablation(locked_step_is_skipped, PIPELINES, OUT_OF_ORDER, 20),
    "a script's KEYS is not isolated": Ablation(listings_are_not_validated, PIPELINES, ("ListingsAreIsolated",), 10),
    "Redis SET proposed twice": Ablation(set_sent_again, load("redis"), NOT_LINEARIZABLE, 10),
    "read-only script not validated": Ablation(reading_script_not_checked, HOT, WRONG, 10),
    "single-key script writes unconditionally": Ablation(one_key_written_blindly, HOT, WRONG, 10),
    "SCAN cursor of another daemon not fetched": Ablation(
        cursors_are_not_fetched, load("messages"), ("ScansFindEveryKey",), 10
    ),
    "subscriber stays connected after a possible message loss": Ablation(
        subscribers_stay, load("messages"), ("NoMessageIsMissed",), 10
    ),
}
