"""Commands on several keys, key ranges, counters and TTLs."""

from __future__ import annotations

import pytest

from raftkv.cli.exit_codes import ExitCode, UsageError
from raftkv.cli.interpreter.confirmation import preview_of, question_about, require_yes
from raftkv.cli.interpreter.parsing import parse
from raftkv.cli.interpreter.words import split_words
from raftkv.client.batches import BulkWrite
from raftkv.protocol.errors import Busy, CommitUnknown, Timeout
from tests.cli.fakes import FakeKv, FakeValue
from tests.cli.kv.kv_rig import run, stored


@pytest.mark.parametrize(
    ("line", "code", "printed"),
    [
        ("get a z", 0, "a\tof a\nz\tof z\n"),
        ("get z nope a", 4, "z\tof z\na\tof a\n"),
        ("get a nope -o table", 4, "a                         of a\nnope                      (nil)\n"),
        ("get nope a -o json", 4, '{"key": "nope", "value": null}\n{"key": "a", "value": "of a", "version": 1}\n'),
        ("exists a", 0, "1\n"),
        ("exists a nope z", 4, "2\n"),
        ("exists nope -o json", 4, '{"found": 0, "asked": 1}\n'),
        ("scan --keys user:", 0, "user:1\nuser:2\nuser:3\n"),
        ("scan --keys --from user:2", 0, "user:2\nuser:3\nz\n"),
        ("scan --keys --from user:1x --to z", 0, "user:2\nuser:3\n"),
        ("scan --keys --to n", 0, "a\n"),
        ("scan --keys user: --from b --limit 2", 0, "user:1\nuser:2\n"),
        ("scan --keys user: --from user:2 --limit 1", 0, "user:2\n"),
        ("scan --keys user: --from z", 0, ""),
        ("scan --keys --from user:2 --to user:2", 0, ""),
        ("scan --from user:2 --to user:3", 0, "user:2\tof user:2\n"),
        ("count", 0, "6\n"),
        ("count user:", 0, "3\n"),
        ("count user: -o json", 0, '{"ok": true, "count": 3}\n'),
        ("ttl a", 0, "-\n"),
        ("ttl n", 0, "91\n"),
        ("ttl nope", 4, ""),
        ("ttl n -o json", 0, '{"key": "n", "exists": true, "ttl_s": 90.5}\n'),
        ("expire nope 10m", 4, ""),
        ("persist nope", 4, ""),
        ("incr n", 0, "42\n"),
        ("incr n -42", 0, "-1\n"),
        ("incr fresh 7", 0, "7\n"),
    ],
)
def test_commands_print_the_expected_output_and_exit_code(line: str, code: int, printed: str) -> None:
    assert run(stored(), line) == (code, printed)


