"""The error policy: which errors are forwarded, and what the client of a command or a script is told."""

from __future__ import annotations

from typing import Any

import hiredis
import pytest

from raftkv.protocol import errors
from raftkv.protocol.error_texts import IS_DAMAGED
from raftkv.protocol.errors import Busy, NotLeader, RaftKVError
from raftkv.redis.execution.databases import PREFIXES
from raftkv.redis.wire.errors import DISCONNECT, can_forward, like_a_restart, refusal_of, timed_out
from raftkv.redis.wire.replies import OK, Refusal, encode
from tests.redis.rig import RedisRig, on_a_leader


def test_every_error_of_ours_is_one_of_redis() -> None:
    """An unknown outcome is never told as a refusal that a client may simply repeat."""
    examples: list[RaftKVError] = [
        NotLeader("a:1"), errors.WrongGroup(1, 2), errors.Locked(b"t" * 16), errors.Conflict([b"k"]),
        errors.Aborted("x"), Busy("full"), errors.TooLarge("the key", 5), errors.BadRequest("x"), errors.Expired("x"),
        errors.Timeout("x"), errors.ShuttingDown(), errors.OutcomeUnknown("x"), errors.CommitUnknown(b"t" * 16, "x"),
        errors.NoAnswer("x"), errors.ConnectionLost("x"),
    ]  # fmt: skip
    for error in examples:
        reader = hiredis.Reader()
        reader.feed(encode(refusal_of(error), False))
        text = str(reader.gets())
        assert text.startswith("ERR outcome unknown") is not error.definite, text
        if error.definite:
            assert text.split()[0] in ("BUSY", "TRYAGAIN", "CLUSTERDOWN", "ERR")


UNKNOWN = "ERR outcome unknown:"
LOADING = "LOADING nothing was applied; try again"

POLICY = [
    # error, is it forwarded, reply to a command, reply to a script
    (NotLeader("a:1"), True, "CLUSTERDOWN", LOADING),
    (errors.WrongGroup(1, 2), True, "CLUSTERDOWN", LOADING),
    (errors.Expired("x"), True, "CLUSTERDOWN", LOADING),
    (errors.Unavailable("x"), True, "CLUSTERDOWN", LOADING),
    (errors.ShuttingDown(), True, "CLUSTERDOWN", LOADING),
    (timed_out(), True, "CLUSTERDOWN", LOADING),
    (errors.Locked(b"t" * 16), True, "TRYAGAIN", LOADING),
    (errors.Conflict([b"k"]), True, "TRYAGAIN", LOADING),
    (errors.Aborted("x"), True, "TRYAGAIN", LOADING),
    (errors.BadRequest("x"), True, "ERR", LOADING),
    (errors.BadRequest(IS_DAMAGED), True, "ERR", "ERR"),
    (Busy("full"), False, "BUSY", LOADING),
    (errors.TooLarge("the key", 5), False, "ERR", "ERR"),
    (errors.OutcomeUnknown("x"), False, UNKNOWN, DISCONNECT),
    (errors.CommitUnknown(b"t" * 16, "x"), False, UNKNOWN, DISCONNECT),
    (errors.ConnectionLost("x"), False, UNKNOWN, DISCONNECT),
    (errors.NoAnswer("x"), False, UNKNOWN, DISCONNECT),
    (errors.ServerError(999, "x"), False, UNKNOWN, DISCONNECT),
]


@pytest.mark.parametrize(
    ("error", "is_forwarded", "to_command", "to_script"), POLICY, ids=[type(row[0]).__name__ for row in POLICY]
)
def test_policy(error: RaftKVError, is_forwarded: bool, to_command: str, to_script: Any) -> None:
    assert can_forward(error) is is_forwarded
    assert str(refusal_of(error)).startswith(f"{to_command} ") and str(error) in str(refusal_of(error))
    if to_script is DISCONNECT:
        assert like_a_restart(error) is DISCONNECT
    else:
        assert str(like_a_restart(error)).startswith(f"{to_script} ") and str(error) in str(like_a_restart(error))


@pytest.mark.parametrize("reply", [OK, None, 0, Refusal("ERR syntax error")], ids=repr)
def test_a_reply_is_not_forwarded(reply: Any) -> None:
    assert not can_forward(reply)


def test_an_error_names_a_key_without_the_prefix_of_its_database() -> None:
    assert str(refusal_of(errors.Conflict([PREFIXES[12] + b"k"]))) == str(refusal_of(errors.Conflict([b"k"])))


@pytest.mark.parametrize(
    ("commands", "when_busy", "when_unknown"),
    [
        (["INCR k"], b"-BUSY ", b"-ERR outcome unknown"),
        (["DUMP k"], b"-BUSY ", b"-ERR outcome unknown"),
        (["MULTI", "EVAL return 1 k", "EXEC"], b"-BUSY ", b"-ERR outcome unknown"),
        (["EVAL return 1 k"], b"-LOADING ", None),
    ],
)
def test_only_a_script_gets_the_replies_for_scripts(
    commands: list[str], when_busy: bytes, when_unknown: bytes | None
) -> None:
    async def script(rig: RedisRig) -> None:
        await rig.become_follower()
        for error, reply in ((Busy("full"), when_busy), (errors.OutcomeUnknown("x"), when_unknown)):
            transport = rig.send(*commands, "PING")
            transport.drain()
            rig.remote.answer(error)
            await rig.settle()
            assert transport.closed is (reply is None)
            if reply is None:
                assert transport.sent == b""
            else:
                assert transport.sent.startswith(reply) and transport.sent.endswith(b"+PONG\r\n")

    on_a_leader(script)
