"""Each error of the tree ends a command with the exit code of the contract, in one line."""

from __future__ import annotations

import re

import pytest

from raftkv.cli.exit_codes import (
    ExitCode,
    LocalFailure,
    UsageError,
    describe,
    exit_code_of,
    one_line,
)
from raftkv.protocol import errors
from raftkv.protocol.error_details import Details, Tried
from tests.manual import read

CASES: list[tuple[BaseException, int]] = [
    (UsageError("x"), 2),
    (LocalFailure("x"), 1),
    (LocalFailure("x", ExitCode.UNAVAILABLE), 3),
    (KeyboardInterrupt(), 130),
    (errors.NotLeader(None), 3),
    (errors.NotLeader("h:1"), 3),
    (errors.WrongGroup(3, -1), 3),
    (errors.Unavailable("x"), 3),
    (errors.Timeout("x"), 3),
    (errors.ConnectFailed("h:1", "refused"), 3),
    (errors.ShuttingDown(), 3),
    (errors.ConnectionLost("x"), 3),
    (errors.Locked(b"t"), 1),
    (errors.Busy("x"), 1),
    (errors.TooLarge("the key", 8192), 1),
    (errors.BadRequest("x"), 1),
    (errors.CasMismatch(None, 0), 1),
    (errors.CasMismatch(b"a\nb", 4), 1),
    (errors.VersionMismatch(3), 1),
    (errors.NoSuchGroup(9), 1),
    (errors.GroupExists(9), 1),
    (errors.BadShard(99, 10), 1),
    (errors.LastGroup(1), 1),
    (errors.NoSuchConfig(9), 1),
    (errors.WrongCluster(b"a", b"b"), 1),
    (errors.WrongPeer("x"), 1),
    (errors.BadVersion(1, 2), 1),
    (errors.Malformed("x"), 1),
    (errors.ServerError(99, "x"), 1),
    (errors.OutcomeUnknown("put"), 6),
    (errors.Expired("x"), 6),
    (errors.Conflict([b"k"]), 7),
    (errors.Aborted("x"), 7),
    (errors.Interrupted("put"), 130),
]


@pytest.mark.parametrize(("error", "code"), CASES, ids=lambda case: type(case).__name__)
def test_exit_codes(error: BaseException, code: int) -> None:
    assert exit_code_of(error) == code


@pytest.mark.parametrize("error", [case[0] for case in CASES], ids=lambda error: type(error).__name__)
def test_every_error_is_one_line_that_says_something(error: BaseException) -> None:
    text = describe(error, controllers=("c:1", "c:2"))
    assert text
    assert text.isprintable()


def test_an_error_says_where_and_what_to_do() -> None:
    text = describe(errors.Timeout("no leader of group 1 answered in 10 s"), controllers=("c:1", "c:2"))
    assert text == (
        "no leader of group 1 answered in 10 s (controllers c:1, c:2); check `raftkv-ctl Status`, or increase --timeout"
    )


REFUSED = (Tried("a:1", "connection refused", True), Tried("b:1", "connection refused", True))


def test_who_was_tried_is_where_not_the_controllers_too() -> None:
    text = "no leader of group 1 answered within 3 s; tried a:1 (no answer)"
    error = errors.Timeout(text, details=Details(tried=(Tried("a:1", "no answer"),), sought="replicas"))
    assert describe(error, controllers=("c:1",)) == (
        "no leader of group 1 answered within 3 s; tried a:1 (no answer); "
        "check `raftkv-ctl Status`, or increase --timeout"
    )


@pytest.mark.parametrize("tried", [REFUSED, (Tried("a:1", "no answer"),)])
def test_status_points_to_disaster_recovery_if_no_controller_responds(tried: tuple[Tried, ...]) -> None:
    error = errors.Timeout("nobody answered", details=Details(problem="silence", tried=tried, sought="controllers"))
    advice = "; if the controllers' disks are lost, see `raftkv manual recovery`"
    assert describe(error, command="Status").endswith(advice)
    assert "recovery" not in describe(error, command="Query")


def test_where_nothing_listens_it_says_what_to_start() -> None:
    details = Details(tried=REFUSED, sought="controllers")
    assert describe(errors.Timeout("nobody answered", details=details)) == (
        "nobody answered; no controller is listening; start a local cluster with `raftkv local up`, "
        "or specify --controllers"
    )
    details = Details(tried=REFUSED, sought="replicas")
    assert describe(errors.Timeout("nobody answered", details=details)) == (
        "nobody answered; none of these replicas is running: restart a majority; `raftkv-ctl Status` lists all replicas"
    )
    assert describe(errors.Timeout("nobody answered", details=details._replace(advises_majority=True))) == (
        "nobody answered; none of these replicas is running; `raftkv-ctl Status` lists all replicas"
    )
    details = Details(tried=(*REFUSED, Tried("c:1", "no answer")), sought="replicas")
    assert describe(errors.Timeout("nobody answered", details=details)) == (
        "nobody answered; check `raftkv-ctl Status`, or increase --timeout"
    )


def test_words_in_a_key_are_no_advice() -> None:
    error = errors.CasMismatch(b"of the controllers; tried a (connection refused), b (connection refused)", 3)
    assert describe(error).endswith("nothing was written; read the key again before retrying")


def test_all_codes_are_documented() -> None:
    section = read("docs/using/scripts.md").split("## Exit codes\n")[1].split("\n## ")[0]
    assert [int(code) for code in re.findall(r"^\| (\d+) \|", section, re.MULTILINE)] == list(ExitCode)


def test_control_characters_never_reach_the_terminal() -> None:
    assert one_line("a\nb\x1b[31m\r") == r"a\nb\x1b[31m\r"