def test_commands_set_keep_or_remove_the_ttl() -> None:
    shell = stored()
    for line, ttl in (
        ("put a 1 --ttl 1h", "3600"),
        ("put a 2 --keep-ttl", "3600"),
        ("cas a 2 3 --keep-ttl", "3600"),
        ("incr a", "3600"),
        ("incr a 0 --ttl 1m", "3600"),
        ("expire a 1.5m", "90"),
        ("persist a", "-"),
        ("expire a 7d", "604800"),
        ("put a 4 --keep-ttl --if-version {version}", "604800"),
        ("set a 5", "-"),
    ):
        version = shell.fakes.kv_client.data[b"a"].version
        assert run(shell, line.format(version=version))[0] == 0, line
        assert run(shell, "ttl a") == (0, f"{ttl}\n"), line
    assert run(shell, "cas a 4 5 --keep-ttl")[0] == ExitCode.REFUSED
    assert run(shell, "get a") == (0, "5\n")
    assert [run(shell, line) for line in ("incr new -3 --ttl 1m", "ttl new")] == [(0, "-3\n"), (0, "60\n")]


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("incr a", 1, "Incr a: the value 'of a' is not an integer; nothing was written"),
        (
            f"incr n {(1 << 63) - 1}",
            1,
            "Incr n: the value is '41', and the sum would overflow 64 bits; nothing was written",
        ),
        ("incr n x", 2, "Incr: 'x' is not a whole number"),
        ("expire n soon", 2, "Expire: 'soon' is not a valid TTL; use 30"),
        ("put a 1 --ttl 1m --keep-ttl", 2, "Put takes --ttl or --keep-ttl, not both"),
        ("delete", 2, "Delete needs more arguments: usage: Delete [KEY …] [--prefix P] [--all] [--yes]"),
        ("delete a --prefix user: --yes", 2, "Delete takes either keys, or --prefix"),
    ],
)
def test_a_refused_command_changes_nothing(
    line: str, code: int, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = stored()
    before = dict(shell.fakes.kv_client.data)
    assert run(shell, line) == (code, "")
    assert capsys.readouterr().err.startswith(f"raftkv-kv: {message}")
    assert shell.fakes.kv_client.data == before


def test_delete_takes_several_keys_or_all_with_a_prefix() -> None:
    shell = stored()
    assert run(shell, "delete a nope z -o json") == (0, '{"ok": true, "deleted": 2}\n')
    assert run(shell, "delete --prefix user: --yes") == (0, "OK\n")
    assert shell.fakes.kv_client.data.keys() == {b"n"}


def test_a_failed_prefix_deletion_says_how_to_resume(capsys: pytest.CaptureFixture[str]) -> None:
    shell = stored()
    shell.fakes.kv_client.errors[b"user:2"] = Busy("queue")
    assert run(shell, "delete --prefix user: --yes")[0] == ExitCode.REFUSED
    assert "run the same command again to delete the rest" in capsys.readouterr().err


@pytest.mark.parametrize("keys", ["--prefix user:", "--all", "--from a", "--to b", "--all --db 2"])
def test_deleting_any_range_requires_confirmation(keys: str) -> None:
    call = parse(stored().table, split_words(f"delete {keys}".encode()), environment={}).call()
    assert question_about(call, "prod") is not None and preview_of(call) is not None
    with pytest.raises(UsageError):
        require_yes(call, "prod")


@pytest.mark.parametrize(
    ("line", "printed", "hint"),
    [
        ("scan *", "", "* is a literal prefix, not a glob pattern; omit it to match all keys"),
        ("scan user:* --keys", "", "user:* is a literal prefix, not a glob pattern; try user:"),
        ("count user:?", "0\n", "user:? is a literal prefix, not a glob pattern; try user:"),
        ("delete --prefix user:[12] --yes", "OK\n", "user:[12] is a literal prefix, not a glob pattern"),
        ("scan nope", "", ""),
        ("scan x* --keys", "x*1\n", ""),
        ("scan x* --from y", "", ""),
        ("count x*", "1\n", ""),
        ("delete --prefix x* --yes", "OK\n", ""),
    ],
)
def test_a_glob_that_matches_nothing_gets_a_hint(
    line: str, printed: str, hint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    shell = stored()
    shell.fakes.kv_client.data[b"x*1"] = FakeValue(b"", 1)
    assert run(shell, line) == (0, printed)
    assert capsys.readouterr().err == (f"raftkv-kv: {hint}\n" if hint else "")


@pytest.mark.parametrize(
    ("cause", "code"),
    [(Timeout("no leader"), ExitCode.UNAVAILABLE), (CommitUnknown(bytes(16), "no leader"), ExitCode.OUTCOME_UNKNOWN)],
)
def test_a_prefix_deletion_that_fails_halfway_exits_with_the_code_of_the_cause(monkeypatch, capsys, cause, code):
    async def delete_prefix(self, prefix, *, progress):
        with BulkWrite("delete_prefix") as bulk:
            bulk.has_begun = True
            progress(2)
            raise cause

    monkeypatch.setattr(FakeKv, "delete_prefix", delete_prefix)
    assert run(stored(), "delete --prefix user: --yes") == (code, "")
    text = capsys.readouterr().err
    assert "no leader" in text and "resolve" not in text
    assert "at least 2 keys deleted; run the same command again to delete the rest" in text
