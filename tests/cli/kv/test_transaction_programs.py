"""Transactions of the real programs, on scripted servers with real state machines: output, exit codes, the shell."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.protocol.messages import Verb
from tests.cli.clusters import BIN, Ran, clean_environment, run
from tests.cli.terminal import Terminal
from tests.client.fakes import apply_and_drop, drop, on_verb
from tests.client.served import Served
from tests.client.txn_fakes import COORDINATORS, SHARDS, TxnCluster, key_at
from tests.virtual import NEVER_S
from tests.waiting import HANG_S

A, C = key_at(0), key_at(1)
"""Keys of group 1 and group 2."""
TIMEOUT = f"{NEVER_S:g}"
"""The clients are other processes, which the fixture `long_timeouts` doesn't reach."""


class Store(Served):
    """The cluster, and a way to run programs against it."""

    cluster: TxnCluster

    def kv(self, *arguments: str | bytes, stdin: bytes = b"") -> Ran:
        return run("raftkv-kv", *arguments, stdin=stdin, RAFTKV_CONTROLLERS=self.controllers, RAFTKV_TIMEOUT=TIMEOUT)

    @property
    def controllers(self) -> str:
        return ",".join(self.cluster.addresses)


@pytest.fixture
def store() -> Iterator[Store]:
    made = Store(TxnCluster(shards=SHARDS))
    yield made
    made.stop()


@pytest.mark.long
def test_a_script_commits_over_two_groups(store: Store) -> None:
    lines = [b"begin", b"put %s 1" % A, b"get %s" % A, b"append %s 2" % C, b"lock %s" % C, b"commit", b"get %s" % C]
    ran = store.kv(stdin=b"\n".join(lines))
    assert (ran.code, ran.err) == (0, "")
    begun, *rest = ran.out.splitlines()
    assert rest == [b"OK", b"1", b"OK", b"OK", b"OK", b"2"]
    txid = begun.split()[1]
    assert len(txid) == 32
    assert store.kv("txn", "status", txid).out == b"committed\n"
    assert store.kv("txn", "status", "0" * 32).out == b"expired\n"


@pytest.mark.long
def test_a_conflict_exits_with_7_and_names_the_key(store: Store) -> None:
    with subprocess.Popen(
        [str(BIN / "raftkv-kv"), "--controllers", store.controllers],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=clean_environment(RAFTKV_TIMEOUT=TIMEOUT),
    ) as script:
        assert script.stdin is not None
        assert script.stdout is not None
        script.stdin.write(b"put %s 1\nbegin\nget %s\nput %s 2\n" % (A, A, C))
        script.stdin.flush()
        answers = [script.stdout.readline() for _ in range(4)]
        assert answers[1].startswith(b"OK 0")
        assert store.kv("put", A, "other").code == 0
        out, err = script.communicate(b"commit\nput %s 3\n" % C, timeout=HANG_S)
        assert (script.returncode, out) == (7, b"")
    assert err.decode() == (
        f"raftkv-kv: line 5: Commit: nothing was written: conflict: key '{A.decode()}' was changed or locked by "
        "another client; retry the transaction\n"
    )
    assert store.cluster.value(C) is None


@pytest.mark.long
def test_an_unknown_outcome_exits_with_6_and_txn_status_reports_it_later(store: Store) -> None:
    store.do(lambda: store.cluster.everywhere(1, on_verb(Verb.TXN, apply_and_drop)))
    store.do(lambda: store.cluster.everywhere(COORDINATORS, drop))
    ran = store.kv(stdin=b"put %s 0\nbegin\nput %s 1\ncommit --timeout 2\n" % (A, A))
    assert ran.code == 6
    txid = ran.out.split()[2].decode()
    assert ran.err.startswith(
        f"raftkv-kv: line 4: Commit: outcome unknown: transaction {txid} may have committed, or may "
    )
    assert ran.err.endswith(f"run `Txn resolve {txid}` to determine the outcome before retrying\n")
    for servers in (*store.cluster.groups.values(), store.cluster.coordinators):
        for server in servers:
            server.rules.clear()
    assert store.kv("txn", "status", txid).out == b"committed\n"


