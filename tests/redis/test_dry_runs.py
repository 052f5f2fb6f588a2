"""Scripts over many undeclared keys: dry runs, wrong guesses, limits and deadlines. Time is virtual."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import pytest

from raftkv.client.rpc.deadlines import CancelScope
from raftkv.client.txn.transaction import Transaction
from raftkv.machines.records import Found
from raftkv.protocol.errors import Timeout, TooLarge
from raftkv.protocol.users import CHANNEL, READ, SCRIPT
from raftkv.redis.execution.efforts import Effort
from raftkv.redis.execution.guesses import Guesses
from raftkv.redis.scripting.messages import Assignment, Guessed, MayGuess, Program, Read, Step
from raftkv.redis.scripting.sources import sha_of
from raftkv.redis.wire.errors import refusal_of
from raftkv.redis.wire.replies import Refusal
from raftkv.redis.worker.jobs import SMALL_FETCHES_MAX, Execution
from tests.client.contention import ContentionRig
from tests.redis.rig import _interpreter
from tests.redis.transaction_rig import Gateway
from tests.virtual import now, run_virtual

WARM_UP = b"for i = 1, %d do redis.call('get', 'w' .. i) end " % SMALL_FETCHES_MAX
"""After this, the next unknown key starts a dry run."""


@pytest.fixture
def rig() -> Iterator[ContentionRig]:
    with ContentionRig() as made:
        yield made


@pytest.fixture
def prefetches(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of keys that each dry run has named."""
    counts, prefetch = [], Guesses.prefetch

    async def counted(self: Guesses, keys: list[bytes]) -> Any:
        counts.append(len(keys))
        return await prefetch(self, keys)

    monkeypatch.setattr(Guesses, "prefetch", counted)
    return counts


def evaluate(rig: ContentionRig, script: bytes) -> Any:
    gateway = Gateway(rig)
    return gateway.clerk.do(gateway.eval([], {}, script))


def put_all(rig: ContentionRig, pairs: dict[bytes, bytes]) -> None:
    async def put(txn: Transaction) -> None:
        for key, value in pairs.items():
            await txn.put(key, value)

    rig.other.do(rig.other.kv.run_transaction(put))


@pytest.mark.long
def test_keys_named_by_other_keys_are_prefetched(rig: ContentionRig, prefetches: list[int]) -> None:
    put_all(rig, {b"%c%d" % (name, i): b"v%d" % i for name in b"kv" for i in range(200)})
    script = b"""local n = 0
        for i = 0, 199 do local v = redis.call('get', 'k' .. i) if v then n = n + redis.call('del', v) end end
        return n"""
    assert evaluate(rig, script) == 200
    assert len(prefetches) == 2 and rig.value(b"v199") is None


@pytest.mark.parametrize(
    "if_absent",
    [
        b"error('absent')",
        b"redis.call('set', 'trace', 1) redis.log(redis.LOG_WARNING, 'absent') return 'absent'",
        b"while not redis.call('get', 'k') do end",
        b"while true do end",
        b"local t = {} for i = 1, 200 do t[i] = string.rep(i, 1e6) end",
        b"redis.call('hincrbyfloat', 'h', 'f', 1) for i = 1, 20000 do redis.call('get', 'junk' .. i) end",
    ],
)
@pytest.mark.long
def test_wrong_guess_leaves_no_trace(
    rig: ContentionRig, prefetches: list[int], caplog: pytest.LogCaptureFixture, if_absent: bytes
) -> None:
    put_all(rig, {b"k": b"v"})
    with caplog.at_level(logging.WARNING):
        script = (
            b"if not redis.call('get', 'k') then %b end return redis.call('incr', 'runs') + redis.call('incr', 'n')"
        )
        assert evaluate(rig, WARM_UP + script % if_absent) == 2
    assert prefetches and rig.value(b"trace") is None and "absent" not in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("is_used", [False, True])
def test_prefetched_key_is_validated_only_if_used(
    rig: ContentionRig, monkeypatch: pytest.MonkeyPatch, is_used: bool
) -> None:
    put_all(rig, {b"k": b"v", b"x": b"old"})
    prefetch, changes = Guesses.prefetch, []

    async def then_change(self: Guesses, keys: list[bytes]) -> Any:
        values = await prefetch(self, keys)
        if not changes or not is_used:
            async with Transaction(self._txn._cluster, self._txn._read_at) as other:
                changes.append(await other.put(b"x", b"new"))
        return values

    monkeypatch.setattr(Guesses, "prefetch", then_change)
    script = b"if not redis.call('get', 'k') or %b then return redis.call('get', 'x') end return 'unused'"
    assert evaluate(rig, WARM_UP + script % (b"true" if is_used else b"false")) == (b"new" if is_used else b"unused")
    assert len(changes) == 1


@pytest.mark.long
def test_wrong_guess_in_a_dead_group_is_skipped(rig: ContentionRig) -> None:
    rig.leader_of(rig.b).kill()
    script = b"""for i = 1, %d do redis.call('get', '{%b}' .. i) end
        return redis.call('get', '%b') or redis.call('get', '%b')"""
    assert evaluate(rig, script % (SMALL_FETCHES_MAX, rig.a, rig.a, rig.b)) == b"0"


def test_dry_run_ends_unaudited_at_a_forbidden_key() -> None:
    def ask(question: Any) -> Any:
        assert isinstance(question, (Read, MayGuess))
        return isinstance(question, MayGuess) or {key: Found(None, 0) for key in question.keys}

    script = WARM_UP + b"redis.call('get', 'w') redis.call('publish', 'w', 1) redis.pcall('get', 'secret')"
    program = Program(
        [Step(0, [b"EVAL", script, b"0"], sha_of(script), script)], False, {b"w": READ | CHANNEL, b"": SCRIPT}, True
    )
    assert Execution(Assignment([], {}, is_cluster=False), _interpreter(), ask).run(program) == Guessed([b"w"])


@pytest.mark.long
def test_too_many_keys_are_a_permanent_error(rig: ContentionRig) -> None:
    error = evaluate(rig, b"for i = 1, 20000 do redis.call('get', i) end")
    assert isinstance(error, TooLarge) and "10000; a command, MULTI or script" in str(refusal_of(error))


@pytest.mark.long
def test_script_that_runs_until_its_deadline_gets_a_permanent_error(rig: ContentionRig) -> None:
    error = evaluate(
        rig, WARM_UP + b"assert(redis.call('get', '%b')) for i = 1, 9000 do redis.call('get', i) end" % rig.a
    )
    assert isinstance(error, Refusal) and str(error).startswith("ERR") and "missed its deadline" in str(error)


@pytest.mark.parametrize("has_worked", [False, True])
def test_commit_that_times_out_is_permanent_only_after_a_long_run(has_worked: bool) -> None:
    results: list[Any] = []

    async def run() -> None:
        effort = Effort(CancelScope(now()), lambda _, result: results.append(result))
        effort.running_s, effort.requests = 3.9 if has_worked else 0.1, 1_000
        effort.deliver(None, Timeout("commit"))

    run_virtual(run())
    assert isinstance(results[0], Refusal if has_worked else Timeout)
