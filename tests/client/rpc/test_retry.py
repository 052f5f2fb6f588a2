"""The retry policy: definite and unknown outcomes, deadlines, backoff and error messages."""

from __future__ import annotations

import random
import weakref

import pytest

from raftkv.client.rpc.retry import BACKOFF_S_MAX, BACKOFF_S_MIN, Call, brief, judge
from raftkv.protocol import errors
from raftkv.protocol.errors import OutcomeUnknown, RaftKVError, Timeout
from raftkv.protocol.limits import LOCK_WAIT_S_MAX

AGAIN = "retried; definitely not applied"
AGAIN_UNKNOWN = "retried; outcome unknown"
RAISED = "the refusal itself"
UNKNOWN = "OutcomeUnknown"

# error → for a write whose earlier attempts are known to have failed | for one with an unknown attempt
RULES: list[tuple[RaftKVError, str, str]] = [
    (errors.NotLeader("h:1"), AGAIN, AGAIN_UNKNOWN),
    (errors.WrongGroup(1), AGAIN, AGAIN_UNKNOWN),
    (errors.Locked(b"t"), AGAIN, AGAIN_UNKNOWN),
    (errors.Busy("full"), AGAIN, AGAIN_UNKNOWN),
    (errors.Unavailable("no quorum"), AGAIN, AGAIN_UNKNOWN),
    (errors.ShuttingDown(), AGAIN, AGAIN_UNKNOWN),
    (errors.ConnectFailed("h:1", "refused"), AGAIN, AGAIN_UNKNOWN),
    (errors.OutcomeUnknown("in the log"), AGAIN_UNKNOWN, AGAIN_UNKNOWN),
    (errors.ConnectionLost("reset"), AGAIN_UNKNOWN, AGAIN_UNKNOWN),
    (errors.NoAnswer("silence"), AGAIN_UNKNOWN, AGAIN_UNKNOWN),
    (errors.CasMismatch(b"x", 1), RAISED, RAISED),  # logged: they hold for every attempt
    (errors.VersionMismatch(1), RAISED, RAISED),
    (errors.Conflict([b"k"]), RAISED, RAISED),
    (errors.Aborted("no"), RAISED, RAISED),
    (errors.TooLarge("the value", 1), RAISED, UNKNOWN),
    (errors.BadRequest("bad"), RAISED, UNKNOWN),
    (errors.Expired("old"), RAISED, UNKNOWN),
    (errors.NoSuchGroup(1), RAISED, UNKNOWN),
    (errors.GroupExists(1), RAISED, UNKNOWN),
    (errors.BadShard(9, 4), RAISED, UNKNOWN),
    (errors.LastGroup(1), RAISED, UNKNOWN),
    (errors.NoSuchConfig(9), RAISED, UNKNOWN),
    (errors.Malformed("bad"), RAISED, UNKNOWN),
    (errors.WrongCluster(b"", b""), RAISED, UNKNOWN),
    (errors.ServerError(25, "boom"), UNKNOWN, UNKNOWN),
    (errors.ServerError(999, "of a later release"), UNKNOWN, UNKNOWN),
]
IDS = [type(error).__name__ for error, _, _ in RULES]


def outcome(error: RaftKVError, *, unknown: bool) -> str:
    verdict = judge(error, is_write=True, unknown=unknown, what="put 'k'")
    if verdict.step != "raise":
        assert verdict.step == error.retry
        assert verdict.error is None
        return AGAIN_UNKNOWN if verdict.unknown else AGAIN
    if verdict.error is error:
        return RAISED
    assert type(verdict.error) is OutcomeUnknown
    assert str(error) in str(verdict.error)
    return UNKNOWN


@pytest.mark.parametrize(("error", "at_first", "after_unknown"), RULES, ids=IDS)
def test_a_failed_write_is_retried_raised_or_reported_as_unknown(
    error: RaftKVError, at_first: str, after_unknown: str
) -> None:
    assert outcome(error, unknown=False) == at_first
    assert outcome(error, unknown=True) == after_unknown


@pytest.mark.parametrize("error", [error for error, _, _ in RULES], ids=IDS)
def test_a_read_has_no_unknown_outcome(error: RaftKVError) -> None:
    verdict = judge(error, is_write=False, unknown=False, what="get 'k'")
    assert not verdict.unknown
    if error.retry == "never":
        assert verdict.error is error
    elif verdict.step != "raise":
        assert verdict.step == error.retry


def make_call(*, is_write: bool = True, timeout_s: float = 10.0) -> Call:
    return Call("put", b"k", is_write=is_write, now=100.0, timeout_s=timeout_s, rng=random.Random(1))


def test_one_indefinite_attempt_makes_the_outcome_unknown() -> None:
    """Once an attempt is unknown, only a logged refusal can make the whole request definite again."""
    retried = [error for error, first, _ in RULES if first in (AGAIN, AGAIN_UNKNOWN)]
    for first in retried:
        for second in retried:
            call = make_call()
            for error in (first, second):
                call.in_flight = True
                call.judge(error, "h:1")
            unknown = not (first.definite and second.definite)
            deadline_error = call.deadline_error("no leader of group 1 answered")
            assert isinstance(deadline_error, OutcomeUnknown) == unknown
            assert call.may_have_applied == unknown
            with pytest.raises(errors.CasMismatch):
                call.judge(errors.CasMismatch(b"x", 1), "h:1")


