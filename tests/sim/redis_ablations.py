"""Rules of the Redis gateway, each with a way to switch it off in the real daemons."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftkv.client.transactions import Transaction
from raftkv.daemons.redis.execution.cursors import Cursors, ScanPosition
from raftkv.daemons.redis.execution.jobs import WorkerJob
from raftkv.daemons.redis.execution.local import LocalStore
from raftkv.daemons.redis.execution.queues import Batch
from raftkv.daemons.redis.execution.remote import RemoteStore
from raftkv.daemons.redis.execution.view import Write
from raftkv.daemons.redis.pubsub.subscriptions import Subscriptions
from raftkv.machines.commands.base import Command
from raftkv.machines.commands.keys import Set
from raftkv.sim.scenario import load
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

    async def trusting(self: RemoteStore, batch: Batch, txn: Transaction) -> None:
        await run_in(self, batch, txn)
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


SCRIPTS = load("scripts")
HOT = replace(
    SCRIPTS,
    virtual_seconds=5,
    faults_min=0,
    transactions=replace(SCRIPTS.transactions, lists=3, think_s=(0.02, 0.04)),
)

REDIS_ABLATIONS = {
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
