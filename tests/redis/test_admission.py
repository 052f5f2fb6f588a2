"""Every command passes `admit` before it has any effect, on every route."""

from __future__ import annotations

import sys
from typing import Any

import pytest

from raftkv.redis.admission import admit
from raftkv.redis.execution.command import Command
from raftkv.redis.session.state import Session
from raftkv.redis.wire.parser import Request
from raftkv.redis.wire.replies import Refusal
from tests.redis.rig import RedisRig, on_a_leader

SECRET = b"secret"
NOPERM = "NOPERM no access to this key"

COMMANDS = [
    "GET {}",
    "MGET x {}",
    "SET {} 1",
    "MSET x 1 {} 1",
    "DEL {}",
    "INCR {}",
    "MSETNX {0}2 1 {0} 1",
    "DUMP {}",
    "PUBLISH {} message",
]
EVAL = "EVAL return(redis.call('incr',KEYS[1])) 1 {}"


def refuse_secret(patch: pytest.MonkeyPatch) -> None:
    """Make `admit` refuse all requests with the argument SECRET, in every module that has imported it."""

    def guarded(session: Session, request: Request) -> Command:
        if SECRET in request:
            raise Refusal(NOPERM)
        return admit(session, request)

    for name, module in list(sys.modules.items()):
        if name.startswith("raftkv.redis.") and getattr(module, "admit", None) is admit:
            patch.setattr(module, "admit", guarded)


def outcome(commands: list[Any], *, leads: bool = True) -> tuple[list[Any], bool]:
    """Return the replies to a pipeline, and whether SECRET has reached the replica, the remote store or Pub/Sub."""
    replies: list[Any] = []
    seen: list[Any] = []

    def spy(owner: Any, name: str) -> None:
        method = getattr(owner, name)

        def noted(*args: Any) -> Any:
            seen.append(args)
            return method(*args)

        setattr(owner, name, noted)

    async def script(rig: RedisRig) -> None:
        rig.remote.is_serving = True
        if not leads:
            await rig.become_follower()
        spy(rig.rig.replica, "submit")
        spy(rig.role, "look_up")
        spy(rig.executor.local, "value")
        spy(rig.gateway.bus, "publish")
        spy(rig.gateway, "broadcast")
        replies.extend(await rig.call(*commands))
        seen.append(rig.remote.touched)

    on_a_leader(script)
    return replies, SECRET.decode() in repr(seen)


def refused(patch: pytest.MonkeyPatch, commands: list[Any], *, leads: bool = True) -> list[Any]:
    """Check that the commands touch SECRET if and only if `admit` allows it. Return the replies if it doesn't."""
    assert outcome(commands, leads=leads)[1]
    refuse_secret(patch)
    replies, is_touched = outcome(commands, leads=leads)
    assert not is_touched
    return replies


@pytest.mark.long
@pytest.mark.parametrize("leads", [True, False], ids=["local", "forwarded"])
@pytest.mark.parametrize("command", [*COMMANDS, EVAL, "WATCH {}"])
def test_each_command_of_a_run_is_admitted(monkeypatch: pytest.MonkeyPatch, command: str, leads: bool) -> None:
    keys = ["secret", "a", "secret", "b", "c", "secret"]
    replies = refused(monkeypatch, [command.format(key) for key in keys], leads=leads)
    assert [reply if isinstance(reply, str) else None for reply in replies] == [
        NOPERM,
        None,
        NOPERM,
        None,
        None,
        NOPERM,
    ]


def test_each_command_of_a_mixed_forwarded_run_is_admitted(monkeypatch: pytest.MonkeyPatch) -> None:
    replies = refused(monkeypatch, ["SET a 1", "GET secret", "INCR a", "SET secret 1", "GET a"], leads=False)
    assert replies == [b"OK", NOPERM, 2, NOPERM, b"2"]


@pytest.mark.parametrize("command", [*COMMANDS, EVAL])
def test_each_command_of_a_multi_is_admitted(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    *queued, aborted = refused(monkeypatch, ["MULTI", command.format("a"), command.format("secret"), "EXEC"])
    assert queued == [b"OK", b"QUEUED", NOPERM] and aborted.startswith("EXECABORT")


@pytest.mark.long
@pytest.mark.parametrize("is_in_multi", [False, True])
@pytest.mark.parametrize("command", [*COMMANDS, "PUBSUB NUMSUB {}"])
def test_each_call_of_a_script_is_admitted(monkeypatch: pytest.MonkeyPatch, command: str, is_in_multi: bool) -> None:
    allowed, secret = (", ".join(map(repr, command.format(key).split())) for key in ("a", "secret"))
    script = ["EVAL", f"redis.call({allowed}) return redis.pcall({secret})", "0"]
    replies = refused(monkeypatch, ["MULTI", script, "EXEC"] if is_in_multi else [script])
    assert replies[-1] == ([NOPERM] if is_in_multi else NOPERM)
