"""Simulated users that run transactions as Lua scripts on the Redis gateway, on the SDK users' lists and accounts."""

from __future__ import annotations

import random
from collections.abc import Sequence

from raftkv.protocol.errors import RaftKVError
from raftkv.sim.check.history import Status, Step
from raftkv.sim.workloads.redis_user import Gateways
from raftkv.sim.workloads.txn_workload import START_BALANCE, Open, TxnRecorder, elements_of

# Each script takes its keys from ARGV, so that any of them may be left undeclared.
LISTS = b"""
local seen = {}
for i = 1, #ARGV, 2 do
    seen[#seen + 1] = redis.call('get', ARGV[i]) or ''
    if ARGV[i + 1] ~= '' then redis.call('append', ARGV[i], ARGV[i + 1]) end
end
return seen
"""
TRANSFER = b"""
local start, amount = ARGV[3], tonumber(ARGV[4])
local has, gets = redis.call('get', ARGV[1]) or start, redis.call('get', ARGV[2]) or start
if has - amount >= 0 then redis.call('mset', ARGV[1], has - amount, ARGV[2], gets + amount) end
return {}
"""


class ScriptUser:
    """One sequential user. A definite error is recorded as a failure, so the checker verifies that it had no effect."""

    def __init__(self, host: str, gateways: Gateways, recorder: TxnRecorder, rng: random.Random) -> None:
        self._host = host
        self._gateways = gateways
        self._txns = recorder
        self._rng = rng
        self._name = recorder.recorder.name(host)
        self._accounts = [b"b%d" % number for number in range(recorder.plan.accounts)]

    async def act(self) -> None:
        work = self._rng.choices((self._use_lists, self._transfer, self._audit), (5, 3, 2))[0]
        opened = self._txns.begin(self._name, "script")
        opened.may_be_committed = True
        try:
            await work(opened)
        except RaftKVError as error:
            self._txns.end(opened, Status.FAIL if error.definite else Status.UNKNOWN)
            self._name = self._txns.recorder.name(self._host)
        else:
            self._txns.recorder.probes.hit("script answered")
            self._txns.end(opened, Status.OK)

    async def _use_lists(self, opened: Open) -> None:
        keys = self._rng.sample(self._txns.lists, self._rng.randint(1, 3))
        tokens = {key: self._txns.recorder.token() if self._rng.random() < 0.5 else b"" for key in keys}
        opened.steps = [Step.append(key, token) for key, token in tokens.items() if token]
        values = await self._eval(LISTS, self._txns.lists, [argument for pair in tokens.items() for argument in pair])
        opened.steps[:0] = [Step.read(key, elements_of(value)) for key, value in zip(keys, values, strict=True)]

    async def _transfer(self, opened: Open) -> None:
        both = self._rng.sample(self._accounts, 2)
        await self._eval(TRANSFER, both, [*both, b"%d" % START_BALANCE, b"%d" % self._rng.randint(1, 30)])

    async def _audit(self, opened: Open) -> None:
        values = await self._eval(
            LISTS, self._accounts, [argument for key in self._accounts for argument in (key, b"")]
        )
        self._txns.check_bank([int(value or START_BALANCE) for value in values])

    async def _eval(self, script: bytes, keys: Sequence[bytes], args: Sequence[bytes]) -> list[bytes]:
        declared = [key for key in keys if self._rng.random() < 0.6]
        return list(await self._gateways.ask(b"EVAL", script, b"%d" % len(declared), *declared, *args))
