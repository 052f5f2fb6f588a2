"""Rules of the Redis gateway, each with a way to switch it off in the real daemons."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from raftkv.daemons.redis import remote
from raftkv.daemons.redis.execution.local import Direct
from raftkv.daemons.redis.pubsub.subscriptions import Subscriptions
from raftkv.daemons.redis.scripting.runner import Runner
from raftkv.machines.kv import SET
from raftkv.sim.scenario import load
from tests.sim.ablations import NOT_LINEARIZABLE, Ablation
from tests.sim.txn_ablations import WRONG


def set_sent_again(patch: pytest.MonkeyPatch) -> None:
    """Now and then a SET is sent to the log once more, though no session knows that it was there before."""
    submit = Direct._submit

    def doubtful(self: Direct, command: list[Any], deliver: Any, token: Any) -> None:
        submit(self, command, deliver, token)
        if command[0] == SET and self._rng.random() < 0.1:
            asyncio.get_running_loop().call_later(0.5, submit, self, command, lambda *_: None, None)

    patch.setattr(Direct, "_submit", doubtful)


def reading_script_not_checked(patch: pytest.MonkeyPatch) -> None:
    """A script that writes nothing is answered at once, though it has read its keys at several instants."""
    attempt = Runner._attempt

    async def trusting(self: Runner, lane: Any, batch: Any, txn: Any) -> Any:
        results = await attempt(self, lane, batch, txn)
        if not txn.writes:
            txn.forget(txn.keys)
        return results

    patch.setattr(Runner, "_attempt", trusting)


def one_key_written_blindly(patch: pytest.MonkeyPatch) -> None:
    """A script on one key writes it whatever has become of it since it was read."""
    write_one = remote.write_one
    patch.setattr(remote, "write_one", lambda kv, key, item, edit, version: write_one(kv, key, item, None, None))


def subscribers_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Subscriptions, "close", lambda *_: None)


SCRIPTS = load("scripts")
HOT = replace(
    SCRIPTS,
    virtual_seconds=5,
    faults_min=0,
    transactions=replace(SCRIPTS.transactions, lists=3, think_s=(0.02, 0.04)),
)

REDIS_ABLATIONS = {
    "SET enters the log once": Ablation(set_sent_again, load("redis"), NOT_LINEARIZABLE, 10),
    "a script that only reads is checked": Ablation(reading_script_not_checked, HOT, WRONG, 10),
    "a script on one key writes under a condition": Ablation(one_key_written_blindly, HOT, WRONG, 10),
    "who may have missed a message is closed": Ablation(subscribers_stay, load("messages"), ("NoMessageIsMissed",), 10),
}