def test_busy_and_locked_are_raised_at_the_deadline_unless_the_outcome_is_unknown() -> None:
    for error in (errors.Busy("full"), errors.Locked(b"t")):
        call = make_call()
        call.judge(error, "h:1")
        assert call.deadline_error("no leader of group 1 answered") is error
        call.judge(errors.ConnectionLost("reset"), "h:1")
        call.judge(error, "h:1")
        assert isinstance(call.deadline_error("no leader of group 1 answered"), OutcomeUnknown)


def test_locked_is_not_retried_without_time_for_the_lock_wait() -> None:
    call = Call("put", b"k", is_write=True, now=10.0, timeout_s=1.0, rng=random.Random(1))
    assert call.has_time(10.9)
    call.judge(errors.Locked(b"t" * 16), "a")
    assert call.has_time(10.4)
    assert not call.has_time(10.6)
    assert isinstance(call.deadline_error("nobody answered"), errors.Locked)
    call.judge(errors.NoAnswer("silence"), "a")
    call.judge(errors.Locked(b"t" * 16), "a")
    assert call.has_time(10.9)  # the outcome is unknown anyway
    assert not call.has_time(11.0)


def test_the_attempt_timeout_exceeds_the_lock_wait() -> None:
    for timeout_s in (0.6, 1.0, 3.0, 10.0):
        call = Call("put", b"k", is_write=True, now=0.0, timeout_s=timeout_s, rng=random.Random(1))
        assert call.attempt_s(0.0) > LOCK_WAIT_S_MAX


def test_a_write_in_flight_may_have_applied() -> None:
    assert not make_call().may_have_applied
    call = make_call()
    call.in_flight = True
    assert call.may_have_applied
    assert isinstance(call.deadline_error("no leader of group 1 answered"), OutcomeUnknown)
    reading = make_call(is_write=False)
    reading.in_flight = True
    assert not reading.may_have_applied


def test_the_error_message_lists_each_address_and_its_failure() -> None:
    call = make_call()
    call.judge(errors.ConnectFailed("a:1", "connection refused"), "a:1")
    call.judge(errors.NotLeader("c:3"), "b:2")
    call.judge(errors.Unavailable("x" * 200), "c:3")
    error = call.deadline_error("no leader of group 2 answered")
    assert type(error) is Timeout
    assert str(error) == (
        "put 'k': no leader of group 2 answered within 10 s; tried a:1 (connection refused), "
        "b:2 (not the leader), c:3 (" + "x" * 79 + "…)"
    )
    call.judge(errors.NoAnswer("c:3: no answer within 2 s"), "c:3")
    assert str(call.deadline_error("no leader of group 2 answered")) == (
        "outcome unknown: put 'k' (no leader of group 2 answered within 10 s; tried a:1 (connection refused), "
        "b:2 (not the leader), c:3 (no answer)) may have been applied, or may be applied later; read before retrying"
    )
    assert brief(errors.Busy("full")) == "the server is busy: full; try again later"


def test_the_error_names_an_unreachable_group_until_it_answers() -> None:
    call = make_call(is_write=False)
    call.silent_gid = call.asked_gid = 2
    call.judge(errors.ConnectFailed("b:1", "connection refused"), "b:1")
    assert str(call.deadline_error("no leader of the controllers answered")) == (
        "put 'k': no replica of group 2 answered within 10 s: start a majority of them again; tried b:1 "
        "(connection refused)"
    )
    call.judge(errors.NotLeader(None), "b:2")
    assert "no leader of group 2 answered within 10 s; tried" in str(
        call.deadline_error("no leader of group 2 answered")
    )


def test_the_attempt_timeout_doubles_once_and_never_exceeds_the_deadline() -> None:
    call = make_call()
    assert call.attempt_s(100.0) == 2.0
    call.judge(errors.NoAnswer("silence"), "a:1")
    assert call.attempt_s(102.0) == 4.0
    call.judge(errors.NoAnswer("silence"), "b:2")
    assert call.attempt_s(102.0) == 4.0
    assert call.attempt_s(109.0) == 1.0
    assert make_call(is_write=False).attempt_s(100.0) == 1.0
    assert make_call(timeout_s=4.0, is_write=False).attempt_s(100.0) == 1.0
    assert make_call(timeout_s=4.0).attempt_s(100.0) == 1.0


def test_back_off_doubles_with_jitter_up_to_its_limit() -> None:
    call = make_call()
    pauses = [call.next_backoff_s() for _ in range(10)]
    for step, pause in enumerate(pauses):
        full = min(BACKOFF_S_MIN * 2**step, BACKOFF_S_MAX)
        assert full / 2 <= pause <= full
    assert len({round(pause, 6) for pause in pauses[5:]}) > 1


def test_a_subrequest_is_a_read_with_the_same_deadline() -> None:
    call = make_call()
    call.unknown = True
    subrequest = call.subrequest("the shard map")
    assert subrequest.deadline == call.deadline
    assert not subrequest.is_write
    assert type(call.judge_final(errors.WrongPeer("x"))) is OutcomeUnknown


def test_a_retry_does_not_keep_the_later_reply_alive():
    """Until a full garbage collection, that took an HTTP gateway with a busy cluster far beyond its limit."""
    call = Call("get", b"k", is_write=False, now=0.0, timeout_s=1.0, rng=random.Random(1))

    def ask():
        try:
            raise errors.Busy("full")
        except errors.Busy as error:
            call.judge(error, "h:1")
        reply = set()
        return weakref.ref(reply)

    assert ask()() is None
