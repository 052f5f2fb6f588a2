"""The controllers issue one chain at a time, and keep what its follower reports."""

from __future__ import annotations

import random
from typing import Any

from raftkv.machines.controller.follower_book import FOLLOWER_SILENCE_MS_MAX, HAS_FOLLOWER
from raftkv.machines.results import BAD_REQUEST, OK
from raftkv.protocol.cluster_versions import TRAILS_VERSION
from raftkv.protocol.replies.trails import ChainState, chain_id
from tests import wire as op
from tests.machines.streams import junk
from tests.machines.support import Controllers

HIGH, LOW = b"\xff" * 8, bytes(8)


class Followed(Controllers):
    """Controllers at cluster time 500, which are restarted after each command."""

    def __init__(self, cluster_version: int = TRAILS_VERSION) -> None:
        super().__init__()
        self.machine.set_cluster_version(cluster_version)
        self.book = self.machine.follower
        self.tick(500)

    def send(self, number: int, *fields: Any) -> list[Any]:
        result = self.run_one(self.client.command(number, *fields, shard=-1))
        self.machine.load(self.engine)
        return result

    def begin(self, replaces: bytes | None = None, nonce: bytes = HIGH) -> bytes:
        code, time_ms = self.send(op.BEGIN_CHAIN, nonce, replaces)
        assert code == OK
        return chain_id(time_ms, nonce)

    def report(self, chain: bytes, coverage: Any = (0, 0, 0)) -> ChainState:
        return ChainState(self.send(op.RECORD_CUT, chain, 1, coverage)[1])


def test_ids_increase_even_within_one_millisecond() -> None:
    controllers = Followed()
    assert [controllers.begin(), controllers.begin(nonce=LOW)] == [chain_id(501, HIGH), chain_id(502, LOW)]
    assert controllers.send(op.END_CHAIN, LOW) == [OK, 503] and controllers.begin() == chain_id(504, HIGH)


def test_only_its_own_follower_replaces_a_chain_that_has_recent_reports() -> None:
    controllers = Followed()
    first = controllers.begin()
    assert controllers.report(first) is ChainState.CURRENT
    second = controllers.begin(replaces=first)
    assert (controllers.report(first), controllers.report(second)) == (ChainState.REPLACED, ChainState.CURRENT)
    controllers.tick(FOLLOWER_SILENCE_MS_MAX)
    for replaces in (None, first):
        assert controllers.send(op.BEGIN_CHAIN, HIGH, replaces) == [BAD_REQUEST, HAS_FOLLOWER]
    controllers.tick(1)
    assert controllers.report(second, None) is ChainState.CURRENT, "a question is no report"
    controllers.begin()
    assert controllers.report(second) is ChainState.REPLACED


def test_the_lag_counts_from_the_last_cut_that_can_be_restored() -> None:
    controllers = Followed()
    assert controllers.book.lag_ms(900) is None
    first = controllers.begin()
    assert controllers.book.lag_ms(900) == 400
    controllers.tick(200)
    controllers.report(first, [10**9, 5, 6])
    second = controllers.begin(first)
    controllers.report(second)
    controllers.report(first, [1, 2, 3])
    assert (controllers.book.coverage, controllers.book.lag_ms(900)) == ((700, 5, 6), 200)


def test_unfollowing_ends_a_live_chain_and_lets_another_begin() -> None:
    controllers = Followed()
    chain = controllers.begin()
    controllers.report(chain, [400, 5, 6])
    ending = chain_id(controllers.send(op.END_CHAIN, LOW)[1], LOW)
    assert controllers.report(chain) is controllers.report(ending) is ChainState.UNFOLLOWED
    assert (controllers.book.lag_ms(900), controllers.book.coverage) == (None, (0, 0, 0))
    assert controllers.begin() > ending > chain


def test_the_commands_need_cluster_version_6() -> None:
    controllers = Followed(TRAILS_VERSION - 1)
    for command in ((op.BEGIN_CHAIN, LOW, None), (op.END_CHAIN, LOW), (op.RECORD_CUT, chain_id(1), 1, None)):
        assert "requires cluster version 6" in controllers.send(*command)[1]
    assert b"gj" not in controllers.engine.rows


def test_malformed_reports_never_raise() -> None:
    rng, controllers = random.Random(1), Followed()
    chain, codes = controllers.begin(), set()
    for _ in range(300):
        coverage = [rng.choice([7, 7, junk(rng)]) for _ in range(rng.randrange(5))]
        codes.add(controllers.send(op.RECORD_CUT, chain, 1, rng.choice([coverage, junk(rng)]))[0])
        assert all(type(each) is int and each >= 0 for each in controllers.book.coverage)
    assert codes == {OK, BAD_REQUEST}
