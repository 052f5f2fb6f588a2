"""Who says to be which replica: a lost connection is no second process."""

from __future__ import annotations

from raftkv.daemons.replica.peers.claims import TURNS_MIN, WITHIN_S, Claims


def test_two_that_take_turns_are_complained_of_once() -> None:
    claims = Claims()
    said = [claims.replaced(1, "a:1", "b:2", at / 10) for at in range(3 * TURNS_MIN)]
    (complaint,) = [text for text in said if text is not None]
    assert "replica 1, at a:1 and b:2" in complaint
    assert list(claims.doubles(2.0)) == [1]
    assert claims.doubles(3 + WITHIN_S) == {}
    assert [claims.replaced(1, "a:1", "b:2", 60 + at / 10) for at in range(TURNS_MIN)][-1] == complaint


def test_one_that_comes_back_now_and_then_is_alone() -> None:
    claims = Claims()
    assert not any(claims.replaced(1, "a:1", "a:2", at * WITHIN_S / 2) for at in range(100))
    assert not any(claims.replaced(replica, "a:1", "a:2", 1000.0) for replica in range(100))