@pytest.mark.long
@pytest.mark.parametrize("arguments", [("begin",), ("commit",), ("get", "k", "--for-update"), ("lock", "k")])
def test_one_shot_commands_have_no_transaction(store: Store, arguments: tuple[str, ...]) -> None:
    ran = store.kv(*arguments)
    assert (ran.code, ran.out, ran.err.count("\n")) == (2, b"", 1)


@pytest.mark.long
def test_a_script_that_ends_inside_a_transaction_aborts_it(store: Store) -> None:
    ran = store.kv(stdin=b"begin\nput %s 1\nlock %s\n" % (A, C))
    assert ran.code == 2
    assert "was still open at the end: aborted, nothing was written" in ran.err
    assert store.cluster.value(A) is None
    assert store.cluster.locks() == 0


@pytest.mark.long
def test_a_cross_group_commit_fails_without_coordinators(store: Store) -> None:
    store.cluster.with_coordinators = False
    ran = store.kv(stdin=b"begin\nput %s 1\nput %s 1\ncommit\n" % (A, C))
    assert ran.code == 3
    assert "nothing was written: the keys span several groups, and no coordinator is registered" in ran.err


@pytest.mark.long
def test_the_shell_tracks_the_transaction_and_confirms_before_exiting(store: Store, tmp_path: Path) -> None:
    for leader in store.cluster.leaders.values():
        assert leader is not None
        leader.state = "leader"  # or the shell eventually reports that no leader responds
    shell = Terminal("raftkv-kv", controllers=store.controllers, state_home=tmp_path)
    plain = shell.prompt

    def inside(operations: int) -> str:
        return f"{plain[:-1]} (txn: {operations})>"

    def ask(line: str, then: str) -> list[str]:
        before = shell.prompt
        shell.type(line)
        shell.send("\r")
        shell.prompt = then
        shell.wait_for_prompt()
        lines = shell.lines()
        typed = max(i for i, shown in enumerate(lines) if shown == f"{before} {line}")
        silent = ": no leader responds"  # the shell's watcher asks for STATUS, which these servers lack
        return [shown for shown in lines[typed + 1 : -1] if not shown.endswith(silent)]

    key = A.decode()
    assert ask("begin", inside(0))[0].startswith("OK 0")
    assert ask(f"put {key} 1", inside(1)) == ["OK"]
    assert ask(f"get {key}", inside(2)) == ["1"]
    assert ask("commit", plain) == ["OK"]
    assert ask("commit", plain) == ["Commit: no transaction is open; Begin opens one"]
    ask("begin", inside(0))
    assert ask(f"lock {key}", inside(1)) == ["OK"]
    assert ask("export", f"{plain[:-1]} (txn aborted)>") == [
        "Export is not allowed inside a transaction; Commit or Abort it first",
        "the transaction is aborted; end it with Abort or Rollback",
    ]
    assert store.cluster.locks() == 0
    assert ask("rollback", plain) == ["OK"]
    assert ask("begin", inside(0))[0].startswith("OK 0")
    assert ask(f"get {key} --for-update", inside(1)) == ["1"]
    question = "A transaction is open. Abort it and exit? (y/n)"
    shell.send("\x04")
    shell.prompt = question
    shell.wait_for_prompt()
    shell.prompt = inside(1)
    shell.send("n\r")
    shell.wait_for_prompt()
    assert store.cluster.locks() == 1
    shell.send("exit\r")
    shell.prompt = question
    shell.wait_for_prompt()
    shell.send("y\r")
    assert shell.wait_for_end() == 0
    assert store.cluster.locks() == 0


@pytest.mark.long
def test_plain_commands_do_not_load_transactions() -> None:
    code = (
        "import sys\nimport raftkv.cli.interpreter.programs, raftkv.cli.kv.strings, raftkv.client.kv\n"
        "print([name for name in sys.modules if 'transaction' in name or 'commit' in name or 'attempts' in name])"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=HANG_S, check=True)
    assert done.stdout.decode().strip() == "[]"
