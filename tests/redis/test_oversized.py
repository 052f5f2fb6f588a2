"""Commands that are refused for their size are counted and logged, and costly Pub/Sub patterns are refused."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from raftkv.protocol.errors import Busy, TooLarge
from raftkv.redis.execution.view import reply_too_large
from raftkv.redis.oversized import LOG_INTERVAL_S
from raftkv.redis.pubsub.subscriptions import PATTERNS_COST_MAX, PATTERNS_MAX, Subscriber, Subscriptions, Topic
from raftkv.redis.wire.errors import too_many_reruns
from raftkv.redis.wire.globs import Glob
from raftkv.redis.wire.replies import Refusal
from tests.redis.rig import RedisRig, on_a_leader
from tests.virtual import run_virtual


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        (TooLarge("the transaction", 1), True),
        (TooLarge("the number of the transaction's keys", 1), True),
        (TooLarge("the work on collections, in bytes of pages,", 1), True),
        (TooLarge("the reply", 1), True),
        (too_many_reruns(1), True),
        (reply_too_large(), True),
        (TooLarge("the key", 1), False),
        (Busy("a queue is full"), False),
    ],
    ids=str,
)
def test_refusals_for_size_are_counted_and_logged_once_a_minute(
    error: Exception, counts: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async def script(rig: RedisRig) -> None:
        await rig.become_follower()
        for pause_s in (0, 1, LOG_INTERVAL_S):
            await asyncio.sleep(pause_s)
            client = rig.send("SET k v")
            rig.remote.answer(error)
            await asyncio.sleep(0)
            assert client.sent.startswith(b"-")
        assert rig.gateway.oversized.total == 3 * counts
        assert caplog.text.count("refused an oversized set from 127.0.0.1:5") == 2 * counts

    on_a_leader(script)


@pytest.mark.parametrize(
    ("pattern", "cost"),
    [(b"news.*", 0), (b"n?ws*[ab]", 0), (b"*news*", 1), (b"*n?ws*", 4), (b"*a*b**c*", 3), (b"*%b*" % (b"x" * 80), 11)],
)
def test_only_parts_between_asterisks_have_a_cost(pattern: bytes, cost: int) -> None:
    assert Glob(pattern).cost == cost


def test_costly_patterns_are_refused_until_others_are_unsubscribed() -> None:
    async def script() -> None:
        session: Any = None
        subscriptions, first, second = Subscriptions(), Subscriber(session), Subscriber(session)
        costly = [b"%d*%b*" % (number, b"?" * 256) for number in range(PATTERNS_COST_MAX // 256)]
        subscriptions.add(first, Topic.PATTERN, costly)
        with pytest.raises(Refusal, match=f"would cost more than {PATTERNS_COST_MAX} to match"):
            subscriptions.add(second, Topic.PATTERN, [b"free*", b"*a*"])
        assert list(subscriptions.of[Topic.PATTERN]) == costly
        assert subscriptions.add(second, Topic.PATTERN, [b"free*", costly[0]]) == [1, 2]
        subscriptions.remove_all(first)
        subscriptions.add(second, Topic.PATTERN, [b"*user:%d:orders*" % number for number in range(PATTERNS_MAX - 2)])

    run_virtual(script())
