"""The fixture `cli`, which runs `raftkv-kv` in this process against `raftkv_cluster`."""

import asyncio
import shlex
from io import BytesIO
from types import SimpleNamespace

import pytest

from raftkv.cli.interpreter.programs import command_table
from raftkv.cli.interpreter.session import Session, Settings
from raftkv.cli.output.printers import Printer
from tests.cli.kv.transfer_rig import one
from tests.cli.scripts import make_script
from tests.waiting import HANG_S


@pytest.fixture
def cli(raftkv_cluster, capsys, tmp_path, monkeypatch):
    """A function that runs one command, or a script of several lines. It returns the exit code, output and errors."""
    monkeypatch.chdir(tmp_path)

    async def call(text, **options):
        session, out = Session(Settings("raftkv-kv", tuple(raftkv_cluster.controllers), HANG_S)), BytesIO()
        shell = SimpleNamespace(table=command_table("raftkv-kv"), session=session, printer=Printer("plain", out))
        if "\n" in text:
            (tmp_path / "script").write_text(text)
            with (tmp_path / "script").open() as script:
                code = await make_script(shell, **options).run(script.fileno())
        else:
            code = await one(shell, *shlex.split(text))
        return code, out.getvalue().decode(), capsys.readouterr().err

    return lambda text, **options: asyncio.run(call(text, **options))
