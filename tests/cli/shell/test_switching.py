"""`\\c` lists the contexts and switches between them. Nothing that was meant for one cluster reaches another."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftkv.cli.settings import credentials
from raftkv.protocol.errors import NotAuthenticated
from tests.cli.fakes import Fakes
from tests.cli.screen import Screen
from tests.cli.shell.repl_rig import PROMPT, Rig, play
from tests.system.cluster import Cluster

PROD = "raftkv-kv prod (protected)>"


@pytest.fixture
def prod(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fakes:
    (tmp_path / "config.toml").write_text('[contexts.prod]\ncontrollers = "p:1"\nprotected = true\n')
    monkeypatch.setenv("RAFTKV_CONFIG", str(tmp_path / "config.toml"))
    monkeypatch.setenv("RAFTKV_CONTEXT", "")  # so that a value that the shell sets is undone
    monkeypatch.delenv("RAFTKV_CONTEXT")
    fakes = Fakes()
    monkeypatch.setattr(credentials, "SdkConnector", lambda **_: fakes)
    return fakes


def test_everything_follows_the_switch(prod: Fakes, tmp_path: Path) -> None:
    async def dialogue(rig: Rig) -> None:
        await rig.ask("put first 1")
        watching = rig.shell._watching
        assert await rig.ask("\\c prod", PROD) == ["raftkv-kv: p:1"]
        assert watching is not None and watching.done() and rig.shell._known.keys(b"") == []
        assert os.environ["RAFTKV_CONTEXT"] == "prod"
        assert "no previous command" in (await rig.ask("\\watch", PROD))[0]
        assert await rig.ask("\\c", PROD) == ["* prod  (protected) p:1"]
        assert "cluster prod (protected)" in (await rig.ask("\\watch 1 delete --all", PROD))[0]
        await rig.ask("put second 2", PROD)
        await rig.ask("\\c -")
        await rig.ask("put third 3")
        assert "RAFTKV_CONTEXT" not in os.environ
        assert (list(rig.fakes.kv_client.data), list(prod.kv_client.data)) == ([b"first", b"third"], [b"second"])

    play(tmp_path, dialogue)


def test_refused_switch_changes_nothing(prod: Fakes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse() -> None:
        raise NotAuthenticated("wrong password")

    async def dialogue(rig: Rig) -> None:
        assert "it has prod" in " ".join(await rig.ask("\\c nope"))
        in_transaction = "raftkv-kv c:1 (txn: 0)>"
        await rig.ask("begin", in_transaction)
        assert "not allowed inside a transaction" in (await rig.ask("\\c prod", in_transaction))[0]
        await rig.ask("abort")
        (tmp_path / "script").write_text("\\c prod\nput k v\n")
        assert not await rig.shell.run_line(f"\\i {tmp_path / 'script'}")
        monkeypatch.setattr(prod.controllers_client, "query", refuse)
        rig.type("\\c prod\rput k v\r")
        await rig.until(lambda: "was discarded" in rig.screen.raw)
        await rig.until_last(PROMPT)
        assert rig.fakes.kv_client.data == prod.kv_client.data == {}

    play(tmp_path, dialogue)


def test_switch_and_file_completion_on_a_terminal(shared_cluster: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "config.toml"
    config.write_text(f'[contexts.prod]\ncontrollers = "{shared_cluster.addresses}"\nprotected = true\n')
    (tmp_path / "my 日記.txt").write_text("dear diary")
    variables = {"RAFTKV_CONFIG": str(config), "XDG_STATE_HOME": str(tmp_path), "RAFTKV_DATA_DIR": str(tmp_path)}
    screen = Screen("raftkv-kv", cwd=tmp_path, **variables)
    for keys, last in [
        ("", [">"]),
        ("\\c p\t\r", [PROD]),
        ("put k @my\t\r", ["OK", PROD]),
        ("get k\r", ["diary", PROD]),
    ]:
        screen.child.send(keys)
        screen.wait_for(lambda lines, last=last: len(lines) > 2 and all(map(str.endswith, lines[-len(last) :], last)))
    screen.child.send("\x04")
    assert screen.wait_for_end() == 0
