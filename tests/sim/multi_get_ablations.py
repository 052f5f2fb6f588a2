"""Rules that make `get_many` and `existing` atomic, each with a way to switch it off; see `ablations`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from raftkv.client.multi_get import Absent, MultiGet
from tests.patching import Patch
from tests.sim.ablations import Ablation
from tests.sim.range_ablations import RANGES

MULTI_GETS = replace(
    RANGES,
    name="ranges: several keys",
    workload=replace(RANGES.workload, think_s=(0.3, 0.3)),
    transactions=replace(RANGES.transactions, users=0, range_users=0, multi_get_users=2),
)


def not_validated(patch: pytest.MonkeyPatch) -> None:
    async def changed(self: MultiGet, keys: list[bytes]) -> list[bytes]:
        return []

    patch.setattr(MultiGet, "_changed", changed)


def absent_keys_not_validated(patch: pytest.MonkeyPatch) -> None:
    changed = MultiGet._changed

    async def of_present_keys(self: MultiGet, keys: list[bytes]) -> list[bytes]:
        return await changed(self, [key for key in keys if type(self._entries[key]) is not Absent])

    patch.setattr(MultiGet, "_changed", of_present_keys)


def several_replies_count_as_one(patch: pytest.MonkeyPatch) -> None:
    fetch = MultiGet._fetch

    async def always_atomic(self: MultiGet, *arguments: Any, **options: Any) -> bool:
        await fetch(self, *arguments, **options)
        return True

    patch.setattr(MultiGet, "_fetch", always_atomic)


def ablation(rule: Patch) -> Ablation:
    return Ablation(rule, MULTI_GETS, ("GetManyIsAtomic", "G-single", "G2"))


MULTI_GET_ABLATIONS = {
    "get_many not validated": ablation(not_validated),
    "get_many doesn't validate absent keys": ablation(absent_keys_not_validated),
    "get_many takes several replies for one": ablation(several_replies_count_as_one),
}
