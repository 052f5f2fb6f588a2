"""Clients that read several named keys with `get_many` and `existing`, while transactions change them together.

They read the accounts and the lists of `txn_workload.py`, and the token of `range_workload.py`. A torn read has the
wrong sum, or not exactly one token. Reads of lists are in the history, so the checker also finds stale ones.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from raftkv.protocol.errors import OutcomeUnknown, RaftKVError
from raftkv.sim.check.history import Status
from raftkv.sim.workloads.range_workload import TOKEN_EXISTS, TOKEN_KEYS, RangeUser
from raftkv.sim.workloads.txn_workload import START_BALANCE, Open


class MultiGetUser(RangeUser):
    """One sequential user."""

    async def act(self) -> None:
        actions: dict[Callable[[], Awaitable[Any]], float] = {
            lambda: self._run("transfer", self._transfer): 2,
            lambda: self._run("token", self._move_token): 2,
            lambda: self._record(self._get_accounts): 3,
            lambda: self._record(self._get_token): 3,
            lambda: self._record(self._get_lists): 1,
        }
        [action] = self._rng.choices(list(actions), list(actions.values()))
        await action()

    async def _record(self, read: Callable[[Open], Awaitable[None]]) -> None:
        opened = self._txns.begin(self._name, "get_many")
        try:
            await read(opened)
        except RaftKVError as error:
            assert not isinstance(error, OutcomeUnknown), error
            self._end(opened, Status.FAIL)
        else:
            self._recorder.probes.hit("several keys read atomically")
            self._end(opened, Status.OK)

    async def _get_accounts(self, opened: Open) -> None:
        keys = [b"b%d" % number for number in range(self._plan.accounts)]
        found = await self._kv.get_many(keys)
        balances = [int(found[key].value) if key in found else START_BALANCE for key in keys]
        if sum(balances) != START_BALANCE * len(keys):
            self._txns.violate(f"GetManyIsAtomic: the balances are {balances}")

    async def _get_token(self, opened: Open) -> None:
        keys = [TOKEN_EXISTS, *TOKEN_KEYS]
        found = await self._kv.existing(keys) if self._rng.random() < 0.5 else await self._kv.get_many(keys)
        tokens = [key for key in TOKEN_KEYS if key in found]
        if len(tokens) != (TOKEN_EXISTS in found):
            self._txns.violate(f"GetManyIsAtomic: the token is at {tokens}")

    async def _get_lists(self, opened: Open) -> None:
        lists = self._txns.lists
        keys = self._rng.sample(lists, min(len(lists), self._rng.randint(2, 4)))
        found = await self._kv.get_many(keys)
        for key in keys:
            self._note(opened, key, found.get(key))
